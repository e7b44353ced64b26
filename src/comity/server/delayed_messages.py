"""Collects messages that may wait, so that a peer receives several of them in one frame."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from comity.node import Envelope

MAX_MESSAGES = 16
"""The messages are sent at once when they reach this number."""


class DelayedMessages:
    """The waiting messages of one group to one peer. The owner must call `release` before it sends
    that peer any other message.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[Sequence[tuple[int, Sequence[Envelope]]]], None],
    ) -> None:
        self._loop, self._send = loop, send
        self.envelopes: list[Envelope] = []
        self.peer = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, peer: int, envelope: Envelope, delay_ns: int) -> None:
        """Send a message within `delay_ns`, rounded up to the loop's millisecond resolution. Of two
        messages of one group, the later must not be due earlier.
        """
        if peer != self.peer or (self.envelopes and envelope[0] != self.envelopes[0][0]):
            self.release()
            self.peer = peer
        self.envelopes.append(envelope)
        if len(self.envelopes) >= MAX_MESSAGES:
            self.release()
        elif self._timer is None:
            self._timer = self._loop.call_later((delay_ns // 1_000_000 + 1) / 1000, self.release)

    def release(self) -> None:
        """Send the waiting messages, if there are any."""
        if self._timer is not None:
            self._timer.cancel()
        envelopes, self.envelopes, self._timer = self.envelopes, [], None
        if envelopes:
            self._send([(self.peer, envelopes)])
