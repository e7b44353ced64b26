"""The stages of an aggregation. Each takes from the stream before it only the rows that it needs."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import product

from sortedcontainers import SortedList

from comity.store.search.aggregation.budget import Budget, Stream, Wait
from comity.store.search.aggregation.order import order_of
from comity.store.search.aggregation.reducers import Accumulator, Reducer
from comity.store.search.expressions.syntax import Expression
from comity.store.search.expressions.values import Items, Plain, Row, Value, identity_of, is_true, size_of
from comity.store.search.options import over_limit

MAX_GROUPS_PER_ROW = 1 << 20
ENTRY_BYTES = 256
"""About the memory of a group or a sorted row, without its values."""


@dataclass
class Compute:
    """APPLY, which stores its value in a slot, or FILTER, which has none."""

    expression: Expression
    slot: int | None = None

    def run(self, rows: Stream, budget: Budget) -> Stream:
        """Yield the rows that remain."""
        for row in rows:
            if isinstance(row, Wait):
                yield row
                continue
            value = self.expression.evaluate(row)
            if budget.ends_slice(1, self.expression.meter.used_bytes):
                yield Wait.TURN
            if self.slot is not None:
                row[self.slot] = value
                budget.hold(size := size_of(value))
                yield row
                budget.hold(-size)
            elif is_true(value):
                yield row


@dataclass
class Arrange:
    """SORTBY and LIMIT. Rows that tie keep their order."""

    order: list[tuple[int, bool]]
    """Each slot to sort by, and whether it descends."""
    offset: int
    count: int

    def run(self, rows: Stream, budget: Budget) -> Stream:
        """Yield the chosen rows. For a count of 0, read all rows, so that the reply has their number."""
        if not self.count:
            yield from (row for row in rows if isinstance(row, Wait))
            return
        position = 0
        for row in self._sorted(rows, budget) if self.order else rows:
            if isinstance(row, Wait) or (position := position + 1) > self.offset:
                yield row
            if position == self.offset + self.count:
                return

    def _sorted(self, rows: Stream, budget: Budget) -> Stream:
        best, kept = SortedList(), self.offset + self.count
        budget.keep(best, best.pop)
        for arrival, row in enumerate(rows):
            if isinstance(row, Wait):
                yield row
                continue
            order = b"".join([order_of(row, *each) for each in self.order])
            if len(best) < kept or order < best[-1][0]:
                size = 2 * ENTRY_BYTES + len(order) + sum(map(size_of, row.values()))
                best.add((order, arrival, size, row))
                budget.hold(size - (best.pop()[2] if len(best) > kept else 0))
            if budget.ends_slice(4 * len(self.order), len(order)):
                yield Wait.TURN
        while best:
            _, _, size, row = best.pop(0)
            budget.hold(-size)
            yield row
            if budget.ends_slice(1):
                yield Wait.TURN


@dataclass(slots=True)
class _Group:
    values: tuple[Value, ...]
    accumulators: list[Accumulator]
    size_bytes: int


@dataclass
class GroupBy:
    """GROUPBY. The slots of its rows number the properties, and then the reducers."""

    slots: list[int]
    reducers: list[Reducer]

    def run(self, rows: Stream, budget: Budget) -> Stream:
        """Yield the groups in the order of their first rows."""
        groups: dict[tuple[Plain, ...], _Group] = {}
        budget.keep(groups, groups.popitem)
        empty_bytes = ENTRY_BYTES + sum(each.size_bytes for each in self.reducers)
        for row in rows:
            if isinstance(row, Wait):
                yield row
                continue
            for values in self._combinations(row):
                identity, size = tuple(map(identity_of, values)), sum(map(size_of, values))
                if (group := groups.get(identity)) is None:
                    accumulators = [each.start() for each in self.reducers]
                    group = groups[identity] = _Group(values, accumulators, empty_bytes + size)
                    budget.hold(group.size_bytes)
                yield from self._add(group, row, budget)
                if budget.ends_slice(1 + len(values) + len(self.reducers), size):
                    yield Wait.TURN
        budget.total, remaining = len(groups), deque(groups)
        while remaining:
            group = groups.pop(remaining.popleft())
            yield dict(enumerate([*group.values, *(each.result() for each in group.accumulators)]))
            budget.hold(-group.size_bytes)
            if budget.ends_slice(1, group.size_bytes):
                yield Wait.TURN

    def _combinations(self, row: Row) -> Iterable[tuple[Value, ...]]:
        """Return the groups of a row, which has one for each value of a list."""
        values = tuple(map(row.get, self.slots))
        if Items not in map(type, values):
            return (values,)
        choices = [(each.values or (None,)) if isinstance(each, Items) else (each,) for each in values]
        if math.prod(map(len, choices)) > MAX_GROUPS_PER_ROW:
            raise over_limit(b"the number of groups of one row", MAX_GROUPS_PER_ROW)
        return product(*choices)

    def _add(self, group: _Group, row: Row, budget: Budget) -> Iterator[Wait]:
        for reducer, accumulator in zip(self.reducers, group.accumulators, strict=True):
            if not reducer.takes_missing and reducer.slot not in row:
                continue
            value = row.get(reducer.slot)
            if reducer.by in row and budget.ends_slice(4, size_of(row[reducer.by])):
                yield Wait.TURN
            for each in value.values if reducer.opens_lists and isinstance(value, Items) else (value,):
                if growth := accumulator.add(each, row):
                    group.size_bytes += growth
                    budget.hold(growth)
                if budget.ends_slice(1, size_of(each)):
                    yield Wait.TURN


Stage = Compute | Arrange | GroupBy
