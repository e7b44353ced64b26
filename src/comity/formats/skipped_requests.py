"""Discards the rest of a request that is over a limit, so that the connection stays usable.

Most clients send a whole request or pipeline before they read a reply. If the connection were closed instead,
they would report a reset and not the error.
"""

import re

from comity.formats.errors import ProtocolError

_LENGTH = re.compile(rb"\$(0|[1-9][0-9]{0,18})\r.", re.DOTALL).match
"""Matches a bulk string header, and captures its length."""
_MAX_HEADER_BYTES = len(b"$\r\n") + 19


class SkippedRequest(list[bytes]):
    """The stand-in for a discarded request. Its only word names no command, and `error` is its reply."""

    def __init__(self, error: bytes, name: bytes = b"") -> None:
        super().__init__([b""])
        self.error = error
        self.name = name
        """The name of the discarded command, if it is known."""


class RequestSkipper:
    """Reads past a number of bulk strings without keeping them."""

    def __init__(self, arguments: int) -> None:
        self._arguments = arguments
        """The number of strings whose header has not been read."""
        self._bytes = 0
        """The unread bytes of the current string, including its line end."""
        self._partial_header = b""

    def skip(self, data: bytes) -> bytes | None:
        """Return the bytes after the last string, or None if it does not end in `data`.

        Raise `ProtocolError` for a malformed header.
        """
        data, self._partial_header = self._partial_header + data, b""
        position = self._bytes
        while self._arguments and position < len(data):
            header = _LENGTH(data, position)
            if header is None:
                if len(data) - position >= _MAX_HEADER_BYTES or data.find(b"\n", position) >= 0:
                    raise ProtocolError("Protocol error: invalid bulk length")
                self._partial_header, self._bytes = data[position:], 0
                return None
            position = header.end() + int(header[1]) + 2
            self._arguments -= 1
        self._bytes = position - len(data)
        return None if self._arguments or self._bytes > 0 else data[position:]
