"""Finds the stretches of engine keys in which deleted records are worth a compaction.

A deletion leaves a tombstone, and every scan steps over it and its dead record until both have reached the
last level. RocksDB moves data down only when a level is full, which tiny tombstones hardly ever cause. Its
own compaction on deletion ignores the size of the tables below, and so writes many times as much.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

MIN_TOMBSTONES = 10_000
"""A scan crosses fewer tombstones than this in a few milliseconds."""
RECORDS_PER_TOMBSTONE = 16
"""How many records a compaction may rewrite for each tombstone that it moves."""

DEFAULT_RECORD_BYTES = 100
"""The assumed size of a record while no table's records have been counted."""

LEVEL_ZERO = (b"", b"\0")
"""A range without engine keys. Compacting it only merges level 0 into the first sorted level."""


class Table(NamedTuple):
    """An SST file. Its `records` do not include its tombstones.

    Both counts are 0 if they are unknown: RocksDB reads them for only 20 tables, from the top, when it opens
    or a compaction ends.
    """

    name: str
    level: int
    size_bytes: int
    first: bytes
    last: bytes
    records: int
    tombstones: int


class Stretch(NamedTuple):
    """A range of keys to compact, and an estimate of the bytes that this will write."""

    start: bytes
    end: bytes
    tombstones: int
    cost_bytes: int


class Survey:
    """The tables of a database at one moment. `base_level` is the level into which level 0 is merged."""

    def __init__(
        self, tables: Iterable[Table] = (), base_level: int = 0, memtable_tombstones: int = 0
    ) -> None:
        self.tables = sorted(_with_estimates(list(tables)), key=attrgetter("first"))
        self.size_bytes = sum(table.size_bytes for table in self.tables)
        self._levels: dict[int, list[Table]] = {}
        for table in self.tables:
            self._levels.setdefault(table.level, []).append(table)
        self.stretches = sorted(
            self._find_stretches(base_level, memtable_tombstones),
            key=lambda stretch: stretch.cost_bytes / stretch.tombstones,
        )
        """The stretches that are worth a compaction, with the cheapest per tombstone first."""

    def overlapping(self, first: bytes, last: bytes, from_level: int = 0) -> Iterator[Table]:
        """Yield the tables that may hold keys from `first` to `last`, inclusive."""
        for level, tables in self._levels.items():
            if level >= from_level:
                stop = bisect_right(tables, last, key=attrgetter("first"))
                # Only the tables of level 0 overlap each other.
                start = bisect_left(tables, first, key=attrgetter("last")) if level else 0
                yield from (table for table in tables[start:stop] if table.last >= first)

    def table_bytes(self, start: bytes, end: bytes) -> int:
        """Return the size of the tables that may hold keys in the range [start, end)."""
        return sum(table.size_bytes for table in self.overlapping(start, end) if table.first < end)

    def _find_stretches(self, base_level: int, memtable_tombstones: int) -> Iterator[Stretch]:
        # A table of level 0 spans nearly all keys. Only in a sorted level does it show where the churn is.
        newest = self._levels.get(0, [])
        tombstones = memtable_tombstones + sum(table.tombstones for table in newest)
        yield from _if_worthwhile(*LEVEL_ZERO, tombstones, newest + self._levels.get(base_level or -1, []))
        for table in self.tables:
            if table.level and table.tombstones:
                tables = [table, *self.overlapping(table.first, table.last, table.level + 1)]
                yield from _if_worthwhile(table.first, table.last + b"\0", table.tombstones, tables)


def _with_estimates(tables: list[Table]) -> Iterator[Table]:
    """Yield the tables, with an estimate for each unknown number of records."""
    counted = [table for table in tables if table.records > table.tombstones]
    records, size_bytes = sum(each.records for each in counted), sum(each.size_bytes for each in counted)
    records_per_byte = records / size_bytes if counted else 1 / DEFAULT_RECORD_BYTES
    for table in tables:
        is_counted = table.records or table.tombstones
        yield table if is_counted else table._replace(records=int(table.size_bytes * records_per_byte))


def _if_worthwhile(start: bytes, end: bytes, tombstones: int, tables: list[Table]) -> Iterator[Stretch]:
    records = sum(table.records for table in tables)
    if tombstones >= max(MIN_TOMBSTONES, records // RECORDS_PER_TOMBSTONE):
        # Each tombstone may delete a record. This errs low, so that dead records alone are never too costly.
        live_share = max(0, records - tombstones) / (records + tombstones)
        yield Stretch(start, end, tombstones, int(live_share * sum(table.size_bytes for table in tables)))
