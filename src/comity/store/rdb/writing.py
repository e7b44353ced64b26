"""The RDB encodings of lengths and strings, from which each type builds that of its values."""

from __future__ import annotations


def length(size: int) -> bytes:
    """Encode an unsigned 64-bit integer in RDB length encoding."""
    if size < 64:
        return bytes((size,))
    if size < 16384:
        return bytes((0x40 | size >> 8, size & 255))
    return b"\x80" + size.to_bytes(4, "big") if size < 1 << 32 else b"\x81" + size.to_bytes(8, "big")


def string(data: bytes) -> bytes:
    """Encode a string with its length prefix."""
    return length(len(data)) + data
