"""The RDB encodings of lengths and strings, from which each type builds that of its values."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache


@lru_cache(4096)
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


def strings(*columns: Sequence[bytes]) -> bytes:
    """Encode the first string of each column, then the second of each, and so on."""
    step = 2 * len(columns)
    parts = [b""] * (step * len(columns[0]))
    for at, column in enumerate(columns):
        parts[2 * at :: step] = map(length, map(len, column))
        parts[2 * at + 1 :: step] = column
    return b"".join(parts)
