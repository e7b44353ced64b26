"""Reassembly of large snapshot values and peer messages that were split into parts."""

from comity.formats.errors import FormatError


class Parts:
    """Reassembles one split message at a time from its parts, which must arrive in order.

    `max_bytes` limits the size of a message. The count of missing bytes is 0 between messages.
    """

    __slots__ = ("_parts", "_received_bytes", "max_bytes", "missing_bytes")

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.missing_bytes = 0
        self._received_bytes = 0
        self._parts: list[bytes] = []

    def add(self, offset: int, size: int, data: bytes) -> bytes | None:
        """Add the part at `offset` of a `size`-byte message, and return the message once it is complete.

        Raise `FormatError` if the part is out of order or has an invalid size.
        """
        if not self.missing_bytes:
            if size > self.max_bytes:
                raise FormatError(
                    f"a multi-part message of {size} bytes is over the limit of {self.max_bytes}"
                )
            self._received_bytes, self.missing_bytes = 0, size
        if offset != self._received_bytes or size != self._received_bytes + self.missing_bytes:
            raise FormatError(f"the part at offset {offset} of a {size}-byte message is out of order")
        if not 0 < len(data) <= self.missing_bytes:
            raise FormatError(
                f"a part has {len(data)} bytes, but only {self.missing_bytes} remain in the message"
            )
        self._parts.append(data)
        self._received_bytes += len(data)
        self.missing_bytes -= len(data)
        if self.missing_bytes:
            return None
        parts, self._parts = self._parts, []
        return b"".join(parts)
