"""Decides from the duration of recent reads whether the event loop may wait for the storage engine.

A read from the page cache is much cheaper than a switch of threads, and a read from a cloud volume is much
dearer. The engine cannot tell them apart in advance, so the loop measures its own reads.
"""

from collections.abc import Callable

from comity.units import MICROSECOND_NS, SECOND_NS

SLOW_READ_NS = 200 * MICROSECOND_NS
NS_PER_RECORD = 40 * MICROSECOND_NS
"""A read is slow if it takes longer than `SLOW_READ_NS`, plus this for each record and 1 ns for each byte."""
SLOW_READ_SCORE = 16
SLOW_DISK_SCORE = 4 * SLOW_READ_SCORE
"""Each slow read raises a score, and each fast record lowers it by one. A few slow reads prove nothing,
because the process may have been preempted.
"""
PAUSE_FACTOR = 50
MAX_PAUSE_NS = SECOND_NS
"""After a slow read, the loop leaves reads to threads for `PAUSE_FACTOR` times as long, up to this limit."""
MEMORY_NS = 10 * SECOND_NS
"""The time after a slow read for which the disk counts as slow."""


class DiskSpeed:
    """What one node knows about the latency of its disk. Without a clock, every read counts as fast."""

    __slots__ = ("_score", "clock_ns", "paused_until_ns", "slow_until_ns")

    def __init__(self) -> None:
        self.clock_ns: Callable[[], int] = int
        self.slow_until_ns = self.paused_until_ns = 0
        self._score = 0

    def is_slow(self) -> bool:
        """Return whether it pays to find out in advance which records a write needs."""
        return self.clock_ns() < self.slow_until_ns

    def needs_threads(self, now_ns: int) -> bool:
        """Return whether the loop has spent its share of time on waiting for the disk."""
        return now_ns < self.paused_until_ns

    def observe(self, took_ns: int, records: int, size: int) -> bool:
        """Record a read of `size` bytes in all, and return whether it shows that the disk is slow."""
        if took_ns <= SLOW_READ_NS + records * NS_PER_RECORD + size:
            if self._score:
                self._score = max(0, self._score - records)
            return False
        self._score = min(self._score, SLOW_DISK_SCORE) + SLOW_READ_SCORE
        if is_slow := self._score >= SLOW_DISK_SCORE:
            now_ns = self.clock_ns()
            self.slow_until_ns = max(self.slow_until_ns, now_ns + MEMORY_NS)
            pause_ns = min(PAUSE_FACTOR * took_ns, MAX_PAUSE_NS)
            self.paused_until_ns = max(self.paused_until_ns, now_ns + pause_ns)
        return is_slow
