"""The rule by which requests time out: a deadline starts again whenever work ahead of the request advances.

Work is ahead of a request if it was queued no later. So a request can wait in a long queue that moves. But
it times out if its shard has stopped, or if it was lost while later requests succeed.

A request that waits outside a group, or that has come from another queue, counts only `SteadyProgress`.

An example, with a timeout of 5 s. Work that was queued at 1 s completes at 4 s, and work that was queued at
3 s completes at 6 s. `Deadlines` then has the pairs (1, 4) and (3, 6):

    Request arrived at    Last advance ahead of it    It times out at
    0.5 s                 none                         5.5 s
    2 s                   4 s                          9 s
    3.5 s                 6 s                          11 s

If work that was queued at 0.8 s advances at 7 s, (0.8, 7) replaces both pairs. That work is ahead of every
request that they were ahead of, and its advance is later. This keeps both halves of the pairs in order.
"""

from bisect import bisect_left, bisect_right
from typing import Protocol

from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

SHORT_WAIT_NS = 50 * MILLISECOND_NS
"""Work that took less than this is ignored, because it would postpone no deadline by more."""
STEADY_NS = SECOND_NS
"""A queue is slow if it keeps moving for this long, which is longer than the burst after a failover. A short
timeout lowers this to a quarter of itself, so that the queue counts well before a request behind it is late.
"""


class Clock(Protocol):
    """The part of `NodeContext` on which deadlines depend."""

    now_ns: int

    @property
    def request_timeout_ns(self) -> int:
        """The time for which a request may wait without progress."""


class Deadlines:
    """The deadlines of the requests to one group, or of a node's requests that may involve several groups.

    Steady progress in a group also counts for its `parent`, the deadlines of the node.
    """

    def __init__(self, clock: Clock, parent: Deadlines | None = None) -> None:
        self._clock = clock
        self._parent = None if parent is None else SteadyProgress(clock, parent)
        self._queued_ns: list[int] = []
        """When each piece of work that has recently advanced was queued, in ascending order."""
        self._advanced_ns: list[int] = []
        """When each of them advanced, also in ascending order. The pairs are kept as two lists because
        `started_ns` searches by the first half, and `late_ns` by the second.
        """
        self.timed_out_ns = -NEVER
        """When a request last timed out. The group resets this at any sign that it works again."""
        self._read_timed_out_ns = -NEVER

    def on_progress(self, queued_ns: int) -> None:
        """Record that work which was queued at `queued_ns` has just completed, or is still moving."""
        now_ns, queued, advanced = self._clock.now_ns, self._queued_ns, self._advanced_ns
        if now_ns - queued_ns < SHORT_WAIT_NS:
            return
        self.timed_out_ns = -NEVER
        if queued and queued[-1] <= queued_ns and now_ns - advanced[-1] < SHORT_WAIT_NS:
            return
        superseded = bisect_left(queued, queued_ns)
        queued[superseded:], advanced[superseded:] = [queued_ns], [now_ns]
        # An advance that is one timeout old postpones no ordinary deadline. The second is a margin for
        # callers of `late_ns` that wait longer.
        outdated = bisect_left(advanced, now_ns - 2 * self._clock.request_timeout_ns)
        del queued[:outdated], advanced[:outdated]
        if self._parent is not None:
            self._parent.on_progress(queued_ns)

    def started_ns(self, arrived_ns: int) -> int:
        """Return the time from which the deadline counts for a request that arrived at `arrived_ns`."""
        ahead = bisect_right(self._queued_ns, arrived_ns)
        return max(arrived_ns, self._advanced_ns[ahead - 1]) if ahead else arrived_ns

    def late_ns(self, timeout_ns: int = 0) -> int:
        """Return the latest arrival time of a request that has now waited `timeout_ns` without progress. The
        default is the node's request timeout.
        """
        limit_ns = self._clock.now_ns - (timeout_ns or self._clock.request_timeout_ns)
        recent = bisect_right(self._advanced_ns, limit_ns)
        return min(limit_ns, self._queued_ns[recent] - 1) if recent < len(self._queued_ns) else limit_ns

    def on_timeout(self, affects_reads: bool) -> None:
        """Record that a request has timed out. That shows no stall if later requests still advance.

        Only an advance in the second half of its wait counts. One in the first half may have been the last
        before the group stopped.
        """
        if self._clock.now_ns - max(self._advanced_ns, default=-NEVER) < self._clock.request_timeout_ns // 2:
            return
        self.timed_out_ns = self._clock.now_ns
        if affects_reads:
            self._read_timed_out_ns = self.timed_out_ns

    def is_stalled(self, for_reads: bool = False) -> bool:
        """Return whether a request has just timed out, so that those behind it need not wait in turn.

        That holds for one timeout, by when all that were waiting then would have timed out too.
        """
        since_ns = min(self.timed_out_ns, self._read_timed_out_ns) if for_reads else self.timed_out_ns
        return self._clock.now_ns - since_ns < self._clock.request_timeout_ns


class SteadyProgress:
    """Passes the progress of one queue on to the node's deadlines, once that queue has proved to be slow.

    The end of a failover completes old work too, but all at once. If that counted, a request that also needs
    a shard without a majority would outlast its client's timeout.
    """

    def __init__(self, clock: Clock, deadlines: Deadlines) -> None:
        self._clock, self._deadlines = clock, deadlines
        self._moving_since_ns = self._moved_ns = -NEVER

    def on_progress(self, queued_ns: int) -> None:
        """Like `Deadlines.on_progress`."""
        now_ns = self._clock.now_ns
        if now_ns - queued_ns < SHORT_WAIT_NS:
            return
        if queued_ns > self._moved_ns + SHORT_WAIT_NS:  # Nothing else has moved while this work waited.
            self._moving_since_ns = now_ns
        self._moved_ns = now_ns
        if now_ns - self._moving_since_ns >= min(STEADY_NS, self._clock.request_timeout_ns // 4):
            self._deadlines.on_progress(queued_ns)
