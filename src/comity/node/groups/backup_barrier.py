"""The barrier at one node: for a moment, nothing is proposed in the logs that it leads.

Once all leaders stand at it, the ends of all logs are of one instant. Reads go on, and so does whatever was
proposed before. Nothing is written for it.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.backup_messages import LogPosition, Position
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER

LONGEST_NS = 50 * MILLISECOND_NS
EACH_NS = 100 * MILLISECOND_NS
"""No two begin within that, so that nobody can keep writes from being proposed."""


@dataclass(eq=False)
class WriteBarrier:
    """Of one node."""

    context: NodeContext
    directory: KeyRouter
    _next_ns: int = 0
    _holder: object = None
    _before: dict[int, tuple[Position | None, bool]] = field(default_factory=dict)
    """Where each log ended as it began, and whether this node led it."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.BACKUP_BARRIER, self.wake)

    def _logs(self) -> list[LogReplicaBase]:
        return self.directory.logs()

    def hold(self, holder: object) -> bool:
        """Begin; False where the last one is too near."""
        now_ns = self.context.now_ns
        if now_ns < self._next_ns:
            return False
        self.wake()
        self._holder, self._next_ns = holder, now_ns + EACH_NS
        self.timer.set(now_ns + LONGEST_NS)
        self._before = {log.number: (_end_of(log), log.leads) for log in self._logs()}
        self.context.barred = {}
        return True

    def release(self, holder: object) -> dict[int, LogPosition]:
        """End it; where each log stands."""
        before, held = {}, False
        if holder == self._holder:
            before, held, self._holder = self._before, self.timer.deadline_ns < NEVER, None
            self.wake()
        found = {}
        for log in self._logs():
            end, leads, members = _end_of(log), log.leads, log.core.members
            applied = log.machine.applied_term, log.machine.applied
            ended, led = before.get(log.number, (None, False))
            voters = () if log.viewed else tuple(filter(None, (members.voters, members.outgoing)))
            still = end in (None, ended) or (held and led and leads)
            found[log.number] = LogPosition(end or applied, applied, leads, still, voters)
        return found

    def wake(self) -> None:
        """Go on, whether somebody has said so or not."""
        self.context.stirred.update(self.context.barred or {})
        self.context.barred = None
        self.timer.set(NEVER)


def _end_of(log: LogReplicaBase) -> tuple[int, int] | None:
    """Return `Core.end`. A core that predates it may use the name for something else, which is ignored."""
    end = log.core.end
    return end if isinstance(end, tuple) else None
