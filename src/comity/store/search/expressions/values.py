"""The values in the rows of an aggregation, and Redis's conversions between them."""

import math
import re
from collections.abc import Callable, Sequence
from operator import length_hint
from types import NoneType
from typing import Any

import msgspec

from comity.store.search.options import over_limit

VALUE_BYTES = 64
"""About the memory that a value takes besides its text."""
MAX_EVALUATED_BYTES = 16 << 20
"""The values that one expression reads and makes for one row, which it does without a pause."""
MAX_NUMBER_BYTES = 512
MAX_FINITE_DIGITS = 308
INTEGER_BOUND = 2.0**63

_is_decimal = re.compile(
    rb"\s*+[+-]?(?:(inf|infinity|nan)|(?:\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?)", re.IGNORECASE
)


class Matches(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """What a JSON path selects from dialect 3 on. It counts as the first value, and is shown as all."""

    first: float | bytes | None
    text: bytes


class Items(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A list, with the `size_of` its values."""

    values: tuple[Value, ...]
    size_bytes: int


Plain = float | bytes | Items | None
Value = Plain | Matches
Row = dict[int, Value]
"""The values by their slots, which stand for the names of properties. A missing value is not a null."""
Evaluate = Callable[[Row], Value]


class Meter:
    """Counts the work of one evaluation in bytes."""

    def __init__(self) -> None:
        self.used_bytes = 0
        self.time_formats: set[bytes] = set()

    def add(self, size: int) -> None:
        """Count some work, and raise `CommandError` at the limit."""
        self.used_bytes += size
        if self.used_bytes > MAX_EVALUATED_BYTES:
            raise over_limit(b"the work of an expression for one row in bytes", MAX_EVALUATED_BYTES)


def size_of(value: Value) -> int:
    """Estimate the memory of a value in bytes."""
    if isinstance(value, bytes):
        return VALUE_BYTES + len(value)
    if isinstance(value, Matches):
        return 2 * size_of(value.text)
    return VALUE_BYTES + value.size_bytes if isinstance(value, Items) else VALUE_BYTES


def largest_size(values: Sequence[Any]) -> int:
    """Return the highest `size_of` some values."""
    kinds = set(map(type, values)) - {float, NoneType}
    if kinds == {bytes}:
        return VALUE_BYTES + max(map(length_hint, values))  # It is 0 for a number or a null.
    return max(map(size_of, values)) if kinds else VALUE_BYTES


def items_of(values: Sequence[Value]) -> Items:
    """Return a list of values."""
    return Items(tuple(values), sum(map(size_of, values)))


def plain(value: Value) -> Plain:
    """Return the value to compute with."""
    return value.first if isinstance(value, Matches) else value


def identity_of(value: Value) -> Plain:
    """Return the key of a value in a dictionary, where NaN equals only the same object."""
    return math.nan if isinstance(value, float) and math.isnan(value) else plain(value)


def as_number(value: Value) -> float | None:
    """Return the number that a value is or spells, if any. The empty string is 0."""
    if isinstance(value, float):
        return value
    if isinstance(value, Matches):
        return as_number(value.first)
    if not isinstance(value, bytes) or len(value) > MAX_NUMBER_BYTES:
        return None
    if len(value) <= MAX_FINITE_DIGITS and value.replace(b".", b"", 1).isdigit():
        return float(value)
    if (found := _is_decimal.fullmatch(value)) is None:
        return None if value else 0.0
    number = float(value)
    return None if math.isinf(number) and not found[1] else number


def as_integer(number: float) -> int:
    """Truncate a number to 64 bits. As on x86, one that does not fit becomes the lowest."""
    return int(number if abs(number) < INTEGER_BOUND else -INTEGER_BOUND)


def printed(number: float) -> bytes:
    """Return a number with the digits that Redis prints."""
    return b"%d" % number if number.is_integer() and abs(number) < INTEGER_BOUND else b"%.12g" % number


def as_text(value: Plain) -> bytes:
    """Return a value as a string, which is empty for a null or a list."""
    if isinstance(value, float):
        return printed(value)
    return value if isinstance(value, bytes) else b""


def is_true(value: Value) -> bool:
    """Return whether a value is neither null, zero nor empty."""
    return bool(value.values if isinstance(value, Items) else plain(value))
