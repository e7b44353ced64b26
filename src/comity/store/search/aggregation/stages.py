"""The stages of an aggregation. Each takes from the stream before it only the rows that it needs."""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import batched, chain, compress, product, repeat
from operator import call, contains
from typing import Any

from sortedcontainers import SortedList

from comity.store.search.aggregation.budget import Blocks, Budget, Stream, Wait, items_per_slice
from comity.store.search.aggregation.order import order_of
from comity.store.search.aggregation.reducers import NO_SLOT, Accumulator, Reducer
from comity.store.search.expressions.syntax import Expression
from comity.store.search.expressions.values import (
    Items,
    Row,
    Value,
    identity_of,
    is_true,
    largest_size,
    size_of,
)
from comity.store.search.options import over_limit

MAX_GROUPS_PER_ROW = 1 << 20
VALUES_PER_WORK = 8
"""Fetching this many values of a column is one unit of work."""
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
            if budget.ends_slice(1, size):
                yield Wait.TURN


@dataclass(slots=True)
class _Group:
    values: tuple[Value, ...]
    accumulators: list[Accumulator]
    size_bytes: int


_Groups = dict[tuple[Value, ...], _Group]
"""By the identities of their values."""


@dataclass
class GroupBy:
    """GROUPBY. The slots of its rows number the properties, and then the reducers."""

    slots: list[int]
    reducers: list[Reducer]

    def run(self, rows: Stream, budget: Budget) -> Stream:
        """Yield the groups in the order of their first rows."""
        return self.run_on_blocks(_in_blocks(rows), budget)

    def run_on_blocks(self, blocks: Blocks, budget: Budget) -> Stream:
        """Like `run`, for rows that come in lists."""
        groups: _Groups = {}
        budget.keep(groups, groups.popitem)
        for block in blocks:
            if isinstance(block, Wait):
                yield block
            else:
                yield from self._add_block(block, groups, budget)
        budget.total, remaining = len(groups), deque(groups)
        while remaining:
            group = groups.pop(remaining.popleft())
            yield dict(enumerate([*group.values, *(each.result() for each in group.accumulators)]))
            budget.hold(-group.size_bytes)
            if budget.ends_slice(1, group.size_bytes):
                yield Wait.TURN

    def _add_block(self, block: list[Row], groups: _Groups, budget: Budget) -> Iterator[Wait]:
        """Add some rows column by column, in pieces of which no column takes much more than a slice."""
        read = {*self.slots, *(slot for each in self.reducers for slot in (each.slot, each.by))} - {NO_SLOT}
        columns, sizes = {}, {NO_SLOT: 0}
        for slot in read:
            columns[slot] = column = list(map(dict.get, block, repeat(slot)))
            sizes[slot] = largest_size(column)
            if budget.ends_slice(len(block) // VALUES_PER_WORK):
                yield Wait.TURN
        size = sum([sizes[slot] for slot in self.slots])
        count = items_per_slice(size + max(sizes.values()))
        for combinations, rows in self._pieces(block, [columns[slot] for slot in self.slots], count):
            found = list(map(groups.get, combinations))
            if budget.ends_slice(1 + len(rows) // VALUES_PER_WORK, len(rows) * size):
                yield Wait.TURN
            if not all(found):
                yield from self._find_others(found, combinations, groups, budget)
            for at, reducer in enumerate(self.reducers):
                yield from _reduce(reducer, at, found, rows, sizes[reducer.slot] + sizes[reducer.by], budget)

    def _pieces(
        self, block: list[Row], columns: list[list[Value]], count: int
    ) -> Iterator[tuple[Sequence[tuple[Value, ...]], Sequence[Row]]]:
        """Yield the values of up to `count` groups at a time, with the row that belongs to each."""
        if Items in map(type, chain.from_iterable(columns)):
            entries = ((values, row) for row in block for values in self._combinations(row))
            for piece in batched(entries, count, strict=False):
                yield [values for values, _ in piece], [row for _, row in piece]
            return
        combinations = list(zip(*columns, strict=True)) if columns else [()] * len(block)
        for at in range(0, len(block), count):
            yield combinations[at : at + count], block[at : at + count]

    def _find_others(
        self, found: list[Any], combinations: Sequence[tuple[Value, ...]], groups: _Groups, budget: Budget
    ) -> Iterator[Wait]:
        """Replace each None by its group, which is new, or has values that are not their own identities."""
        starts = [each.start for each in self.reducers]
        empty_bytes = ENTRY_BYTES + sum([each.size_bytes for each in self.reducers])
        for at, values in enumerate(combinations):
            if found[at] is None:
                identity = tuple(map(identity_of, values))
                if (group := groups.get(identity)) is None:
                    size = empty_bytes + sum(map(size_of, values))
                    group = groups[identity] = _Group(values, list(map(call, starts)), size)
                    budget.hold(size)
                    if budget.ends_slice(1 + len(values) + len(starts)):
                        yield Wait.TURN
                found[at] = group

    def _combinations(self, row: Row) -> Iterable[tuple[Value, ...]]:
        """Return the groups of a row, which has one for each value of a list."""
        values = map(row.get, self.slots)
        choices = [(each.values or (None,)) if isinstance(each, Items) else (each,) for each in values]
        if math.prod(map(len, choices)) > MAX_GROUPS_PER_ROW:
            raise over_limit(b"the number of groups of one row", MAX_GROUPS_PER_ROW)
        return product(*choices)


def _in_blocks(rows: Stream) -> Blocks:
    """Yield the rows of each slice of the earlier stages in one list."""
    block: list[Row] = []
    for row in rows:
        if isinstance(row, dict):
            block.append(row)
            continue
        yield block
        yield row
        block = []
    yield block


def _reduce(
    reducer: Reducer, at: int, groups: Sequence[Any], rows: Sequence[Row], size: int, budget: Budget
) -> Iterator[Wait]:
    """Add each row to the accumulator `at` of its group. It reads at most `size` bytes of a row."""
    slot, work = reducer.slot, 1 if reducer.by == NO_SLOT else 4
    values = list(map(dict.get, rows, repeat(slot)))
    entries: Iterable[tuple[_Group, Value, Row]] = zip(groups, values, rows, strict=True)
    if not reducer.takes_missing:
        entries = compress(entries, map(contains, rows, repeat(slot)))
    opens = reducer.opens_lists and Items in map(type, values)
    if opens:
        entries = (
            (group, each, row)
            for group, value, row in entries
            for each in (value.values if isinstance(value, Items) else (value,))
        )
    for group, value, row in entries:
        if growth := group.accumulators[at].add(value, row):
            group.size_bytes += growth
            budget.hold(growth)
        if opens and budget.ends_slice(1, size_of(value)):
            yield Wait.TURN
    if budget.ends_slice(work * len(rows), size * len(rows)):
        yield Wait.TURN


Stage = Compute | Arrange | GroupBy
