"""Keeps RocksDB's data blocks, indexes and Bloom filters together within `block_cache_bytes`.

A table (SST file) has its index and filter either whole or in partitions. Whole ones stay in memory while the
table is open, at about 1.7 bytes per key, and the block cache shrinks by their size. Partitions are cached
and evicted like data blocks, so they suit any number of keys, but checking a partitioned filter takes six
times as long. New tables are therefore partitioned only while the whole ones take half of the budget.

RocksDB can also keep whole filters in the block cache. Once they no longer fit, however, a lookup reads
hundreds of kilobytes.
"""

import contextlib

from rocksdict import Cache, Rdict, ReadOptions

MIN_BLOCKS_DIVISOR = 4
"""Data blocks keep at least the budget divided by this. That matters only if the tables were written with a
larger budget, and only until compaction has rewritten them.
"""
MAX_TABLES_AT_START = 512
"""The most tables that are opened in advance, so that the time to start does not grow with the data."""

_WHOLE = "{index_type=kBinarySearch;partition_filters=false}"
_PARTITIONED = "{index_type=kTwoLevelIndexSearch;partition_filters=true}"


def bulk_read_options(read_ahead_bytes: int = 0) -> ReadOptions:
    """Return the options for reading blocks that are needed once, and should not evict others."""
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]
    options.set_readahead_size(read_ahead_bytes)
    return options


class BlockCache:
    """The block cache of one open database, which it shares with the indexes and filters of its tables."""

    def __init__(self, budget_bytes: int) -> None:
        self.cache = Cache(budget_bytes)
        self.reserved_bytes = 0
        """The part of the budget that is set aside for whole indexes and filters."""
        self._budget_bytes = budget_bytes
        self.partitions = False
        """Whether new tables should have their index and filter in partitions."""

    def open_tables(self, database: Rdict, limit: int) -> None:
        """Open up to `limit` tables and count them. RocksDB would open them later, at their first read."""
        tables = database.live_files()[: min(limit, MAX_TABLES_AT_START)]
        for first in {table["start_key"] or b"" for table in tables}:
            # Without an end, the seek would cross all deleted records that follow.
            options, end = bulk_read_options(), first + b"\0"
            options.set_iterate_upper_bound(end)
            database.iter(options).seek(first)
        self.rebalance(database)

    def clear(self) -> None:
        """Evict all blocks that are not in use."""
        self.cache.set_capacity(0)
        self.cache.set_capacity(self._budget_bytes - self.reserved_bytes)

    def rebalance(self, database: Rdict) -> None:
        """Resize the cache, and choose the form of new tables. Call this when the tables may have changed."""
        budget = self._budget_bytes
        whole_bytes = database.property_int_value("rocksdb.estimate-table-readers-mem") or 0
        self.reserved_bytes = min(whole_bytes, budget - budget // MIN_BLOCKS_DIVISOR)
        self.cache.set_capacity(budget - self.reserved_bytes)
        partitions = 2 * whole_bytes > budget
        if partitions != self.partitions:
            # This writes a file, so it fails on a full disk. The next call tries again.
            with contextlib.suppress(Exception):
                database.set_options({"block_based_table_factory": _PARTITIONED if partitions else _WHOLE})
                self.partitions = partitions
