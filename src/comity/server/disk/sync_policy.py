"""Decides whether the WAL is synced on the event loop or on a thread."""

INLINE_SYNC_NS = 4_000_000
"""While the average fsync latency is below this, the WAL is synced on the event loop, which is cheaper than
handing the write to a thread.
"""
FAST_SYNC_NS = 1_000_000
"""While the average is below this, an fsync that is also below it cannot change the decision."""
SYNCS_TO_AVERAGE = 8
"""Each fsync passed to `SyncPolicy.observe` has a weight of one over this number in the moving average of
fsync latency.
"""
STALL_NS = 100_000_000
"""An fsync that takes this long is a stall: on the event loop, it delays heartbeats."""
STALL_MEMORY_WRITES = 512
"""After two stalls within this many writes, as many further writes are synced on the thread."""


class SyncPolicy:
    """Follows the fsync latency. One slow fsync moves only a few writes to the thread, while a disk that is
    always slow, or that stalls repeatedly, stays there.
    """

    def __init__(self) -> None:
        self.inline = True
        """Whether the next write should be synced on the event loop."""
        self.relevant_from_ns = FAST_SYNC_NS
        """The lowest latency that must be passed to `observe`. Faster writes cannot change `inline`."""
        self._average_ns = 0
        self._last_stall = -STALL_MEMORY_WRITES
        """The sequence number of the last write that stalled."""
        self._on_thread_until = 0
        """The sequence number up to which writes stay on the thread after repeated stalls."""

    def observe(self, sequence: int, took_ns: int) -> None:
        """Record how long the write of the frame `sequence` took."""
        if took_ns >= STALL_NS:
            if sequence - self._last_stall < STALL_MEMORY_WRITES:
                self._on_thread_until = sequence + STALL_MEMORY_WRITES
            self._last_stall = sequence
        self._average_ns += (took_ns - self._average_ns) // SYNCS_TO_AVERAGE
        self.inline = self._average_ns < INLINE_SYNC_NS and sequence >= self._on_thread_until
        self.relevant_from_ns = FAST_SYNC_NS if self.inline and self._average_ns < FAST_SYNC_NS else 0
