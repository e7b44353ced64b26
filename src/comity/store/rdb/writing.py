"""The RDB encodings of lengths and strings, from which each type builds that of its values."""

from collections.abc import Iterable, Sequence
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


def strings(items: Sequence[bytes], suffixes: Iterable[bytes] | None = None) -> bytes:
    """Encode several strings, each followed by its one of `suffixes`."""
    parts = [b""] * (3 * len(items))
    parts[::3], parts[1::3] = map(length, map(len, items)), items
    if suffixes is not None:
        parts[2::3] = suffixes
    return b"".join(parts)
