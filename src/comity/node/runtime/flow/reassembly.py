"""Joins the parts of the large messages from one peer."""

from dataclasses import dataclass, field

from comity.node.runtime.flow.link import StreamId
from comity.node.runtime.messages.flow import Part, Serial
from comity.store.limits import MAX_STORED_BYTES
from comity.units import SECOND_NS

MAX_HELD_BYTES = 2 * MAX_STORED_BYTES
"""The limit on the bytes of one peer's incomplete messages."""
PART_OVERHEAD_BYTES = 256
"""The bytes that a part is assumed to take in memory, in addition to its data."""
ARRIVING_NS = SECOND_NS
"""A message counts as arriving for this long after its latest part."""


@dataclass(eq=False, slots=True)
class Incomplete:
    """The first parts of a message."""

    serial: Serial
    parts: list[bytes] = field(default_factory=list)
    size: int = 0
    updated_ns: int = 0


class Reassembly:
    """Holds one incomplete message for each stream. A message that lacks a part is lost as a whole."""

    def __init__(self) -> None:
        self._messages: dict[StreamId, Incomplete] = {}
        self.held_bytes = 0

    def add(self, now_ns: int, group: int, part: Part) -> bytes | None:
        """Add a part, and return its message if that is now complete."""
        key = (group, part.kind)
        message = self._messages.get(key)
        if not part.offset and (message is None or message.serial != part.serial):
            self._remove(key)
            message = self._messages[key] = Incomplete(part.serial)
        if message is None or message.serial != part.serial or part.offset < message.size:
            return None
        if part.offset > message.size or self.held_bytes + len(part.data) > MAX_HELD_BYTES:
            self._remove(key)
            return None
        message.parts.append(part.data)
        message.size += len(part.data)
        message.updated_ns = now_ns
        self.held_bytes += len(part.data) + PART_OVERHEAD_BYTES
        if message.size < part.size:
            return None
        self._remove(key)
        return b"".join(message.parts) if message.size == part.size else None

    def _remove(self, key: StreamId) -> None:
        if message := self._messages.pop(key, None):
            self.held_bytes -= message.size + len(message.parts) * PART_OVERHEAD_BYTES

    def is_arriving(self, now_ns: int, key: StreamId) -> bool:
        """Return whether a message of this stream is partly here, and advancing."""
        message = self._messages.get(key)
        return message is not None and now_ns - message.updated_ns < ARRIVING_NS
