"""Delays a batch briefly, so that clients that were just answered can join it.

Most clients send their next command as soon as they get a reply. Without a delay they split into two
alternating cohorts, and the batch of each costs as much as one combined batch would.
"""

from __future__ import annotations

from comity.node.runtime.config import MILLISECOND_NS
from comity.replica import NEVER

LATENCY_DIVISOR = 4
"""A batch lingers for the latency of the previous batch divided by this number."""
MIN_LINGER_NS, MAX_LINGER_NS = MILLISECOND_NS // 10, 5 * MILLISECOND_NS
MAX_BACKOFF = 64


class BatchLinger:
    """Decides how long the next batch of reads or writes waits for more commands."""

    __slots__ = ("_answered", "_answered_ns", "_pause", "_pauses", "enough", "until_ns")

    def __init__(self) -> None:
        self.until_ns = NEVER
        """The time at which lingering ends, or `NEVER` if the batch is not lingering."""
        self.enough = 0
        """The number of waiting commands that ends lingering early."""
        self._answered = 0
        self._answered_ns = 0
        self._pause = 0
        self._pauses = 0
        """How many more batches are answered before lingering is tried again. The count grows exponentially
        while lingering keeps timing out without enough new commands.
        """

    def answered(self, now_ns: int, arrived_ns: int, count: int, waiting: int) -> None:
        """Start lingering after `count` commands were answered, the first of which arrived at `arrived_ns`,
        unless there is only one command in all or lingering is backing off.
        """
        if now_ns != self._answered_ns:
            self._answered_ns, self._answered = now_ns, 0
        self._answered += count
        if self._answered + waiting < 2:
            return
        if self._pauses:
            self._pauses -= 1
            return
        self.enough = waiting + (self._answered + 3) // 4
        self.until_ns = now_ns + min(
            max((now_ns - arrived_ns) // LATENCY_DIVISOR, MIN_LINGER_NS), MAX_LINGER_NS
        )

    def is_lingering(self, waiting: int) -> bool:
        """Return whether a batch with `waiting` commands should keep lingering."""
        return self.until_ns != NEVER and waiting < self.enough

    def tick(self, now_ns: int, waiting: int) -> None:
        """Stop lingering if enough commands have arrived or the time is up."""
        if self.until_ns == NEVER:
            return
        if waiting >= self.enough:
            self.until_ns, self._pause = NEVER, 0
        elif now_ns >= self.until_ns:
            self.until_ns = NEVER
            self._pauses = self._pause = min(2 * self._pause + 1, MAX_BACKOFF)
