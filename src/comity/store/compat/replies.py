"""Fast encoders for the state machine's most common replies."""

from collections.abc import Sequence
from operator import itemgetter

ZERO = b":0\r\n"
ONE = b":1\r\n"
EMPTY = b"$0\r\n\r\n"

_HEADERS = tuple(b"$%d\r\n" % size for size in range(4097))
_MIN_INTERLEAVED_STRINGS = 4
"""Fewer strings are encoded faster one by one."""


def bulk(data: bytes) -> bytes:
    """Encode a bulk string, using a precomputed header for short ones."""
    size = len(data)
    return b"".join((_HEADERS[size] if size <= 4096 else b"$%d\r\n" % size, data, b"\r\n"))


def bulk_pair(first: bytes, second: bytes) -> bytes:
    """Encode an array of two bulk strings."""
    return b"*2\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(first), first, len(second), second)


def joined_bulks(strings: Sequence[bytes]) -> bytes:
    """Encode consecutive bulk strings."""
    if len(strings) < _MIN_INTERLEAVED_STRINGS:
        return b"".join(map(bulk, strings))
    parts = [b"\r\n"] * (3 * len(strings))
    try:
        parts[::3] = itemgetter(*map(len, strings))(_HEADERS)
    except IndexError:  # A string is too long for a precomputed header.
        return b"".join(map(bulk, strings))
    parts[1::3] = strings
    return b"".join(parts)


def error(text: bytes) -> bytes:
    """Encode an error reply from `text`, which includes the error code. Line breaks become spaces."""
    return b"-%b\r\n" % text.translate(_NEWLINES_TO_SPACES)


_NEWLINES_TO_SPACES = bytes(32 if byte in b"\r\n" else byte for byte in range(256))


def translate_nulls(reply: bytes, protocol: int) -> bytes:
    """Convert the nulls in a stored reply to RESP version `protocol`. Other types are left unchanged. A RESP3
    null always becomes a null bulk string in RESP2, never a null array.
    """
    out: list[bytes] = []
    position = 0
    while position < len(reply):
        end = reply.index(b"\r\n", position) + 2
        line = reply[position:end]
        position = end
        if line == b"_\r\n":
            line = b"$-1\r\n"
        if line in (b"$-1\r\n", b"*-1\r\n"):
            out.append(b"_\r\n" if protocol == 3 else line)
            continue
        out.append(line)
        if line[0] == 36:
            end = position + int(line[1:]) + 2
            out.append(reply[position:end])
            position = end
    return b"".join(out)
