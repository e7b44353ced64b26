"""Time for work that nobody waits for yet."""

from __future__ import annotations

REST = 5
"""So many times as long as it has worked it rests."""
LONGEST_NS = 20_000_000
"""A turn takes no longer: of what is beyond that, nothing was work."""


class CatchUpThrottle:
    """Shares a part of a node's time among replicas that catch up before anybody needs them here.

    One of them works in a turn, however many there are, and then all of them rest: the node's clients, and
    the replicas that they need, have the rest of the time.
    """

    def __init__(self) -> None:
        self.until_ns = 0
        """When there is some again."""
        self._taken_ns = 0

    def take(self, now_ns: int) -> bool:
        """Whether the caller may work in this turn."""
        if self._taken_ns == now_ns:
            return False
        if self._taken_ns:
            self.until_ns = now_ns + REST * min(now_ns - self._taken_ns, LONGEST_NS)
            self._taken_ns = 0
        if now_ns < self.until_ns:
            return False
        self._taken_ns = now_ns
        return True
