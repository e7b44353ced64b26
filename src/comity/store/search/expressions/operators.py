"""Arithmetic and comparisons. A truth value is the number 1 or 0."""

import math
import operator
from collections.abc import Callable, Mapping
from types import MappingProxyType

from comity.store.errors import CommandError
from comity.store.search.expressions.values import Items, Value, as_integer, as_number, as_text, plain
from comity.store.search.options import shown

Operator = Callable[[Value, Value], float]


def _order(one: Value, other: Value) -> int | None:
    """Return the sign of `one - other`, or None for a number and a value that spells none."""
    left, right = plain(one), plain(other)
    if left is None or right is None:
        return (right is None) - (left is None)
    if isinstance(left, Items) and isinstance(right, Items):
        if left.values and right.values:
            return _order(left.values[0], right.values[0])
        return bool(left.values) - bool(right.values)
    if isinstance(left, float) or isinstance(right, float):
        first, second = as_number(left), as_number(right)
        return None if first is None or second is None else (first > second) - (first < second)
    left, right = as_text(left), as_text(right)
    return (left > right) - (left < right)


def _comparison(holds: Callable[[int, int], bool]) -> Operator:
    def compare(left: Value, right: Value) -> float:
        if (order := _order(left, right)) is None:
            text = as_text(plain(left if as_number(left) is None else right))
            raise CommandError(b"Error converting string '%b' to number" % shown(text))
        return float(holds(order, 0))

    return compare


def _arithmetic(compute: Callable[[float, float], float]) -> Operator:
    def apply(left: Value, right: Value) -> float:
        first, second = as_number(left), as_number(right)
        if first is None or second is None:
            raise CommandError(b"Could not convert value to a number")
        return compute(first, second)

    return apply


def _remainder(dividend: float, divisor: float) -> float:
    return math.fmod(as_integer(dividend), whole) + 0.0 if (whole := as_integer(divisor)) else math.nan


def _power(base: float, exponent: float) -> float:
    try:
        return math.pow(base, exponent)
    except OverflowError, ValueError:
        if base < 0 and not exponent.is_integer():
            return math.nan
        return math.copysign(math.inf, base) if exponent % 2 == 1 else math.inf


OPERATORS: Mapping[bytes, Operator] = MappingProxyType(
    {
        b"==": lambda left, right: float(_order(left, right) == 0),
        b"!=": lambda left, right: float(_order(left, right) != 0),
        b"<": _comparison(operator.lt),
        b"<=": _comparison(operator.le),
        b">": _comparison(operator.gt),
        b">=": _comparison(operator.ge),
        b"+": _arithmetic(operator.add),
        b"-": _arithmetic(operator.sub),
        b"*": _arithmetic(operator.mul),
        b"/": _arithmetic(lambda left, right: left / right if right else math.nan),
        b"%": _arithmetic(_remainder),
        b"^": _arithmetic(_power),
    }
)
