"""A gossip replica's hybrid logical clock, with plausibility checks on peers' timestamps and vectors."""

from comity.clocks import ClockDriftExceeded, HybridTime
from comity.protocols.gossip.vectors import Counts
from comity.replica import CoreContext, within_reach
from comity.replica.registers import Report
from comity.units import MILLISECOND_NS

MAX_WRITES_PER_MS = 1000
"""A write rate that no replica reaches. A version vector that implies a higher rate is rejected as
corrupt.
"""


class Clock:
    """A hybrid logical clock. `time` is the highest timestamp allocated or adopted so far."""

    def __init__(self, context: CoreContext, stamp: int, max_drift_ns: int, report: Report) -> None:
        self.context = context
        self.time = HybridTime.unpack(stamp)
        self.max_drift_ns = max_drift_ns
        self.report = report
        """The replica's event counters."""

    def wall_ns(self) -> int:
        """Return the current turn's wall-clock time."""
        return max(self.context.wall_ms(), 0) * MILLISECOND_NS

    def next(self) -> int:
        """Return a new timestamp, higher than all that this clock has issued or adopted from peers."""
        self.time = self.time.tick(self.wall_ns())
        return self.time.pack()

    def observe(self, stamp: int) -> None:
        """Advance past a peer's timestamp, unless it is more than `max_drift_ns` ahead.

        The peer's write is applied either way, and later writes to the same key still supersede it.
        """
        try:
            self.time = self.time.receive(self.wall_ns(), HybridTime.unpack(stamp), self.max_drift_ns)
        except ClockDriftExceeded:
            self.report.count("clock_refusals")
            self.context.note("gossip.clock", stamp=stamp)

    def is_plausible(self, reported: Counts, own: Counts) -> bool:
        """Return True if every origin could have made as many writes as the `reported` vector claims.

        Adopting an inflated counter is permanent: the real writes below it would be dropped as duplicates.
        """
        wall_ms = self.context.wall_ms()
        return all(
            within_reach(count, own.get(node, 0), wall_ms, MAX_WRITES_PER_MS)
            for node, count in reported.items()
        )
