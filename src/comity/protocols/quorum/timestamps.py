"""Hybrid timestamps that are unique on this node, even across restarts.

Kulkarni and others, "Logical Physical Clocks", OPODIS 2014 (`clocks.HybridTime`). If the wall clock went back
during a restart, two writes could get the same tag. So timestamps stay below a ceiling that is persisted
before any of them leaves the node, and allocation resumes above it after a restart.
"""

from collections.abc import Callable

from comity.clocks.hybrid import TICK_NS
from comity.replica import within_reach
from comity.replica.registers import DurabilityTracker
from comity.units import MILLISECOND_NS

RESERVE_NS = 1_000_000_000
"""How far above the latest timestamp a new upper bound is set, so that it is rarely written."""
MAX_CLOCK_SKEW_NS = 7 * 86_400 * 1_000_000_000
"""The tolerated clock skew: one week, so that writes from a clock set to the wrong day are not rejected."""
CEILING_KEY = b"q-clock"
"""The storage key of the upper bound on timestamps."""


class TimestampAllocator:
    """A hybrid logical clock with a persisted upper bound."""

    def __init__(self, wall_ms: Callable[[], int], disk: DurabilityTracker) -> None:
        self.wall_ms = wall_ms
        self.disk = disk
        self.ceiling = self.recover_ceiling()
        """The upper bound on allocated timestamps, which is written to disk whenever it rises."""
        self.ceiling_turn = 0
        """The number of the turn that wrote the current upper bound on timestamps to disk."""
        self.last = self.ceiling
        """The latest allocated timestamp, or the recovered upper bound before the first."""
        self.max_wall_ns = self.ceiling
        """The highest local wall-clock reading, or the upper bound on timestamps recovered at startup. Peers'
        timestamps do not raise it.
        """
        self.last_id = 0
        """The last ID given to a phase, round or handoff. IDs are unique on this node, even across
        restarts.
        """

    def recover_ceiling(self) -> int:
        """Read the persisted upper bound on the timestamps allocated before the restart, or 0 if there is
        none.
        """
        return int.from_bytes(self.disk.cells.get(CEILING_KEY) or b"", "big")

    def next(self, after: int = 0) -> int:
        """Allocate a timestamp above `after` and all earlier ones, and no lower than the wall clock."""
        # `HybridTime.tick` on packed values: a full logical counter carries into the wall-clock part.
        wall_ns = self.wall_ms() * MILLISECOND_NS & -TICK_NS
        self.max_wall_ns = max(self.max_wall_ns, wall_ns)
        self.last = stamp = max(self.last + 1, after + 1, wall_ns)
        if stamp >= self.ceiling:
            self.ceiling = stamp + RESERVE_NS
            self.disk.put(CEILING_KEY, self.ceiling.to_bytes(8, "big"))
            self.ceiling_turn = self.disk.turn
        return stamp

    def begin_numbering(self) -> None:
        """Start the sequence of phase, round and handoff IDs at a fresh timestamp.

        IDs are used more slowly than one per nanosecond, so the sequences before and after a restart cannot
        overlap.
        """
        self.last_id = self.next()

    def next_id(self) -> int:
        """Allocate an ID for a phase, anti-entropy round or handoff."""
        self.last_id += 1
        return self.last_id

    def durable(self) -> bool:
        """Return True if the upper bound on timestamps is durable, so that the allocated ones may be sent to
        peers.
        """
        return self.ceiling_turn <= self.disk.synced

    def plausible(self, stamp: int) -> bool:
        """Return True if `stamp` is no further ahead of the local clock than skew can explain."""
        return within_reach(stamp - MAX_CLOCK_SKEW_NS, self.max_wall_ns, self.wall_ms(), MILLISECOND_NS)

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        if self.last > self.ceiling:
            return f"the issued timestamp {self.last} exceeds the ceiling {self.ceiling}"
        if self.ceiling_turn > self.disk.turn:
            return f"the ceiling waits for disk write {self.ceiling_turn}, but the last is {self.disk.turn}"
        return ""
