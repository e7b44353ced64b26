"""How much pipelined work a node may have in progress in one group, judged by how long that work takes.

As in delay-based congestion control, the window shrinks when requests take much longer than they would
without a queue, and grows otherwise. So it need not know whether CPU, a disk or a link is the bottleneck.
"""

from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

TARGET_DELAY_NS = 80 * MILLISECOND_NS
"""The time in queues for which a window aims."""
BASE_DELAYS = 3
"""The multiple of the base delay that is added to the target. A request may wait for a batch in flight."""
BASE_LIFETIME_NS = 60 * SECOND_NS
"""How long a measured base delay is trusted."""
MIN_BATCHES, INITIAL_BATCHES, MAX_BATCHES = 1 / 32, 4, 8
"""The size of a window, in full batches."""
MAX_STEP = 4
"""The largest factor by which one measurement reduces the size."""


class AdmissionWindow:
    """The window of one group. Its unit is a small command, and a large command counts as several."""

    def __init__(self, batch_commands: int) -> None:
        self.min_size = max(2, int(batch_commands * MIN_BATCHES))
        self.max_size = batch_commands * MAX_BATCHES
        self.size = batch_commands * INITIAL_BATCHES
        self.used = 0
        self.requests = 0
        """The number of requests in progress."""
        self.queued_bytes = 0
        """The input of the clients that wait in line for this window."""
        self.adjusted_ns = 0
        """When the size was last set. Only a request that was admitted since then shows the effect."""
        self._base_ns = 0
        """How long a request takes without a queue."""
        self._base_expires_ns = -NEVER

    def has_room(self) -> bool:
        """Return whether another request may start. Two always may, so that their stages overlap."""
        return self.used < self.size or self.requests < 2

    def share(self, waiting: int) -> int:
        """Return how much one client may start at a time, while `waiting` others wait."""
        return max(self.min_size // 2, self.size // min(2 + waiting, 16))

    def adjust(self, now_ns: int, delay_ns: int, round_trip_ns: int) -> None:
        """Resize the window for a request that has taken `delay_ns`, and is still counted in `used`.
        `round_trip_ns` is that to the most distant peer.
        """
        if now_ns >= self._base_expires_ns:
            # A follower's write takes two round trips.
            self._base_ns, self._base_expires_ns = 2 * round_trip_ns, now_ns + BASE_LIFETIME_NS
        # Two large commands exceed a small window, so shrinking it further would change nothing.
        is_smallest = self.size == self.min_size or (self.requests <= 2 and self.used > MAX_STEP * self.size)
        if is_smallest or delay_ns < self._base_ns:
            self._base_ns = delay_ns  # A delay that the smallest window leaves is not due to a queue.
        target_ns = TARGET_DELAY_NS + BASE_DELAYS * self._base_ns
        fitting = self.used * target_ns // max(1, delay_ns)
        if delay_ns > target_ns:
            self.size = max(min(self.size, fitting), self.size // MAX_STEP, self.min_size)
        else:
            self.size = min(max(self.size, fitting), 2 * self.size, self.max_size)
        self.adjusted_ns = now_ns
