"""The published messages that wait for a process's log.

While the backend is only slow, publishers wait for room. While it fails, they continue, because local
subscribers can still be served, and the oldest messages are dropped.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.node.groups.processes.logs import MAX_LOG_BYTES, MAX_PART_BYTES, RETENTION_NS
from comity.units import MIB

CROWDED_BYTES = 4 * MIB
OVERHEAD_BYTES = 256
"""The memory that a queued message takes beyond its text. This also limits the number in a batch."""


class Message(NamedTuple):
    """The arguments of a PUBLISH or SPUBLISH."""

    channel: bytes
    text: bytes
    sharded: bool

    @property
    def size_bytes(self) -> int:
        """What counts toward the limits."""
        return len(self.channel) + len(self.text) + OVERHEAD_BYTES

    @property
    def mark(self) -> bytes:
        """Empty, except in a `MarkedMessage`."""
        return b""


class MarkedMessage(Message):
    """A message with a mark from `runtime.message_marks`. Other processes read only three fields."""

    _mark: bytes

    @classmethod
    def of(cls, message: Message, mark: bytes) -> MarkedMessage:
        """Return a copy of a message that has a mark."""
        marked = cls(*message)
        marked._mark = mark
        return marked

    @property
    def mark(self) -> bytes:
        """What identifies the message in every attempt of its transaction."""
        return self._mark


@dataclass(eq=False)
class Outbox:
    """A queue that is bounded like the log, except that a single message may have any size."""

    size_bytes: int = 0
    has_dropped: bool = False
    """Whether messages before the first were lost. The caller resets this when it reports the loss."""
    added: int = 0
    removed: int = 0
    """How many messages have ever been queued, and how many of those have been taken or dropped."""
    _queue: deque[tuple[int, Message]] = field(default_factory=deque)
    """Each message with the time of its publication."""

    @property
    def is_crowded(self) -> bool:
        """Whether publishers should wait."""
        return self.size_bytes > CROWDED_BYTES

    def add(self, message: Message, now_ns: int) -> None:
        """Queue a message."""
        self._queue.append((now_ns, message))
        self.size_bytes += message.size_bytes
        self.added += 1

    def trim(self, now_ns: int) -> None:
        """Drop the oldest messages while they are too old, or too much waits behind them."""
        while self._queue:
            published_ns, oldest = self._queue[0]
            behind_bytes = self.size_bytes - oldest.size_bytes
            if now_ns - published_ns <= RETENTION_NS and behind_bytes <= MAX_LOG_BYTES:
                return
            self._pop()
            self.has_dropped = True

    def drop_all(self) -> None:
        """Drop every message."""
        while self._queue:
            self._pop()
            self.has_dropped = True

    def take(self, until_ns: int) -> list[Message]:
        """Remove and return the oldest messages that were published up to a time, about one part's worth."""
        taken, rest_bytes = [], self.size_bytes - MAX_PART_BYTES
        while self._queue and self._queue[0][0] <= until_ns and self.size_bytes > rest_bytes:
            taken.append(self._pop())
        return taken

    def _pop(self) -> Message:
        _, message = self._queue.popleft()
        self.size_bytes -= message.size_bytes
        self.removed += 1
        return message
