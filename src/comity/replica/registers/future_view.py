"""Buffering of messages from a view that this replica has not received yet.

If they were dropped, they would be resent only after a timeout, and every view change would stall clients.
"""

from collections import deque
from typing import Any

from comity.replica.effects import NodeId

MAX_BUFFERED_MESSAGES = 32
"""The buffer's capacity. Views spread within milliseconds, and senders retry any overflow."""


class FutureViewBuffer:
    """A bounded buffer of the most recent messages from future views."""

    def __init__(self) -> None:
        self._messages: deque[tuple[NodeId, Any]] = deque(maxlen=MAX_BUFFERED_MESSAGES)

    def keep(self, sender: NodeId, message: Any) -> None:
        """Buffer a message whose epoch is later than the current view's."""
        self._messages.append((sender, message))

    def take(self, epoch: int) -> list[tuple[NodeId, Any]]:
        """Remove and return the messages of `epoch`, and discard those of earlier epochs."""
        kept = list(self._messages)
        self._messages.clear()
        self._messages.extend(each for each in kept if each[1].epoch > epoch)
        return [each for each in kept if each[1].epoch == epoch]
