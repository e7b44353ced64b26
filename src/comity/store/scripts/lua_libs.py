"""Redis's Lua libraries `bit` and `struct`, and number conversions for cmsgpack.

Like Lua's C functions, these convert between strings and numbers, and ignore surplus arguments. For
`is_exact`, see `Lua`.
"""

from __future__ import annotations

import math
import re
import struct as packing
from collections.abc import Callable
from contextlib import suppress
from functools import partial, reduce
from typing import Any, NamedTuple

Library = dict[bytes, Callable[..., Any]]

WORD = 1 << 32
"""The modulus of the 32-bit integers on which the library `bit` works."""
_ROUNDING_BIAS = float(3 << 51)
"""Adding this to a double leaves the nearest integer in its lowest bits."""

_FORMAT = re.compile(rb"([<>=!bBhHlLiIfdsxcT ])(\d*)")
_SIZES = {b"b": 1, b"h": 2, b"i": 4, b"l": 8, b"t": 8, b"f": 4, b"d": 8, b"x": 1, b"s": 0}
MAX_INTEGER_BYTES = 32
NATIVE_ALIGNMENT = 8
MAX_PACKED_BYTES = 1 << 20
"""The size limit of one `struct.pack` result."""
MAX_FORMAT_BYTES = 4096
"""The length limit of a `struct` format string."""


def _number(value: Any) -> float:
    if isinstance(value, int | float):
        return value
    if isinstance(value, bytes):
        with suppress(ValueError):
            return int(value)
        with suppress(ValueError):
            return float.fromhex(value.decode()) if b"x" in value.lower() else float(value)
    raise ValueError("number expected")


def _text(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float):
        return b"%.14g" % value
    raise ValueError("string expected")


def _signed(number: int) -> int:
    number %= WORD
    return number - WORD if number >= WORD // 2 else number


def _rotated(number: int, places: int) -> int:
    return number << places % 32 | number >> 32 - places % 32


def bit_library(is_exact: Callable[[], bool]) -> Library:
    """Return the functions of `bit`."""

    def word(value: Any) -> int:
        number = _number(value)
        if (isinstance(number, int) and abs(number) < 1 << 51) or not is_exact():
            return int(number) % WORD
        return int.from_bytes(packing.pack("<d", number + _ROUNDING_BIAS)[:4], "little")

    def fixed(count: int, operation: Callable[..., int]) -> Callable[..., int]:
        return lambda *values: _signed(operation(*map(word, values[:count])))

    def variadic(operation: Callable[[int, int], int]) -> Callable[..., int]:
        return lambda *values: _signed(reduce(operation, map(word, values)))

    def hexadecimal(value: Any, digits: Any = 8, *_: Any) -> bytes:
        count = _signed(word(digits))
        return ((b"%08X" if count < 0 else b"%08x") % word(value))[8 - min(8, abs(count)) :]

    return {
        b"tobit": fixed(1, _signed),
        b"bnot": fixed(1, int.__invert__),
        b"band": variadic(int.__and__),
        b"bor": variadic(int.__or__),
        b"bxor": variadic(int.__xor__),
        b"lshift": fixed(2, lambda number, places: number << places % 32),
        b"rshift": fixed(2, lambda number, places: number >> places % 32),
        b"arshift": fixed(2, lambda number, places: _signed(number) >> places % 32),
        b"rol": fixed(2, _rotated),
        b"ror": fixed(2, lambda number, places: _rotated(number, -places)),
        b"bswap": fixed(1, lambda number: int.from_bytes(number.to_bytes(4, "little"), "big")),
        b"tohex": hexadecimal,
    }


class _Field(NamedTuple):
    """One item of a `struct` format."""

    code: bytes
    width: int
    """The size in bytes, or 0 if that depends on the data."""
    is_little: bool
    alignment: int

    def padding(self, offset: int) -> int:
        mask = self.alignment - 1
        return (self.alignment - (offset & mask)) & mask

    @property
    def float_format(self) -> str:
        return ("<" if self.is_little else ">") + self.code.decode()


def _parse_struct_format(text: bytes, aligns: bool) -> list[_Field]:
    if len(text) > MAX_FORMAT_BYTES:
        raise ValueError("format string too long")
    if _FORMAT.sub(b"", text):
        raise ValueError("invalid format")
    fields, is_little, max_alignment = [], True, 1
    for code, digits in _FORMAT.findall(text):
        size = int(digits) if 0 < len(digits) < 8 else None
        if code in b"<>":
            is_little = code == b"<"
        elif code == b"!" and aligns:
            max_alignment = size or NATIVE_ALIGNMENT
        elif code == b"c":
            fields.append(_Field(code, 1 if size is None else size, is_little, 1))
        elif code not in b"=! ":
            width = (size if code in b"iI" else None) or _SIZES[code.lower()]
            if width > MAX_INTEGER_BYTES:
                raise ValueError(f"integral size is larger than the limit of {MAX_INTEGER_BYTES}")
            fields.append(_Field(code, width, is_little, min(width or 1, max_alignment)))
    return fields


def _pack_float(layout: str, number: float) -> bytes:
    try:
        return packing.pack(layout, number)
    except OverflowError:
        return packing.pack(layout, math.copysign(math.inf, number))


def _pack(fields: list[_Field], *values: Any) -> bytes:
    made, given = bytearray(), iter(values)
    for field in fields:
        code, width, is_little, _ = field
        made += bytes(field.padding(len(made)))
        value = 0 if code == b"x" else next(given, None)
        if code in b"fd":
            made += _pack_float(field.float_format, _number(value))
        elif code == b"s":
            made += _text(value) + b"\0"
        elif code == b"c":
            made += _text(value)[: width or None]
        else:
            made += (int(_number(value)) % (1 << 8 * width)).to_bytes(width, "little" if is_little else "big")
        if len(made) > MAX_PACKED_BYTES:
            raise ValueError("result too large")
    return bytes(made)


def _unpack(fields: list[_Field], packed: Any, start: Any = None, *_: Any) -> tuple[Any, ...]:
    found: list[Any] = []
    data, at = _text(packed), 0 if start is None else int(_number(start)) - 1
    for field in fields:
        code, width = field.code, field.width
        at += field.padding(at)
        if not width:
            width = data.index(b"\0", at) - at + 1 if code == b"s" else int(_number(found.pop()))
        piece = data[at : at + width]
        if len(piece) != width or at < 0:
            raise ValueError("data string too short")
        at += width
        if code in b"fd":
            found += packing.unpack(field.float_format, piece)
        elif code in b"sc":
            found.append(piece[:-1] if code == b"s" else piece)
        elif code != b"x":
            whole = int.from_bytes(piece, "little" if field.is_little else "big", signed=code.islower())
            found.append(float(whole))
    return (*found, at + 1)


def _size(is_exact: Callable[[], bool], fields: list[_Field], *_: Any) -> int:
    size = 0
    for field in fields:
        if field.code != b"c" or is_exact():
            size += field.padding(size) + field.width + (field.code == b"s")
    return size


def struct_library(is_exact: Callable[[], bool]) -> Library:
    """Return the functions of `struct`."""

    def with_format(function: Callable[..., Any]) -> Callable[..., Any]:
        return lambda text, *values: function(_parse_struct_format(_text(text), is_exact()), *values)

    return {
        b"pack": with_format(_pack),
        b"unpack": with_format(_unpack),
        b"size": with_format(partial(_size, is_exact)),
    }


def pack_msgpack_float(is_exact: Callable[[], bool], number: float) -> bytes:
    """Encode a float in MessagePack, with single precision if that loses nothing."""
    single = _pack_float(">f", number)
    if packing.unpack(">f", single)[0] == number and is_exact():
        return b"\xca" + single
    return b"\xcb" + packing.pack(">d", number)


def pack_int64(number: float) -> bytes:
    """Encode a signed integer as 8 big-endian bytes."""
    return packing.pack(">q", int(number))
