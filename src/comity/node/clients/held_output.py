"""The reasons for which a client's output is not sent yet."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

MAX_HELD_BYTES = 1 << 20
"""A client with more held output than this starts no further command."""


@dataclass(eq=False)
class HeldOutput:
    """The holds on one connection. Positions count its replies and pushes since the first hold."""

    is_total: bool = False
    """Whether all output is held, and dispatch too."""
    starts: deque[int] = field(default_factory=deque)
    """Where each of the other holds begins. They end in this order."""
    sent: int = 0
