"""Flow control for a follower that is catching up.

Other traffic to the follower's node queues behind catch-up data. So the follower gets one Append at a time,
sized to add no noticeable delay. As in LEDBAT (RFC 6817), the signal is the round-trip time in excess of the
minimum observed.
"""

from __future__ import annotations

from comity.replica.core import NEVER

MIN_WINDOW_BYTES, MAX_WINDOW_BYTES = 64 << 10, 8 << 20
BACKLOG_DIVISOR = 16
"""Each Append may carry 1/16 of the backlog even if the window is smaller, so that a slow follower catches
up. The option `max_append_bytes` still applies.
"""
TARGET_DELAY_NS = 10_000_000
"""The tolerated round-trip time above the minimum observed."""


class CatchUpWindow:
    """The adaptive size limit of the catch-up Appends to one follower."""

    __slots__ = ("bytes", "min_rtt_ns")

    def __init__(self) -> None:
        self.bytes = MIN_WINDOW_BYTES
        self.min_rtt_ns = NEVER

    def next_size(self, missing: int) -> int:
        """Return the byte limit of the next Append to a follower that lacks about `missing` bytes."""
        return max(self.bytes, missing // BACKLOG_DIVISOR)

    def on_ack(self, rtt_ns: int) -> None:
        """Double the window after a prompt acknowledgement, or halve it after a delayed one."""
        self.min_rtt_ns = min(self.min_rtt_ns, rtt_ns)
        if rtt_ns - self.min_rtt_ns <= TARGET_DELAY_NS:
            self.bytes = min(2 * self.bytes, MAX_WINDOW_BYTES)
        else:
            self.bytes = max(MIN_WINDOW_BYTES, self.bytes // 2)
