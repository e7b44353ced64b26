"""RedisJSON's encodings of a document, which are fields of a module's value in an RDB file.

Encoding 0 is a tree of fields. Encodings 2 and 3 are JSON text. Encoding 4, of Redis 8.8, is CBOR (RFC 8949)
with typed arrays (RFC 8746). comity reads them all, and writes 3, which RedisJSON 2 and later can load.
"""

import math
import struct
from typing import Any

from comity.formats.errors import FormatError
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import WITH_ABORTING_LIMITS
from comity.store.rdb.reading import Reader
from comity.store.rdb.skipping import DOUBLE, SIGNED, STRING, UNSIGNED
from comity.store.rdb.writing import length
from comity.store.types.json import documents
from comity.store.types.json.access import Work, check_growth

MODULE_ID = 0x45E25238DF912C00
"""The type name `ReJSON-RL` in six bits per letter. The last ten bits are for the number of the encoding."""
VISITS_PER_VALUE = 2
"""Decoding one value of a tree or of CBOR counts as visiting this many elements."""

_BFLOAT16 = 0x10000
"""RedisJSON's own tag, for an array of the upper halves of 32-bit floats."""
_ELEMENT_BY_TAG = {64: "B", 69: "H", 70: "I", 71: "Q", 72: "b", 77: "h", 78: "i", 79: "q"}
_ELEMENT_BY_TAG |= {84: "e", 85: "f", 86: "d", _BFLOAT16: "f"}
"""The `struct` code for the little-endian elements of each typed array."""
_CBOR_CONSTANTS = {0xF4: False, 0xF5: True, 0xF6: None}
_CBOR_FLOATS = {0xF9: struct.Struct(">e"), 0xFA: struct.Struct(">f"), 0xFB: struct.Struct(">d")}


def text_header(size_bytes: int) -> bytes:
    """Return what lies between the RDB type and a document's text."""
    return length(MODULE_ID + 3) + length(STRING) + length(size_bytes)


def read_document(reader: Reader, work: Work | None = None, *, exactly: bool = False) -> Any:
    """Read a module's value up to its end mark, which is left unread. A command passes its `work`.

    Raise `FormatError` if it is damaged. Raise `CommandError` if comity cannot hold the document; the reader
    then stands at the tag of a field. With `exactly`, that includes one whose integers would be rounded.
    """
    encoding = reader.number() - MODULE_ID
    if encoding == 0:
        return _Fields(reader, work).value(0)
    if encoding not in (2, 3, 4):
        raise CommandError(b"ERR the JSON document has the unknown encoding %d" % encoding)
    data = reader.field(STRING).string()
    if work:
        work.ctx.charge_bytes(len(data))
        work.decode(len(data))
    if encoding == 2 and reader.field(UNSIGNED).number():  # It names a search index and a path.
        reader.field(STRING).string()
        reader.field(STRING).string()
    if encoding != 4:
        if exactly and documents.loses_digits(data):
            raise CommandError(b"ERR " + documents.LOST_DIGITS.encode())
        return documents.parse(data)
    cbor = Reader(data)
    document = _Cbor(cbor, work).value(0)
    cbor.expect_end()
    return document


def _finite(number: float) -> float | None:
    """RedisJSON, too, loads infinities and NaN as null."""
    return number if math.isfinite(number) else None


class _Decoder:
    """Keeps a document within its limits while it is decoded. A short payload can expand to a large one."""

    def __init__(self, reader: Reader, work: Work | None) -> None:
        self.reader = reader
        self._work = work
        self._values = 1
        self._text_bytes = 0

    def text(self, data: bytes) -> str:
        """Count and decode a string or a member's name."""
        self._text_bytes += len(data)
        check_growth(self._text_bytes)
        try:
            return data.decode()
        except UnicodeDecodeError:
            raise CommandError(b"ERR the JSON document has a string that is not UTF-8") from None

    def children(self, count: int, depth: int) -> range:
        """Count the children of an array or object that has `depth` others around it."""
        self._values += count
        if self._values > documents.MAX_VALUES:
            raise LimitError(documents.TOO_MANY_VALUES, WITH_ABORTING_LIMITS)
        if depth >= documents.MAX_DEPTH:
            raise CommandError(documents.TOO_DEEP)
        if self._work:
            self._work.visit(VISITS_PER_VALUE * count)
        return range(count)


class _Fields(_Decoder):
    """Encoding 0. Each value starts with a field that has one bit for its type."""

    def value(self, depth: int) -> Any:
        field = self.reader.field
        match field(UNSIGNED).number():
            case 0x01:
                return None
            case 0x02:
                return self.text(field(STRING).string())
            case 0x04:
                return _finite(struct.unpack("<d", field(DOUBLE).take(8))[0])
            case 0x08:
                if self.reader.number() not in (SIGNED, UNSIGNED):  # Redis uses the second for both.
                    raise FormatError("the JSON document has a field of the wrong type")
                number = self.reader.number()
                return number - (number >> 63 << 64)
            case 0x10:
                return field(STRING).string() == b"1"
            case 0x20:
                members = self.children(field(UNSIGNED).number(), depth)
                return {self._name(): self.value(depth + 1) for _ in members}
            case 0x40:
                return [self.value(depth + 1) for _ in self.children(field(UNSIGNED).number(), depth)]
        raise FormatError("the JSON document has a value of an unknown type")

    def _name(self) -> str:
        if self.reader.field(UNSIGNED).number() != 0x80:
            raise FormatError("the JSON document has a member without a name")
        return self.text(self.reader.field(STRING).string())


class _Cbor(_Decoder):
    """Encoding 4. RedisJSON writes no item of indefinite length."""

    def value(self, depth: int) -> Any:
        first = self.reader.take(1)[0]
        if first in _CBOR_CONSTANTS:
            return _CBOR_CONSTANTS[first]
        if layout := _CBOR_FLOATS.get(first):
            return _finite(layout.unpack(self.reader.take(layout.size))[0])
        number = self._argument(first)
        match first >> 5:
            case 0:
                return number
            case 1:
                return ~number if number < 1 << 63 else float(~number)
            case 3:
                return self.text(self.reader.take(number))
            case 4:
                return [self.value(depth + 1) for _ in self.children(number, depth)]
            case 5:
                return {
                    self.text(self._string(3)): self.value(depth + 1) for _ in self.children(number, depth)
                }
            case 6 if number in _ELEMENT_BY_TAG:
                return self._typed_array(number, depth)
        raise CommandError(b"ERR the JSON document has an unknown CBOR item")

    def _argument(self, first: int) -> int:
        """Read the number, length or tag that belongs to an item's first byte."""
        low = first & 31
        if low > 27:
            raise CommandError(b"ERR the JSON document has an unknown CBOR item")
        return low if low < 24 else int.from_bytes(self.reader.take(1 << (low - 24)))

    def _string(self, major_type: int) -> bytes:
        first = self.reader.take(1)[0]
        if first >> 5 != major_type:
            raise FormatError("the JSON document has a CBOR item of the wrong type")
        return self.reader.take(self._argument(first))

    def _typed_array(self, tag: int, depth: int) -> list[Any]:
        """Return the elements. A short float becomes the double with exactly its value."""
        code, data = _ELEMENT_BY_TAG[tag], self._string(2)
        count, rest = divmod(len(data), 2 if tag == _BFLOAT16 else struct.calcsize("<" + code))
        if rest:
            raise FormatError("the JSON document has a typed array of the wrong size")
        self.children(count, depth)
        if tag == _BFLOAT16:
            widened = bytearray(4 * count)
            widened[2::4], widened[3::4] = data[::2], data[1::2]
            data = bytes(widened)
        return list(map(_finite, struct.unpack(f"<{count}{code}", data)))
