"""The backup barrier: briefly stops proposals in the logs that this node leads.

While all leaders hold the barrier, the ends of their logs form a consistent cut. Reads and earlier proposals
continue. The barrier writes nothing to the log.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.backup_messages import LogPosition, Position
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

MAX_HOLD_NS = 50 * MILLISECOND_NS
"""The time after which a barrier that was not released is lifted."""
MIN_INTERVAL_NS = 100 * MILLISECOND_NS
"""The minimum interval between barriers, so that repeated requests cannot starve writes."""


@dataclass(eq=False)
class WriteBarrier:
    """The local part of the backup's write barrier, which pauses proposals in the logs that this
    node leads.
    """

    context: NodeContext
    router: KeyRouter
    _next_allowed_ns: int = 0
    """The earliest time at which another barrier may begin."""
    _owner: object = None
    """Identifies the caller that began the last barrier, until that caller releases it."""
    _state_at_start: dict[int, tuple[Position | None, bool]] = field(default_factory=dict)
    """By group ID, the (term, index) of the log's last entry when the barrier began, and whether this node
    led the group then.
    """

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.BACKUP_BARRIER, self.on_timer)

    def _logs(self) -> list[LogReplicaBase]:
        return self.router.log_replicas()

    def hold(self, owner: object) -> bool:
        """Stop proposals on behalf of `owner` and return True, or return False if the previous barrier began
        too recently.
        """
        now_ns = self.context.now_ns
        if now_ns < self._next_allowed_ns:
            return False
        self.on_timer()
        self._owner, self._next_allowed_ns = owner, now_ns + MIN_INTERVAL_NS
        self.timer.set(now_ns + MAX_HOLD_NS)
        self._state_at_start = {log.number: (_last_log_position(log), log.is_leader) for log in self._logs()}
        self.context.groups_at_barrier = {}
        return True

    def release(self, owner: object) -> dict[int, LogPosition]:
        """End the barrier if `owner` began it. In either case, return the position of each log by
        group ID.
        """
        before, held = {}, False
        if owner == self._owner:
            before, held, self._owner = self._state_at_start, self.timer.deadline_ns < NEVER, None
            self.on_timer()
        found = {}
        for log in self._logs():
            end, leads, members = _last_log_position(log), log.is_leader, log.core.members
            applied = log.machine.applied_term, log.machine.applied
            ended, led = before.get(log.number, (None, False))
            voters = () if log.uses_views else tuple(filter(None, (members.voters, members.outgoing)))
            still = end in (None, ended) or (held and led and leads)
            found[log.number] = LogPosition(end or applied, applied, leads, still, voters)
        return found

    def on_timer(self) -> None:
        """Lift the barrier, on release or on timeout."""
        self.context.dirty_groups.update(self.context.groups_at_barrier or {})
        self.context.groups_at_barrier = None
        self.timer.set(NEVER)


def _last_log_position(log: LogReplicaBase) -> tuple[int, int] | None:
    """Return the (term, index) of the log's last entry, or None if the core does not report it. A core
    written before `Core.end` existed may use that name for something else.
    """
    end = log.core.end
    return end if isinstance(end, tuple) else None
