"""Messages of a view that has not come to this replica yet, though it has to their sender.

They wait for it, as if the network had been slower: dropped, they would come again only after a time-out, and
every change of view would cost clients that much.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from comity.replica.effects import NodeId

MOST = 32
"""A view comes to all within milliseconds. What is beyond is asked again."""


class FutureViewBuffer:
    """The newest of them."""

    def __init__(self) -> None:
        self._kept: deque[tuple[NodeId, Any]] = deque(maxlen=MOST)

    def keep(self, sender: NodeId, message: Any) -> None:
        """It is of a later view than the one in force."""
        self._kept.append((sender, message))

    def take(self, epoch: int) -> list[tuple[NodeId, Any]]:
        """Those of the view that has come into force; those before it are forgotten."""
        kept = list(self._kept)
        self._kept.clear()
        self._kept.extend(each for each in kept if each[1].epoch > epoch)
        return [each for each in kept if each[1].epoch == epoch]
