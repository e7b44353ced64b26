"""Measures how long batches take, so that the limits of waits can follow the speed of the nodes."""

from comity.node.runtime.context import NodeContext
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

SLOW_FACTOR = 4
"""If most answers are late, the nodes are slow or busy, and smaller batches would make that worse. A batch
may therefore take this many times as long as they need for the median one.
"""
MAX_ROUND_TRIPS = 4
"""This many round trips of a batch's time are put down to distance."""
MEDIAN_STEP_RATIO = 16
"""Each answer moves the estimate of the median by one part in this many."""


class AnswerTime:
    """An estimate of the median time in which one kind of batch is answered."""

    def __init__(self, context: NodeContext, initial_ns: int = MILLISECOND_NS) -> None:
        self._context = context
        self.median_ns = initial_ns

    def on_answered(self, sent_ns: int) -> None:
        """Count the answer to a batch that left at `sent_ns`."""
        if self._context.now_ns - sent_ns > self.median_ns:
            self.median_ns += self.median_ns // MEDIAN_STEP_RATIO
        elif self.median_ns > MILLISECOND_NS:
            self.median_ns -= self.median_ns // MEDIAN_STEP_RATIO

    def limit_ns(self, min_ns: int, max_ns: int, factor: int = SLOW_FACTOR) -> int:
        """Return a multiple of the time that distance does not explain, within these bounds."""
        if factor * self.median_ns <= min_ns:
            return min_ns
        # Either measure can include the delays of busy nodes, and links measure only while they carry much.
        probed_ns = max(self._context.round_trip_ns.values(), default=NEVER)
        processing_ns = self.median_ns - MAX_ROUND_TRIPS * min(self._context.flow.distance_ns(), probed_ns)
        return min(max(factor * processing_ns, min_ns), max_ns)
