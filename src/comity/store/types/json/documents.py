"""JSON documents as Python values: parsing, rendering, comparing, and the limits on their size.

Texts and error messages are replicated state, so they must not depend on a library's version. msgspec only
handles the cases that JSON leaves no choice about. Very long numbers go through `int` and `float`, errors are
described by `text_errors`, and `rendering` defines the output.
"""

import json
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from comity.store.errors import CommandError, LimitError
from comity.store.types.json import rendering, text_errors
from comity.store.types.json.text_errors import MAX_DEPTH, depths_in, structure_of
from comity.units import MIB

__all__ = [
    "LOST_DIGITS",
    "MAX_BYTES",
    "MAX_DEPTH",
    "MAX_VALUES",
    "are_equal",
    "check_size",
    "count_values",
    "depth_of",
    "loses_digits",
    "parse",
    "render",
]

MAX_BYTES = 16 * MIB
"""The length of a JSON argument, and of a document as compact text."""
MAX_VALUES = 2_000_000
"""The values in a document, arrays and objects included. They decide the time and memory of parsing it."""
TOO_LARGE = b"ERR a JSON document can have at most %d bytes" % MAX_BYTES
TOO_MANY_VALUES = b"ERR a JSON document can have at most %d values" % MAX_VALUES
TOO_DEEP = b"ERR recursion limit exceeded: a JSON document can have at most %d levels" % MAX_DEPTH
LOST_DIGITS = "the JSON document has an integer of more than 64 bits, whose digits comity cannot keep"
CHARACTERS_PER_VISIT = 512
"""Comparing this many characters takes about as long as visiting a value."""
SKIMMED_BYTES = 64 << 10
"""The syntax of a longer text is checked before any value is built, which is several times faster."""

_decode = msgspec.json.Decoder().decode
_skim = msgspec.json.Decoder(msgspec.Raw).decode
_SHAPES = bytes.maketrans(b"123456789{,: \t\r\n", b"000000000[[[[[[[")
"""Makes all digits alike, and everything that may precede a number, except a minus."""
_DIGITS = b"0" * 19
_ALL_BUT_OPENERS = bytes(range(256)).translate(None, b"[{")


def parse(text: bytes) -> Any:
    """Return the value of a JSON text. Integers that need more than 64 bits become doubles.

    Raise `CommandError` with a line and a column if the text is malformed or too deep, and `LimitError` if it
    is too large.
    """
    if len(text) > MAX_VALUES:
        check_size(text)
    try:
        return _value_of(text)
    except ValueError:
        raise CommandError(text_errors.first_error(text, _value_of)) from None


def _value_of(text: bytes) -> Any:
    """Like `parse`, but raise a `ValueError` whose message is of no use."""
    may_be_too_deep = len(text.translate(None, _ALL_BUT_OPENERS)) > MAX_DEPTH
    if may_be_too_deep and max(depths_in(structure_of(text))) > MAX_DEPTH:
        raise ValueError("too deep")
    try:
        if len(text) > SKIMMED_BYTES:
            _skim(text if text.isascii() else text.decode())
        shape = text.translate(_SHAPES)
        if _DIGITS in shape and _may_have_long_number(b"[" + shape):
            value = json.loads(text.decode(), parse_int=_integer, parse_float=_double, parse_constant=_double)
            render(value)  # Raises for half a surrogate pair, which `json` accepts.
            return value
        return _decode(text)
    except msgspec.DecodeError as error:
        raise ValueError("malformed") from error


def _may_have_long_number(shape: bytes) -> bool:
    """Whether a text may have an integer beyond 64 bits, or more digits than a library may care to read."""
    return b"[0" + _DIGITS in shape or b"[-" + _DIGITS in shape or b"." + _DIGITS * 10 in shape


def loses_digits(text: bytes) -> bool:
    """Return whether `parse` would turn an integer of a text into a double."""
    if not _may_have_long_number(b"[" + text.translate(_SHAPES)):
        return False
    kinds: set[type] = set()
    with suppress(ValueError, RecursionError):  # `parse` rejects such a text.
        json.loads(text.decode(), parse_int=lambda digits: kinds.add(type(_integer(digits))))
    return float in kinds


def _integer(digits: str) -> int | float:
    if len(digits) <= 20 and -(1 << 63) <= (number := int(digits)) < 1 << 64:
        return number
    return _double(digits)


def _double(digits: str) -> float:
    number = float(digits)
    if not math.isfinite(number):
        raise ValueError("out of range")
    return number


def check_size(text: bytes) -> None:
    """Raise `LimitError` if a JSON text has too many bytes or values, without parsing it."""
    if len(text) > MAX_BYTES:
        raise LimitError(TOO_LARGE)
    may_have_too_many = len(text) > MAX_VALUES and sum(map(text.count, b",[{")) >= MAX_VALUES
    if may_have_too_many and count_values(text) > MAX_VALUES:
        raise LimitError(TOO_MANY_VALUES)


def count_values(text: bytes) -> int:
    """Return the number of values in a JSON text, without parsing it."""
    # Every value but the root follows a comma, or is the first in an array or object.
    structure = structure_of(text.translate(None, b" \t\r\n").replace(b"[]", b"").replace(b"{}", b""))
    return 1 + len(structure.translate(None, b"]}"))


def render(document: Any, indent: bytes = b"", newline: bytes = b"", space: bytes = b"") -> bytes:
    """Return the text of a value whose numbers are finite. The options are those of JSON.GET.

    Raise `LimitError` if they make the text longer than `rendering.MAX_RESULT_BYTES`.
    """
    if indent or newline or space:
        return rendering.formatted(document, indent, newline, space, rendering.compact)
    return rendering.compact(document)


def depth_of(document: Any) -> int:
    """Return how deep arrays and objects are nested: 0 for a scalar, and 1 for an array of scalars."""
    depth, level = 0, [document]
    while containers := [value for value in level if value.__class__ is dict or value.__class__ is list]:
        depth += 1
        level = []
        for container in containers:
            level += container.values() if container.__class__ is dict else container
    return depth


def are_equal(
    one: Any, other: Any, charge: Callable[[int], None] | None = None, *, mixes_numbers: bool = False
) -> bool:
    """Whether two values are equal, whatever the order of members. `true` never equals 1, and 1 equals 1.0
    only with `mixes_numbers`. `charge` receives the work beyond one comparison of short scalars.
    """
    pairs = [(one, other)]
    while pairs:
        one, other = pairs.pop()
        kind = one.__class__
        if kind is not other.__class__:
            if not (mixes_numbers and {kind, other.__class__} == {int, float} and one == other):
                return False
        elif kind is list or kind is dict:
            if len(one) != len(other):
                return False
            if charge:
                charge(len(one) + (sum(map(len, one)) // CHARACTERS_PER_VISIT if kind is dict else 0))
            if kind is list:
                pairs += zip(one, other, strict=True)
            elif one.keys() == other.keys():
                pairs += [(value, other[name]) for name, value in one.items()]
            else:
                return False
        else:
            if charge and kind is str and len(one) == len(other) >= CHARACTERS_PER_VISIT:
                charge(len(one) // CHARACTERS_PER_VISIT)
            if one != other:
                return False
    return True
