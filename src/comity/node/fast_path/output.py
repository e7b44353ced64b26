"""The I/O that a step of the fast path asks of its driver.

A turn returns all its I/O at the end. A step starts each part as soon as it is known, so a follower can write
an entry, acknowledge it and then apply earlier entries within one call. Only `reply`, the last call of a
step, may report an event to the node before it returns: that a client's buffer is full.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from comity.node.runtime.turn import Envelope, Turn, WalWrite
from comity.replica import NodeId

Frames = list[tuple[int, list[Envelope]]]


class StepOutput(NamedTuple):
    """The functions with which an I/O driver performs the I/O of steps."""

    broadcast: Callable[[Sequence[NodeId], Envelope], bool]
    """Sends one message to each peer. Returns True if it leaves only after the step."""
    send: Callable[[Frames], object]
    """Sends frames, like `Turn.frames`."""
    reply: Callable[[list[tuple[int, bytes]]], None]
    """Sends replies, like `Turn.replies`."""
    write_now: Callable[[int, bytes], int | None]
    """Appends the frame with this sequence number to the current WAL segment, waits until it is durable, and
    returns how many nanoseconds that took. Returns None if the driver declines to wait.
    """
    start_write: Callable[[WalWrite], None]
    """Starts a WAL write, like `Turn.wal_write`."""


class CollectedOutput:
    """Collects the I/O of steps as a `Turn`, apart from the writes that `write_now` accepts."""

    def __init__(self, write_now: Callable[[int, bytes], int | None]) -> None:
        self._turn = Turn()
        self.functions = StepOutput(self._broadcast, self._send, self._reply, write_now, self._start_write)

    def take(self) -> Turn:
        """Return and forget the I/O that has been collected."""
        turn, self._turn = self._turn, Turn()
        return turn

    def _broadcast(self, peers: Sequence[NodeId], envelope: Envelope) -> bool:
        self._turn.frames += [(peer, [envelope]) for peer in peers]
        return False

    def _send(self, frames: Frames) -> None:
        self._turn.frames += frames

    def _reply(self, replies: list[tuple[int, bytes]]) -> None:
        self._turn.replies += replies

    def _start_write(self, write: WalWrite) -> None:
        self._turn.wal_write = write
