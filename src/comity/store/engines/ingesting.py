"""A RocksDB engine for a restore, which writes snapshots straight into tables (SST files).

A snapshot arrives in key order, so its tables do not overlap. RocksDB adds (ingests) them to its last level,
without a memtable or a compaction. An ingestion waits for the disk with the GIL held, so nodes do not use it.
"""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import cast

from rocksdict import IngestExternalFileOptions, SstFileWriter

from comity.store.engines import layout
from comity.store.engines.encrypted import unordered_prefix
from comity.store.engines.rocksdb import Ranges, RocksEngine
from comity.store.errors import EngineError

MAX_UNFINISHED_TABLES = 32
"""Each one takes a file descriptor, and memory for its index and filter."""
MAX_TABLE_RECORDS = 1 << 19
"""Limits that memory if the records are small, or compress well."""
MAX_HELD_RECORDS = 10_000
"""The most records that wait for a snapshot's next chunk. With more, tables overlap and are compacted."""


@dataclass(slots=True)
class _Snapshot:
    prefix: bytes = b""
    """The generation prefix of its records, once it has begun."""
    held: dict[bytes, bytes] = field(default_factory=dict)
    """The records that are in no table yet, because the next chunk may have lower keys once encrypted."""


@dataclass(slots=True)
class _Table:
    path: str
    writer: SstFileWriter
    last_key: bytes = b""
    records: int = 0


class IngestingEngine(RocksEngine):
    """A new database for one thread, in which each of `groups` begins with a `SnapshotReceiver`'s writes.

    A snapshot becomes readable with the first other write to its group, such as that of its meta record.
    Only what `hand_over` creates is durable, and the engine cannot recover from an error.
    """

    def __init__(self, path: str, memory_bytes: int | None, groups: Iterable[int]) -> None:
        super().__init__(path, memory_bytes, memory_bytes)
        self._snapshots = {group: _Snapshot() for group in groups}
        self._tables: dict[int, _Table] = {}
        self._partitions = False

    def write(self, puts: Iterable[tuple[bytes, bytes | None]], clear: Ranges = ()) -> None:
        """See `Engine.write`. All keys and ranges must belong to one group."""
        if self._snapshots:
            records = dict(puts)
            try:
                if self._write_to_tables(records, clear):
                    return
            except EngineError:
                raise
            except Exception as error:
                raise self._enter_read_only(error) from error
            puts = records.items()
        super().write(puts, clear)

    def _write_to_tables(self, records: dict[bytes, bytes | None], clear: Ranges) -> bool:
        """Store a chunk of a snapshot. For any other write, end its group's snapshot and return False."""
        if not (records or clear):
            return True
        first = clear[0][0] if clear else next(iter(records))
        group = layout.group_of(first)
        if (snapshot := self._snapshots.get(group)) is None:
            return False
        if clear and not snapshot.prefix:
            # The group is empty, and a tombstone would keep the tables out of the last level.
            snapshot.prefix, clear = first[: layout.PREFIX_BYTES], ()
        merged = snapshot.held | cast("dict[bytes, bytes]", records)
        keys = sorted(merged)
        is_outside = any(key[: layout.PREFIX_BYTES] != snapshot.prefix for key in keys[:1] + keys[-1:])
        if clear or is_outside or None in records.values():
            self._append(group, list(snapshot.held), snapshot.held)
            self._ingest(group)
            del self._snapshots[group]
            return False
        stop = bisect_left(keys, unordered_prefix(keys[-1])) if keys else 0
        if len(keys) - stop > MAX_HELD_RECORDS:
            stop = len(keys)
        self._append(group, keys[:stop], merged)
        snapshot.held = {key: merged[key] for key in keys[stop:]}
        return True

    def _append(self, group: int, keys: list[bytes], values: dict[bytes, bytes]) -> None:
        """Add the records with these ascending keys to a group's unfinished table."""
        if not keys:
            return
        if group in self._tables and keys[0] <= self._tables[group].last_key:
            self._ingest(group)
        table = self._tables.get(group) or self._begin_table(group)
        writer = table.writer
        for key in keys:
            writer[key] = values[key]
        table.last_key = keys[-1]
        table.records += len(keys)
        if writer.file_size() >= self._compaction.table_bytes or table.records >= MAX_TABLE_RECORDS:
            self._ingest(group)

    def _begin_table(self, group: int) -> _Table:
        if len(self._tables) >= MAX_UNFINISHED_TABLES:
            self._ingest(max(self._tables, key=lambda each: self._tables[each].records))
        # The cache counts only the open tables, and a node keeps more of them open.
        self._partitions |= self._block_cache.partitions
        path = f"{self.path}/incoming-{group}"
        table = self._tables[group] = _Table(path, SstFileWriter(self._options(self._partitions)))
        table.writer.open(path)
        return table

    def _ingest(self, group: int) -> None:
        """Sync a group's unfinished table, if it has one, and move it into the database."""
        if (table := self._tables.pop(group, None)) is None:
            return
        table.writer.finish()
        database, options = self._writable_database(), IngestExternalFileOptions()
        options.set_move_files(True)
        database.ingest_external_file([table.path], options)
        self._block_cache.rebalance(database)
        self._compaction.throttle(database, is_bulk_loading=False)

    def sync(self) -> None:
        """Flush the memtable if it is large. A few small flushes would start a compaction of the tables."""
        if 2 * self._written_bytes >= self._flush_bytes:
            super().sync()

    def hand_over(self, path: str) -> None:
        """Create a durable database at `path` from hard links to the tables, and become read-only."""
        super().sync()
        self.checkpoint(path)
        self._stop_writing()  # A compaction would make a second copy.

    def close(self) -> None:
        self._tables.clear()
        super().close()
