"""Sends ahead of a peer that asks for one part after another, so that a transfer fills a long link."""

from collections import deque
from collections.abc import Callable

from comity.replica.logged.chunk_window import ChunkWindow


class Pipeline[Position]:
    """The parts in flight to one peer. Its request for a later position acknowledges the earlier parts."""

    def __init__(self) -> None:
        self._window = ChunkWindow()
        self._parts: deque[tuple[Position, int]] = deque()
        """The position after each part, and when it was sent."""
        self._was_resent = False

    def __bool__(self) -> bool:
        return bool(self._parts)

    @property
    def has_room(self) -> bool:
        """Whether another part may be sent."""
        return len(self._parts) < self._window.chunks

    def next_position(self, requested: Position) -> Position:
        """Return where the next part begins."""
        return self._parts[-1][0] if self._parts else requested

    def on_sent(self, now_ns: int, end: Position) -> None:
        """Record a part that takes the peer to `end`."""
        self._parts.append((end, now_ns))

    def acknowledge(self, now_ns: int, has_reached: Callable[[Position], bool]) -> bool:
        """Forget the parts whose ends the peer has reached, and return whether there were any."""
        count = len(self._parts)
        while self._parts and has_reached(self._parts[0][0]):
            self._window.on_ack(now_ns - self._parts.popleft()[1], self._was_resent)
            self._was_resent = False
        return len(self._parts) < count

    def restart_if_lost(self, in_transit: Callable[[int], bool]) -> None:
        """Give up all parts, unless `in_transit` holds for the time at which the oldest was sent."""
        if self._parts and not in_transit(self._parts[0][1]):
            self._parts.clear()
            self._window.on_timeout()
            self._was_resent = True
