"""The functions of REDUCE. Quantiles and distinct counts are exact, where Redis estimates them."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from sortedcontainers import SortedList

from comity.store.errors import CommandError
from comity.store.search.aggregation.order import order_of
from comity.store.search.expressions.values import (
    VALUE_BYTES,
    Items,
    Plain,
    Row,
    Value,
    as_number,
    identity_of,
    items_of,
    size_of,
)
from comity.store.search.options import Options, shown

MAX_SAMPLE = 1000
NO_SLOT = -1


class Accumulator(Protocol):
    """The state of one reducer in one group."""

    def add(self, value: Value, row: Row, /) -> int:
        """Take a value of a row, and return by how many bytes the state has grown."""

    def result(self) -> Value:
        """Return the value of the group."""


class Reducer(NamedTuple):
    """A parsed REDUCE."""

    start: Callable[[], Accumulator]
    slot: int
    size_bytes: int = 96
    """The memory of a new accumulator."""
    takes_missing: bool = False
    """Whether a missing value is added as a null."""
    opens_lists: bool = False
    """Whether the values of a list are added one by one."""
    by: int = NO_SLOT
    """Another slot that it reads."""


@dataclass(slots=True)
class _Count:
    count: float = 0.0

    def add(self, _value: Value, _row: Row) -> int:
        self.count += 1
        return 0

    def result(self) -> Value:
        return self.count


@dataclass(slots=True)
class _Sum:
    """As in RediSearch 2.10, a row without a number counts as 0 in an average."""

    is_average: bool
    total: float = 0.0
    count: int = 0

    def add(self, value: Value, _row: Row) -> int:
        self.total += as_number(value) or 0.0
        self.count += 1
        return 0

    def result(self) -> Value:
        return self.total / self.count if self.is_average else self.total


@dataclass(slots=True)
class _Extreme:
    choose: Callable[[float, float], float]
    best: float

    def add(self, value: Value, _row: Row) -> int:
        if (number := as_number(value)) is not None:
            self.best = self.choose(number, self.best)
        return 0

    def result(self) -> Value:
        return 0.0 if math.isinf(self.best) else self.best


@dataclass(slots=True)
class _Deviation:
    """The standard deviation of a sample, by Welford's method."""

    count: int = 0
    mean: float = 0.0
    squares: float = 0.0

    def add(self, value: Value, _row: Row) -> int:
        if (number := as_number(value)) is not None:
            self.count += 1
            step = number - self.mean
            self.mean += step / self.count
            self.squares += step * (number - self.mean)
        return 0

    def result(self) -> Value:
        return math.sqrt(abs(self.squares) / (self.count - 1)) if self.count > 1 else 0.0


@dataclass(slots=True)
class _Quantile:
    fraction: float
    numbers: SortedList = field(default_factory=SortedList)

    def add(self, value: Value, _row: Row) -> int:
        if (number := as_number(value)) is None or math.isnan(number):
            return 0
        self.numbers.add(number)
        return VALUE_BYTES

    def result(self) -> Value:
        rank = max(1, math.ceil(self.fraction * len(self.numbers)))
        return float(self.numbers[rank - 1]) if self.numbers else 0.0


@dataclass(slots=True)
class _Distinct:
    is_list: bool
    values: dict[Plain, Value] = field(default_factory=dict)
    size_bytes: int = 0

    def add(self, value: Value, _row: Row) -> int:
        if (identity := identity_of(value)) in self.values:
            return 0
        self.values[identity] = value
        self.size_bytes += (size := size_of(value))
        return size + VALUE_BYTES // 2

    def result(self) -> Value:
        if self.is_list:
            return Items(tuple(self.values.values()), self.size_bytes)
        return float(len(self.values) - (None in self.values))


@dataclass(slots=True)
class _First:
    by: int = NO_SLOT
    is_descending: bool = False
    order: bytes = b""
    value: Value = None
    number: float = math.nan
    """The value that gave the `order`, if it is a number. Most rows lose to it at once."""

    def add(self, value: Value, row: Row) -> int:
        if not isinstance(number := row.get(self.by), float):
            number = math.nan
        elif number <= self.number if self.is_descending else number >= self.number:
            return 0
        order = order_of(row, self.by, self.is_descending)
        if self.order and order >= self.order:
            return 0
        growth = len(order) + size_of(value) - len(self.order) - size_of(self.value)
        self.order, self.value, self.number = order, value, number
        return growth

    def result(self) -> Value:
        return self.value


@dataclass(slots=True)
class _Sample:
    """A reservoir sample."""

    size: int
    draws: Iterator[int]
    seen: int = 0
    values: list[Value] = field(default_factory=list)

    def add(self, value: Value, _row: Row) -> int:
        self.seen += 1
        if self.seen <= self.size:
            self.values.append(value)
            return size_of(value)
        if (at := next(self.draws) % self.seen) >= self.size:
            return 0
        replaced, self.values[at] = self.values[at], value
        return size_of(value) - size_of(replaced)

    def result(self) -> Value:
        return items_of(self.values)


def parse_reducer(name: bytes, words: Options, read_slot: Callable[[], int], draws: Iterator[int]) -> Reducer:
    """Read the arguments of a reducer. `read_slot` reads a property, and `draws` are random numbers."""
    match name := name.upper():
        case b"COUNT":
            return Reducer(_Count, NO_SLOT, takes_missing=True)
        case b"SUM" | b"AVG":
            return Reducer(partial(_Sum, name == b"AVG"), read_slot(), takes_missing=True)
        case b"MIN":
            return Reducer(partial(_Extreme, min, math.inf), read_slot())
        case b"MAX":
            return Reducer(partial(_Extreme, max, -math.inf), read_slot())
        case b"STDDEV":
            return Reducer(_Deviation, read_slot(), opens_lists=True)
        case b"COUNT_DISTINCT" | b"COUNT_DISTINCTISH" | b"TOLIST":
            is_list = name == b"TOLIST"
            return Reducer(partial(_Distinct, is_list), read_slot(), size_bytes=288, opens_lists=is_list)
        case b"QUANTILE":
            return _quantile(read_slot(), words)
        case b"FIRST_VALUE":
            slot, by = read_slot(), read_slot() if words.accept(b"BY") else NO_SLOT
            start = partial(_First, by, by != NO_SLOT and words.accept(b"ASC", b"DESC") == b"DESC")
            return Reducer(start, slot, size_bytes=160, takes_missing=by == NO_SLOT, by=by)
        case b"RANDOM_SAMPLE":
            slot = read_slot()
            return Reducer(partial(_Sample, words.count(name, MAX_SAMPLE), draws), slot, size_bytes=160)
        case _:
            raise CommandError(b"No such reducer: %b" % shown(name))


def _quantile(slot: int, words: Options) -> Reducer:
    if not 0 <= (fraction := words.number(b"QUANTILE")) <= 1:
        raise CommandError(b"Percentage must be between 0.0 and 1.0")
    if words:
        words.count(b"the resolution of QUANTILE")
    return Reducer(partial(_Quantile, fraction), slot, size_bytes=512, opens_lists=True)
