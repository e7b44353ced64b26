"""Flow control for a follower that is catching up.

Other traffic to the follower's node queues behind catch-up data. So the follower gets one Append at a time,
sized to add no noticeable delay. As in LEDBAT (RFC 6817), the signal is the round-trip time in excess of the
minimum observed.
"""

from __future__ import annotations

from comity.replica.core import NEVER

LEAST_BYTES, MOST_BYTES = 64 << 10, 8 << 20
PORTIONS = 16
"""Each Append may carry at least 1/16 of the backlog, so that even a slow follower catches up."""
CALM_NS = 10_000_000
"""The tolerated round-trip time above the minimum observed."""


class CatchUpWindow:
    """The adaptive size limit of the catch-up Appends to one follower."""

    __slots__ = ("bytes", "quickest_ns")

    def __init__(self) -> None:
        self.bytes = LEAST_BYTES
        self.quickest_ns = NEVER

    def portion(self, missing: int) -> int:
        """Return the byte limit of the next Append to a follower that lacks about `missing` bytes."""
        return max(self.bytes, missing // PORTIONS)

    def answered(self, took_ns: int) -> None:
        """Double the window after a prompt acknowledgement, or halve it after a delayed one."""
        self.quickest_ns = min(self.quickest_ns, took_ns)
        if took_ns - self.quickest_ns <= CALM_NS:
            self.bytes = min(2 * self.bytes, MOST_BYTES)
        else:
            self.bytes = max(LEAST_BYTES, self.bytes // 2)
