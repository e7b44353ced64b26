"""How much a replica that is behind is sent at a time of what it has missed.

Clients of its node, and other keyspaces there, wait behind whatever is on its way to it. So it is sent one
Append after another, each as large as it can take without a delay that others would notice: like LEDBAT
(RFC 6817), which measures how much longer an answer takes than the quickest one has.
"""

from __future__ import annotations

from comity.replica.core import NEVER

LEAST_BYTES, MOST_BYTES = 64 << 10, 8 << 20
PORTIONS = 16
"""In so many it catches up at the most, where nothing new comes: so it does, however slowly it answers."""
CALM_NS = 10_000_000
"""So much longer than the quickest one may an answer take."""


class CatchUpWindow:
    """Of one follower."""

    __slots__ = ("bytes", "quickest_ns")

    def __init__(self) -> None:
        self.bytes = LEAST_BYTES
        self.quickest_ns = NEVER

    def portion(self, missing: int) -> int:
        """How many bytes to send next, of about so many that it lacks."""
        return max(self.bytes, missing // PORTIONS)

    def answered(self, took_ns: int) -> None:
        """An Append was: the next one may be twice as large, or half."""
        self.quickest_ns = min(self.quickest_ns, took_ns)
        if took_ns - self.quickest_ns <= CALM_NS:
            self.bytes = min(2 * self.bytes, MOST_BYTES)
        else:
            self.bytes = max(LEAST_BYTES, self.bytes // 2)
