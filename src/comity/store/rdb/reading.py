"""Decodes DUMP payloads into a type name and elements."""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct

from comity.formats.errors import FormatError
from comity.store.limits import MAX_STRING_BYTES
from comity.store.rdb.listpack import decode_intset, listpack, ziplist

_double = Struct("<d")

Pairs = list[tuple[bytes, bytes]]
Content = tuple[str, list[bytes]]
"""(type name, elements). Hashes alternate fields and values, and sorted sets members and scores."""


class Reader:
    """A sequential reader of RDB data. Its methods raise `FormatError` for malformed input."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0

    def take(self, size: int) -> bytes:
        """Read the next `size` bytes."""
        if self.offset + size > len(self.data):
            raise FormatError("the data is truncated")
        found = self.data[self.offset : self.offset + size]
        self.offset += size
        return found

    def length(self) -> tuple[int, bool]:
        """Read a length. Return it with False, or return a special string encoding with True."""
        first = self.take(1)[0]
        kind = first >> 6
        if kind == 0:
            return first & 63, False
        if kind == 1:
            return (first & 63) << 8 | self.take(1)[0], False
        if kind == 3:
            return first & 63, True
        if first in (0x80, 0x81):
            return int.from_bytes(self.take(4 if first == 0x80 else 8), "big"), False
        raise FormatError(f"invalid length encoding {first}")

    def string(self) -> bytes:
        """Read a string, which may be stored as an integer or compressed with LZF."""
        size, special = self.length()
        if not special:
            return self.take(size)
        if size < 3:
            return b"%d" % int.from_bytes(self.take(1 << size), "little", signed=True)
        if size > 3:
            raise FormatError(f"invalid string encoding {size}")
        compressed, whole = self.length()[0], self.length()[0]
        return lzf_decompress(self.take(compressed), whole)

    def strings(self, times: int = 1) -> list[bytes]:
        """Read a count, and then `times` strings for each counted item."""
        count = self.length()[0] * times
        if count > len(self.data):
            raise FormatError("the element count exceeds the size of the data")
        return [self.string() for _ in range(count)]


def lzf_decompress(data: bytes, size: int) -> bytes:
    """Decompress LZF data that must expand to exactly `size` bytes."""
    if size > MAX_STRING_BYTES:
        raise FormatError("a string is too long")
    found = bytearray()
    at = 0
    try:
        while at < len(data):
            control = data[at]
            at += 1
            if control < 32:
                found += data[at : at + control + 1]
                at += control + 1
                continue
            length = control >> 5
            if length == 7:
                length += data[at]
                at += 1
            back = (control & 31) << 8 | data[at]
            at += 1
            start = len(found) - back - 1
            if start < 0 or len(found) > size:
                raise FormatError("invalid back-reference in compressed data")
            for place in range(start, start + length + 2):  # The copy may overlap its own output.
                found.append(found[place])
    except IndexError:
        raise FormatError("truncated compressed data") from None
    if len(found) != size:
        raise FormatError(f"expected {size} bytes, found {len(found)}")
    return bytes(found)


def _read_text_sorted_set(reader: Reader) -> list[bytes]:
    found = []
    for _ in range(reader.length()[0]):
        found.append(reader.string())
        size = reader.take(1)[0]
        found.append({253: b"nan", 254: b"inf", 255: b"-inf"}.get(size) or reader.take(size))
    return found


def _read_sorted_set(reader: Reader) -> list[bytes]:
    found = []
    for _ in range(reader.length()[0]):
        found.append(reader.string())
        (score,) = _double.unpack(reader.take(8))
        found.append(repr(score).encode())
    return found


def _read_ziplist_quicklist(reader: Reader) -> list[bytes]:
    return [element for _ in range(reader.length()[0]) for element in ziplist(reader.string())]


def _read_quicklist(reader: Reader) -> list[bytes]:
    found = []
    for _ in range(reader.length()[0]):
        plain = reader.length()[0] == 1
        held = reader.string()
        found += [held] if plain else listpack(held)
    return found


DECODER_BY_RDB_TYPE: dict[int, tuple[str, Callable[[Reader], list[bytes]]]] = {
    0: ("string", lambda reader: [reader.string()]),
    1: ("list", lambda reader: reader.strings()),
    2: ("set", lambda reader: reader.strings()),
    3: ("zset", _read_text_sorted_set),
    4: ("hash", lambda reader: reader.strings(2)),
    5: ("zset", _read_sorted_set),
    10: ("list", lambda reader: ziplist(reader.string())),
    11: ("set", lambda reader: decode_intset(reader.string())),
    12: ("zset", lambda reader: ziplist(reader.string())),
    13: ("hash", lambda reader: ziplist(reader.string())),
    14: ("list", _read_ziplist_quicklist),
    16: ("hash", lambda reader: listpack(reader.string())),
    17: ("zset", lambda reader: listpack(reader.string())),
    18: ("list", _read_quicklist),
    20: ("set", lambda reader: listpack(reader.string())),
}
"""The type name and decoder for each RDB type byte."""


def decode_value(data: bytes) -> Content:
    """Decode a DUMP payload without its footer, or raise `FormatError`."""
    reader = Reader(data)
    form = reader.take(1)[0]
    if form not in DECODER_BY_RDB_TYPE:
        raise FormatError(f"unsupported RDB value type {form}")
    kind, elements = DECODER_BY_RDB_TYPE[form]
    found = elements(reader)
    if reader.offset != len(data) or not found or (kind in ("hash", "zset") and len(found) % 2):
        raise FormatError("the payload is not exactly one value")
    return kind, found
