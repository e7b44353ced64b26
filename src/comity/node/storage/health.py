"""Trouble with the disk: new writes of clients are refused while it lasts.

Three things can be wrong. The log cannot be written: its next write is tried until it succeeds. The room
that the shell keeps in reserve is in use, because there is no other: there is enough for what is under way.
The state engine cannot write, and the log must not run away from it. In each case new writes of clients are
refused, reads go on, others lead, and all is as before once the disk is. While only the room is short,
the dispatcher still accepts commands that remove data.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.runtime.context import NodeContext
from comity.node.runtime.latency import DISK
from comity.node.storage.wal import WriteAheadLog

MISCONF = (
    b"-MISCONF this node cannot write to its disk (%b): nothing was done; free some space and try again\r\n"
)
FSYNCS_REMEMBERED = 32
FSYNC_FRESH_NS = 5_000_000_000

LOG, STATE, ROOM = "log", "state", "room"


@dataclass(eq=False)
class DiskHealth:
    """How the disk of one node does."""

    context: NodeContext
    journal: WriteAheadLog
    hand_over: Callable[[], None]
    troubles: dict[str, str] = field(default_factory=dict)
    """Why nothing new is written, by what is in trouble: the log, the state engine far behind it, or the
    room of which only the reserve is left."""
    fsyncs_ns: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=FSYNCS_REMEMBERED))
    """When each of the last writes of the log ended, and how long it took."""
    _writing_since_ns: int = 0

    @property
    def stuck(self) -> str:
        """Why nothing at all can be written to the log now."""
        return self.troubles.get(LOG) or self.troubles.get(STATE, "")

    @property
    def behind(self) -> str:
        """Why the log waits for the state engine."""
        return self.troubles.get(STATE, "")

    @property
    def reason(self) -> str:
        """Why clients may not write now."""
        return self.stuck or self.troubles.get(ROOM, "")

    def refusal(self, write: bool, keyed: bool) -> bytes | None:
        """The answer to a command that cannot be carried out, None for one that can. Registers cannot be read
        either without writing to the log; the reserve is enough for that."""
        reason = self.reason if write else self.stuck if keyed else ""
        if not reason:
            return None
        return MISCONF % reason.replace("\r", " ").replace("\n", " ").encode("utf-8", "replace")

    @property
    def fsync_ns(self) -> int:
        """A high percentile of the last writes of the log, 0 for none; where the one under way takes
        longer, for the disk may be full, how long that is."""
        now = self.context.now_ns
        # A node that is left out writes little: what its disk did long ago says nothing of it now.
        fsyncs = sorted(took for ended_ns, took in self.fsyncs_ns if now - ended_ns < FSYNC_FRESH_NS)
        usual = fsyncs[len(fsyncs) * 9 // 10] if fsyncs else 0
        waits = self.journal.flying or STATE in self.troubles
        return max(usual, now - self._writing_since_ns) if waits else usual

    def writing(self) -> None:
        """A write of the log leaves."""
        self._writing_since_ns = self.context.now_ns

    def written(self) -> None:
        """The log was written."""
        now = self.context.now_ns
        took_ns = now - self._writing_since_ns
        self.fsyncs_ns.append((now, took_ns))
        self.context.spikes.note(DISK, took_ns, self.context.wall_ms)
        if self.troubles:
            self._over(LOG)

    def failed(self, reason: str) -> None:
        """The log could not be written."""
        # The others' disks would let this node lead on, and what it cannot write pile up here.
        self._trouble(LOG, reason)
        self.hand_over()

    def fell_behind(self, reason: str) -> None:
        """The state engine cannot write, and the log has run ahead as far as it may."""
        if self._trouble(STATE, reason):
            self.hand_over()

    def caught_up(self) -> None:
        """The state engine writes again."""
        self._over(STATE)

    def ran_low(self, reason: str) -> None:
        """The reserve is in use."""
        if self._trouble(ROOM, reason):
            self.context.note("disk full, reserve in use", reason=reason)
            self.hand_over()

    def has_room(self) -> bool:
        """Record that the disk reserve is restored. Return whether it had been in use."""
        was_low = self._over(ROOM)
        if was_low:
            self.context.note("disk has room again")
        return was_low

    def _trouble(self, what: str, reason: str) -> bool:
        """Whether this is news."""
        news = what not in self.troubles
        self.troubles[what] = reason
        self.context.moment += 1
        return news

    def _over(self, what: str) -> bool:
        self.context.moment += 1
        return self.troubles.pop(what, None) is not None
