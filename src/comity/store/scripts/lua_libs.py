"""Redis's Lua libraries `bit` and `struct`, and number conversions for cmsgpack."""

from __future__ import annotations

import re
import struct as packing
from collections.abc import Callable
from functools import reduce
from typing import Any

WORD = 1 << 32
"""The modulus of the 32-bit integers on which the library `bit` works."""

_FORMAT = re.compile(rb"([<>=!bBhHlLiIfdsxcT ])(\d*)")
_SIZES = {b"b": 1, b"h": 2, b"i": 4, b"l": 8, b"t": 8}
MAX_PACKED_BYTES = 1 << 20
"""The size limit of one `struct.pack` result."""
MAX_FORMAT_BYTES = 4096
"""The length limit of a `struct` format string."""


def _signed(number: int) -> int:
    number %= WORD
    return number - WORD if number >= WORD // 2 else number


def _hexadecimal(number: Any, digits: Any = 8) -> bytes:
    count = min(8, abs(int(digits)))
    text = b"%08x" % (int(number) % WORD)
    return (text.upper() if digits < 0 else text)[8 - count :]


def _variadic_bit_operation(operation: Callable[[int, int], int]) -> Callable[..., int]:
    return lambda *numbers: _signed(reduce(operation, [int(number) % WORD for number in numbers]))


def _rotated(number: Any, places: Any) -> int:
    number, places = int(number) % WORD, int(places) % 32
    return _signed(number << places | number >> 32 - places)


BIT: dict[bytes, Callable[..., Any]] = {
    b"tobit": lambda number: _signed(int(number)),
    b"bnot": lambda number: _signed(~int(number)),
    b"band": _variadic_bit_operation(int.__and__),
    b"bor": _variadic_bit_operation(int.__or__),
    b"bxor": _variadic_bit_operation(int.__xor__),
    b"lshift": lambda number, places: _signed(int(number) << int(places) % 32),
    b"rshift": lambda number, places: _signed(int(number) % WORD >> int(places) % 32),
    b"arshift": lambda number, places: _signed(int(number)) >> int(places) % 32,
    b"rol": _rotated,
    b"ror": lambda number, places: _rotated(number, -int(places)),
    b"bswap": lambda number: _signed(int.from_bytes((int(number) % WORD).to_bytes(4, "little"), "big")),
    b"tohex": _hexadecimal,
}


def _parse_struct_format(text: bytes) -> list[tuple[bytes, int | None, bool]]:
    """Parse a struct format into (type code, size, is little-endian) items."""
    if len(text) > MAX_FORMAT_BYTES:
        raise ValueError("format string too long")
    found: list[tuple[bytes, int | None, bool]] = []
    little = True
    for match in _FORMAT.finditer(text):
        what, size = match[1], int(match[2]) if match[2] and len(match[2]) < 8 else None
        if what in b"<>":
            little = what == b"<"
        elif what not in b"=! ":
            found.append((what, size, little))
    if b"".join(match[0] for match in _FORMAT.finditer(text)) != text:
        raise ValueError("invalid format")
    return found


def _text(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float):
        return b"%.14g" % value
    raise ValueError("string expected")


def _pack(text: bytes, *values: Any) -> bytes:
    made: list[bytes] = []
    given = iter(values)
    room = MAX_PACKED_BYTES
    for what, size, little in _parse_struct_format(text):
        if what == b"x":
            made.append(b"\0")
        elif what in b"fd":
            made.append(packing.pack(("<" if little else ">") + what.decode(), next(given)))
        elif what == b"s":
            made.append(_text(next(given)) + b"\0")
        elif what == b"c":
            data = _text(next(given))
            made.append(data[: len(data) if size == 0 else size or 1])
        else:
            width = (size if what in b"iI" else None) or _SIZES[what.lower()]
            if width > 32:
                raise ValueError("integral size is larger than the limit of 32")
            made.append((int(next(given)) % (1 << 8 * width)).to_bytes(width, "little" if little else "big"))
        room -= len(made[-1])
        if room < 0:
            raise ValueError("result too large")
    return b"".join(made)


def _unpack(text: bytes, data: bytes, start: Any = 1) -> tuple[Any, ...]:
    found: list[Any] = []
    at = int(start) - 1
    for what, size, little in _parse_struct_format(text):
        width = {b"x": 1, b"f": 4, b"d": 8}.get(what) or _SIZES.get(what.lower(), 0)
        if what in b"iI" and size:
            width = size
        if what == b"s":
            width = data.index(b"\0", at) - at + 1
        elif what == b"c":
            width = int(found.pop()) if size == 0 else size or 1
        piece = data[at : at + width]
        if len(piece) < width or at < 0:
            raise ValueError("data string too short")
        at += width
        if what in b"fd":
            found += packing.unpack(("<" if little else ">") + what.decode(), piece)
        elif what in b"sc":
            found.append(piece[:-1] if what == b"s" else piece)
        elif what != b"x":
            found.append(int.from_bytes(piece, "little" if little else "big", signed=what.islower()))
    return (*found, at + 1)


def _size(text: bytes) -> int:
    return len(
        _pack(
            text,
            *[0 if what not in b"sc" else b"" for what, _, _ in _parse_struct_format(text) if what != b"x"],
        )
    )


STRUCT: dict[bytes, Callable[..., Any]] = {b"pack": _pack, b"unpack": _unpack, b"size": _size}


def pack_double(number: float) -> bytes:
    """Encode a float as 8 big-endian bytes."""
    return packing.pack(">d", number)


def pack_int64(number: float) -> bytes:
    """Encode a signed integer as 8 big-endian bytes."""
    return packing.pack(">q", int(number))
