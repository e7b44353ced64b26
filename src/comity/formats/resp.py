"""Encoders for RESP2 and RESP3 replies. `RequestParser` parses requests.

Specification: https://redis.io/docs/latest/develop/reference/protocol-spec/
"""

from collections.abc import Sequence
from typing import Any

from comity.formats.errors import ProtocolError
from comity.formats.requests import RequestParser

OK = b"+OK\r\n"
_INTEGERS = [b":%d\r\n" % number for number in range(1024)]


def simple(text: str) -> bytes:
    """Encode a simple string (status) reply."""
    return b"+%b\r\n" % text.encode()


def error(text: str) -> bytes:
    """Encode an error reply, replacing line breaks with spaces."""
    return b"-%b\r\n" % text.replace("\r", " ").replace("\n", " ").encode("utf-8", "surrogateescape")


def integer(number: int) -> bytes:
    """Encode an integer reply."""
    return _INTEGERS[number] if 0 <= number < 1024 else b":%d\r\n" % number


def bulk(data: bytes) -> bytes:
    """Encode a bulk string reply."""
    return b"$%d\r\n%b\r\n" % (len(data), data)


def null(protocol: int) -> bytes:
    """Return the null reply, which is a null bulk string in RESP2."""
    return b"$-1\r\n" if protocol == 2 else b"_\r\n"


def null_array(protocol: int) -> bytes:
    """Return the null reply, which is a null array in RESP2."""
    return b"*-1\r\n" if protocol == 2 else b"_\r\n"


def array(items: list[bytes]) -> bytes:
    """Encode an array of already encoded items."""
    return b"*%d\r\n" % len(items) + b"".join(items)


def mapping(pairs: list[tuple[bytes, bytes]], protocol: int) -> bytes:
    """Encode already encoded pairs as a RESP3 map or a flat RESP2 array."""
    body = b"".join(part for pair in pairs for part in pair)
    return (b"*%d\r\n" % (2 * len(pairs)) if protocol == 2 else b"%%%d\r\n" % len(pairs)) + body


def verbatim(text: bytes, protocol: int, kind: bytes = b"txt") -> bytes:
    """Encode human-readable text as a RESP3 verbatim string or a RESP2 bulk string. `kind` has 3 bytes."""
    return bulk(text) if protocol == 2 else b"=%d\r\n%b:%b\r\n" % (len(text) + 4, kind, text)


def page(text: str, protocol: int) -> bytes:
    """Encode multi-line text so that redis-cli prints it as lines.

    In RESP2 it becomes an array of lines, because redis-cli would escape the line breaks in a bulk string.
    """
    if protocol == 2:
        return array([simple(line) for line in text.splitlines()])
    return verbatim(text.encode(), protocol)


def double(number: float, protocol: int) -> bytes:
    """Encode a float as a RESP3 double or a RESP2 bulk string."""
    if number != number:  # noqa: PLR0124
        text = b"nan"
    elif number in (float("inf"), float("-inf")):
        text = b"inf" if number > 0 else b"-inf"
    else:
        text = repr(number).removesuffix(".0").encode()
    return bulk(text) if protocol == 2 else b",%b\r\n" % text


def boolean(value: bool, protocol: int) -> bytes:
    """Encode a RESP3 boolean, or 1 or 0 in RESP2."""
    if protocol == 2:
        return integer(int(value))
    return b"#t\r\n" if value else b"#f\r\n"


def members(items: list[bytes], protocol: int) -> bytes:
    """Encode already encoded items as a RESP3 set or a RESP2 array."""
    return (b"*%d\r\n" if protocol == 2 else b"~%d\r\n") % len(items) + b"".join(items)


def push(items: list[bytes]) -> bytes:
    """Encode an out-of-band push message (RESP3 only)."""
    return b">%d\r\n" % len(items) + b"".join(items)


__all__ = [
    "OK",
    "ProtocolError",
    "RequestParser",
    "array",
    "boolean",
    "bulk",
    "double",
    "error",
    "integer",
    "mapping",
    "members",
    "null",
    "null_array",
    "page",
    "push",
    "simple",
    "verbatim",
]


def as_mapping(reply: Sequence[Any]) -> dict[bytes, Any]:
    """Convert a decoded reply that alternates names and values."""
    return dict(zip(reply[::2], reply[1::2], strict=True))
