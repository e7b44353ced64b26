"""The output of the fast path on a simulated node, which delays and joins messages as the server does."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from comity.node.fast_path import CollectedOutput, DelayedMessages
from comity.node.fast_path.output import Frames
from comity.node.runtime.turn import Envelope, Turn
from comity.replica import NodeId


class _Timer:
    """A callback that can be cancelled, which the simulator's events cannot."""

    def __init__(self, action: Callable[[], None]) -> None:
        self._action: Callable[[], None] | None = action

    def cancel(self) -> None:
        self._action = None

    def fire(self) -> None:
        if self._action is not None:
            self._action()


class DelayingOutput(CollectedOutput):
    """Collects the I/O of steps, and passes the messages that may wait through `DelayedMessages`.

    `call_later` calls a function after some nanoseconds. Its owner must then `take` the output.
    """

    def __init__(
        self,
        write_now: Callable[[int, bytes], int | None],
        call_later: Callable[[int, Callable[[], None]], None],
    ) -> None:
        super().__init__(write_now)
        self._call_later = call_later
        self._delayed = DelayedMessages(self._start_timer, super()._send)

    def release_before(self, turn: Turn) -> None:
        """Put the waiting messages before the frames of a turn, if it has any."""
        if turn.frames and self._delayed.envelopes:
            self._delayed.release()
            turn.frames = self.take().frames + turn.frames

    def _start_timer(self, delay_s: float, action: Callable[[], None]) -> _Timer:
        timer = _Timer(action)
        self._call_later(round(delay_s * 1e9), timer.fire)
        return timer

    def _broadcast(self, peers: Sequence[NodeId], envelope: Envelope) -> bool:
        if self._delayed.peer in peers:
            self._delayed.release()
        return super()._broadcast(peers, envelope)

    def _send_within(self, peer: NodeId, envelope: Envelope, delay_ns: int) -> None:
        self._delayed.add(peer, envelope, delay_ns)

    def _send(self, frames: Frames) -> None:
        self._delayed.release()
        super()._send(frames)
