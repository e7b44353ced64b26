"""Decodes DUMP payloads into a type name and elements."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct
from typing import NamedTuple

from comity.formats.errors import FormatError
from comity.store.limits import MAX_STRING_BYTES
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import decode_intset, listpack, ziplist, zipmap

_double = Struct("<d")

EXPIRING_HASH = "expiring hash"
"""The type name of a hash with field TTLs. Its elements repeat field, value and expiry time (0 for never)."""
ELEMENTS_PER_ITEM = {"hash": 2, "zset": 2, EXPIRING_HASH: 3}
"""The number of elements that describe one field or member, where it is more than one."""
MAX_TIME_MS = (1 << 63) - 1

Pairs = list[tuple[bytes, bytes]]
ExpiringField = tuple[bytes, bytes, int]
"""(field, value, expiry time in Unix milliseconds or 0 for never)."""
Content = tuple[str, list[bytes]]
"""(type name, elements). Hashes alternate fields and values, and sorted sets members and scores."""


class Reader:
    """A sequential reader of RDB data. Its methods raise `FormatError` for malformed input."""

    max_string_bytes = MAX_STRING_BYTES
    """The size to which a compressed string may expand."""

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
        return lzf_decompress(self.take(compressed), whole, self.max_string_bytes)

    def number(self) -> int:
        """Read a length-encoded integer."""
        return self.length()[0]

    def time(self) -> int:
        """Read a time in Unix milliseconds."""
        return int.from_bytes(self.take(8), "little", signed=True)


def lzf_decompress(data: bytes, size: int, max_bytes: int = MAX_STRING_BYTES) -> bytes:
    """Decompress LZF data that must expand to exactly `size` bytes."""
    if size > max_bytes:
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
            length += 2
            copied = found[start : start + length]
            # A copy that overlaps its own output repeats the bytes that exist.
            found += copied if length <= back + 1 else (copied * (length // (back + 1) + 1))[:length]
    except IndexError:
        raise FormatError("truncated compressed data") from None
    if len(found) != size:
        raise FormatError(f"expected {size} bytes, found {len(found)}")
    return bytes(found)


Decoder = Callable[[Reader], Iterator[list[bytes]]]
"""Reads a value, and yields its elements: one item or one packed container at a time."""


def _counted(read_item: Callable[[Reader], list[bytes]]) -> Decoder:
    """Return the decoder of a count that is followed by that many items."""
    return lambda reader: (read_item(reader) for _ in range(reader.number()))


def _packed(unpack: Callable[[bytes], list[bytes]]) -> Decoder:
    """Return the decoder of a single string that holds all elements."""
    return lambda reader: iter([unpack(reader.string())])


def _read_member_and_text_score(reader: Reader) -> list[bytes]:
    member, size = reader.string(), reader.take(1)[0]
    return [member, {253: b"nan", 254: b"inf", 255: b"-inf"}.get(size) or reader.take(size)]


def _read_member_and_score(reader: Reader) -> list[bytes]:
    return [reader.string(), repr(_double.unpack(reader.take(8))[0]).encode()]


def _read_quicklist_node(reader: Reader) -> list[bytes]:
    is_plain = reader.number() == 1
    return [reader.string()] if is_plain else listpack(reader.string())


def _read_valkey_field(reader: Reader) -> list[bytes]:
    field, value, at_ms = reader.string(), reader.string(), reader.time()
    return [field, value, b"0" if at_ms == -1 else b"%d" % (at_ms or 1)]


def _read_redis_fields(reader: Reader, first_ms: int) -> Iterator[list[bytes]]:
    """Yield fields whose expiry times count from 1 at `first_ms`."""
    for _ in range(reader.number()):
        offset = reader.number()
        yield [reader.string(), reader.string(), b"%d" % (offset and first_ms + offset - 1)]


def _read_redis_packed_fields(reader: Reader) -> Iterator[list[bytes]]:
    reader.time()  # The earliest expiry time, which the listpack repeats.
    yield listpack(reader.string())


class Encoding(NamedTuple):
    """The meaning of an RDB type byte."""

    kind: str
    decode: Decoder


_SHARED_ENCODINGS = {
    0: Encoding("string", _packed(lambda data: [data])),
    1: Encoding("list", _counted(lambda reader: [reader.string()])),
    2: Encoding("set", _counted(lambda reader: [reader.string()])),
    3: Encoding("zset", _counted(_read_member_and_text_score)),
    4: Encoding("hash", _counted(lambda reader: [reader.string(), reader.string()])),
    5: Encoding("zset", _counted(_read_member_and_score)),
    9: Encoding("hash", _packed(zipmap)),
    10: Encoding("list", _packed(ziplist)),
    11: Encoding("set", _packed(decode_intset)),
    12: Encoding("zset", _packed(ziplist)),
    13: Encoding("hash", _packed(ziplist)),
    14: Encoding("list", _counted(lambda reader: ziplist(reader.string()))),
    16: Encoding("hash", _packed(listpack)),
    17: Encoding("zset", _packed(listpack)),
    18: Encoding("list", _counted(_read_quicklist_node)),
    20: Encoding("set", _packed(listpack)),
}
_ENCODINGS = {
    Flavor.REDIS: {
        **_SHARED_ENCODINGS,
        # Only the release candidates of Redis 7.4 wrote 22 and 23.
        22: Encoding(EXPIRING_HASH, lambda reader: _read_redis_fields(reader, 1)),
        23: Encoding(EXPIRING_HASH, _packed(listpack)),
        24: Encoding(EXPIRING_HASH, lambda reader: _read_redis_fields(reader, reader.time())),
        25: Encoding(EXPIRING_HASH, _read_redis_packed_fields),
    },
    Flavor.VALKEY: {**_SHARED_ENCODINGS, 22: Encoding(EXPIRING_HASH, _counted(_read_valkey_field))},
}
_STREAM_REVISIONS = {
    Flavor.REDIS: {15: 1, 19: 2, 21: 3, 26: 4, 27: 5},
    Flavor.VALKEY: {15: 1, 19: 2, 21: 3},
}


def encoding_of(rdb_type: int, flavor: Flavor) -> Encoding | None:
    """Return the encoding of an RDB type, or None for a stream or a type that comity does not have."""
    return _ENCODINGS[flavor].get(rdb_type)


def stream_revision(rdb_type: int, flavor: Flavor) -> int:
    """Return the revision of a stream's encoding, or 0 for another type.

    Revision 2 added counters, 3 the consumers' active times, 4 idempotent producers, and 5 the pending
    entries that XNACK has released.
    """
    return _STREAM_REVISIONS[flavor].get(rdb_type, 0)


def skip_producers(reader: Reader) -> int:
    """Skip the IDs by which a stream of Redis 8.6 recognizes a repeated `XADD IDMP`. Return their number."""
    reader.number()  # How long the IDs are kept.
    reader.number()  # How many are kept.
    total = 0
    for _ in range(reader.number()):
        reader.string()
        for _ in range(reader.number()):
            reader.string()
            reader.number()
            reader.number()
            total += 1
    reader.number()  # The numbers of added and of repeated IDs.
    reader.number()
    return total


def expiring_fields(elements: list[bytes]) -> list[ExpiringField]:
    """Group the elements of an `EXPIRING_HASH` by field, or raise `FormatError`."""
    times = elements[2::3]
    if not all(len(text) < 20 and text.isdigit() and int(text) <= MAX_TIME_MS for text in times):
        raise FormatError("a hash field has an invalid expiry time")
    return list(zip(elements[::3], elements[1::3], map(int, times), strict=True))


def decode_value(data: bytes, flavor: Flavor = Flavor.REDIS) -> Content:
    """Decode a DUMP payload without its footer, or raise `FormatError`."""
    reader = Reader(data)
    rdb_type = reader.take(1)[0]
    encoding = encoding_of(rdb_type, flavor)
    if encoding is None:
        raise FormatError(f"unsupported RDB value type {rdb_type}")
    found = [element for elements in encoding.decode(reader) for element in elements]
    if reader.offset != len(data) or not found or len(found) % ELEMENTS_PER_ITEM.get(encoding.kind, 1):
        raise FormatError("the payload is not exactly one value")
    return encoding.kind, found
