"""Collects messages that may wait, so that a peer receives several of them in one frame."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from comity.node.fast_path.output import Frames
from comity.node.runtime.turn import Envelope

MAX_MESSAGES, MAX_BYTES = 16, 32 << 10
"""The messages are sent at once when they reach this number or size."""


class Timer(Protocol):
    """A callback that an I/O driver has scheduled."""

    def cancel(self) -> None:
        """Prevent the call."""


class DelayedMessages:
    """The waiting messages of one group to one peer. The owner must call `release` before it sends
    that peer any other message.

    `call_later` is the I/O driver's, and takes a delay in seconds.
    """

    def __init__(
        self, call_later: Callable[[float, Callable[[], None]], Timer], send: Callable[[Frames], None]
    ) -> None:
        self._call_later, self._send = call_later, send
        self.envelopes: list[Envelope] = []
        self.peer = self._bytes = 0
        self._timer: Timer | None = None

    def add(self, peer: int, envelope: Envelope, delay_ns: int) -> None:
        """Send a message within `delay_ns`, rounded up to an event loop's millisecond resolution. Of two
        messages of one group, the later must not be due earlier.
        """
        if peer != self.peer or (self.envelopes and envelope[0] != self.envelopes[0][0]):
            self.release()
            self.peer = peer
        self.envelopes.append(envelope)
        self._bytes += len(envelope[2])
        if len(self.envelopes) >= MAX_MESSAGES or self._bytes >= MAX_BYTES:
            self.release()
        elif self._timer is None:
            self._timer = self._call_later((delay_ns // 1_000_000 + 1) / 1000, self.release)

    def release(self) -> None:
        """Send the waiting messages, if there are any."""
        if self._timer is not None:
            self._timer.cancel()
        envelopes, self.envelopes, self._timer, self._bytes = self.envelopes, [], None, 0
        if envelopes:
            self._send([(self.peer, envelopes)])
