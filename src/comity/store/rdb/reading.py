"""Reads the lengths, strings and containers of RDB data, from which each type decodes its values."""

from collections.abc import Callable, Iterable, Iterator

from comity.formats.errors import FormatError
from comity.store.limits import MAX_STRING_BYTES
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import listpack

LZF_STRING = b"\xc3"
"""The first byte of a compressed string."""


class StringTooLongError(FormatError):
    """A compressed string would expand beyond the reader's limit."""


class Reader:
    """A sequential reader of RDB data. Its methods raise `FormatError` for malformed input."""

    max_string_bytes = MAX_STRING_BYTES
    """The size to which a compressed string may expand."""

    check_count: Callable[[int], object] | None = None
    """Called with the number of items that a value declares, before they are read."""

    long_backlens = False
    """Whether to assume the long form of back-lengths in listpacks, as RESTORE did before format 10."""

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

    def expect_end(self) -> None:
        """Check that all data has been read."""
        if self.offset != len(self.data):
            raise FormatError("the payload is not exactly one value")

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
        data, at = self.data, self.offset + 1
        if at < len(data) and (size := data[at - 1]) < 0x80:  # A short, plain string needs no further calls.
            if size >= 0x40:
                size, at = (size & 63) << 8 | data[at], at + 1
            if (end := at + size) <= len(data):
                self.offset = end
                return data[at:end]
        size, special = self.length()
        if not special:
            return self.take(size)
        if size < 3:
            return b"%d" % int.from_bytes(self.take(1 << size), "little", signed=True)
        if size > 3:
            raise FormatError(f"invalid string encoding {size}")
        compressed, whole = self.length()[0], self.length()[0]
        return lzf_decompress(self.take(compressed), whole, self.max_string_bytes)

    def listpack(self) -> Iterator[bytes]:
        """Read a string that holds a listpack, and return its elements."""
        return listpack(self.string(), long_backlens=self.long_backlens)

    def string_head(self, size: int) -> bytes:
        """Read a string and return its first `size` bytes. The rest of it is not decompressed."""
        if self.data[self.offset : self.offset + 1] != LZF_STRING:
            return self.string()[:size]
        self.take(1)
        compressed, whole = self.number(), self.number()
        data = self.take(compressed)
        return bytes(_lzf_expand(data, min(len(data), 2 * size), whole)[:size])

    def number(self) -> int:
        """Read a length-encoded integer."""
        return self.length()[0]

    def field(self, tag: int) -> Reader:
        """Read the tag of a module's next field, and return this reader for the field's content."""
        if self.number() != tag:
            raise FormatError("a module's value has a field of the wrong type")
        return self

    def item_count(self) -> int:
        """Read the number of items that follow."""
        count = self.number()
        if self.check_count is not None and count <= len(self.data):  # A higher one is malformed.
            self.check_count(count)
        return count

    def check_count_ahead(self, count: Callable[[Reader], int]) -> None:
        """Call `check_count` with a number of items that `count` finds by skimming the unread data."""
        if self.check_count is not None:
            ahead = Reader(self.data)
            ahead.offset = self.offset
            self.check_count(count(ahead))

    def time(self) -> int:
        """Read a time in Unix milliseconds."""
        return int.from_bytes(self.take(8), "little", signed=True)


def lzf_decompress(data: bytes, size: int, max_bytes: int = MAX_STRING_BYTES) -> bytes:
    """Decompress LZF data that must expand to exactly `size` bytes."""
    if size > max_bytes:
        raise StringTooLongError("a string is too long")
    found = _lzf_expand(data, len(data), size)
    if len(found) != size:
        raise FormatError(f"expected {size} bytes, found {len(found)}")
    return bytes(found)


def _lzf_expand(data: bytes, stop: int, size: int) -> bytearray:
    """Expand the tokens that begin before the offset `stop`. Each yields at least half of its own bytes."""
    found = bytearray()
    at = 0
    try:
        while at < stop:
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
    return found


Decoder = Callable[[Reader], Iterator[Iterable[bytes]]]
"""Reads a value, and yields its elements: one item or one packed container at a time."""


def counted(read_item: Callable[[Reader], Iterable[bytes]]) -> Decoder:
    """Return the decoder of a count that is followed by that many items."""
    return lambda reader: (read_item(reader) for _ in range(reader.item_count()))


def packed(unpack: Callable[[bytes], Iterable[bytes]]) -> Decoder:
    """Return the decoder of a single string that holds all elements."""
    return lambda reader: iter([unpack(reader.string())])


def one_listpack(reader: Reader) -> Iterator[Iterable[bytes]]:
    """The decoder of a single listpack that holds all elements."""
    return iter([reader.listpack()])


STREAM_REVISIONS = {
    Flavor.REDIS: {15: 1, 19: 2, 21: 3, 26: 4, 27: 5},
    Flavor.VALKEY: {15: 1, 19: 2, 21: 3},
}
"""The revision of each RDB type of streams. Revision 2 added counters, 3 the consumers' active times,
4 idempotent producers, and 5 the pending entries that XNACK has released.
"""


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
