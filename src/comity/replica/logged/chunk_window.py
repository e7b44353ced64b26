"""How many chunks of a snapshot may be in flight.

The window grows until chunks wait in a queue, which shows as round-trip time above the least observed. It
thus fills a link of any length, and shrinks when other traffic needs the link or the receiver's disk is slow.
"""

from collections import deque

from comity.replica.core import NEVER

MAX_WINDOW_CHUNKS = 32
TARGET_DELAY_NS = 50_000_000
"""The tolerated queueing delay. It exceeds the usual turn of a busy node, which delays replies too."""
RECENT_SAMPLES = 4
"""The window shrinks only after this many late replies in a row."""


class ChunkWindow:
    """The adaptive limit on the unacknowledged chunks of one transfer."""

    __slots__ = ("_min_rtt_ns", "_recent_ns", "chunks")

    def __init__(self) -> None:
        self.chunks = 1
        self._min_rtt_ns = NEVER
        self._recent_ns: deque[int] = deque(maxlen=RECENT_SAMPLES)

    @property
    def rtt_ns(self) -> int:
        """The longest recent round-trip time, or 0 before the first reply."""
        return max(self._recent_ns, default=0)

    def on_ack(self, rtt_ns: int, was_resent: bool) -> None:
        """Adapt to a reply. That to a resent chunk may answer an earlier copy, and so seem too fast."""
        self._recent_ns.append(rtt_ns)
        if not was_resent:
            self._min_rtt_ns = min(self._min_rtt_ns, rtt_ns)
        if rtt_ns - self._min_rtt_ns <= TARGET_DELAY_NS:
            self.chunks = min(self.chunks + 1, MAX_WINDOW_CHUNKS)
        elif min(self._recent_ns) - self._min_rtt_ns > TARGET_DELAY_NS:
            self.chunks = max(self.chunks - 1, 1)
            if self.chunks == 1:  # The delay is not ours, so the path itself has become slower.
                self._min_rtt_ns = (self._min_rtt_ns + min(self._recent_ns)) // 2

    def on_timeout(self) -> None:
        """Start again from one chunk."""
        self.chunks = 1
