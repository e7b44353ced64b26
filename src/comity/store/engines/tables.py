"""The tables (SST files) of a RocksDB database, and their manual compaction."""

from __future__ import annotations

from collections.abc import Callable

from rocksdict import Rdict

from comity.store.engines.compaction import (
    HEADROOM_TABLES,
    TABLES_PER_COMPACTION,
    CompactionPolicy,
    background_errors,
    has_backlog,
)
from comity.store.errors import EngineError

MAX_OPENING_BYTES = 8 << 20
"""The most disk space that opening a database needs, apart from the replayed writes."""


class RocksTables:
    """The `Tables` of a `RocksEngine`. They outlast a reopening of its database."""

    _compaction: CompactionPolicy

    def __init__(
        self, writable_database: Callable[[], Rdict], enter_read_only: Callable[[Exception], EngineError]
    ) -> None:
        self._writable_database = writable_database
        self._enter_read_only = enter_read_only
        self._database: Rdict | None = None
        self.view_was_scanned = False
        """Whether a view has been read since the last call of `poll_busy`."""
        self.is_bulk_loading = False
        """See `Tables.is_bulk_loading`."""

    def on_open(self, database: Rdict, compaction: CompactionPolicy) -> None:
        """Start using a database that was just opened."""
        self._database, self._compaction = database, compaction

    def before_close(self) -> None:
        """Stop using the database."""
        self._database = None

    @property
    def opening_bytes(self) -> int:
        """The disk space to allow for reopening the database, apart from the replayed writes."""
        return min(MAX_OPENING_BYTES, 2 * self._compaction.table_bytes)

    def _overlapping_sst_files(self, start: bytes, end: bytes) -> list[tuple[bytes, int]]:
        """Return the first key and the size of each SST file that overlaps the range."""
        files = [] if self._database is None else self._database.live_files()
        spans = [(file["start_key"] or b"", file["end_key"] or b"", file["size"]) for file in files]
        return sorted((first, size) for first, last, size in spans if first < end and last >= start)

    def table_files(self) -> list[tuple[str, int, bytes, bytes]]:
        """Return the name, the size, and the first and last key of each SST file."""
        return [
            (file["name"].rpartition("/")[2], file["size"], file["start_key"] or b"", file["end_key"] or b"")
            for file in ([] if self._database is None else self._database.live_files())
        ]

    def table_bytes(self, start: bytes, end: bytes) -> int:
        """Return the size of the SST files that may hold keys in the range [start, end)."""
        return sum(size for _, size in self._overlapping_sst_files(start, end))

    def poll_busy(self) -> bool:
        """See `Tables.poll_busy`."""
        was_scanned, self.view_was_scanned = self.view_was_scanned, False
        return was_scanned or (self._database is not None and has_backlog(self._database))

    def headroom_bytes(self) -> int:
        """Return the free space needed to reopen the database and run a compaction."""
        database = self._database
        stored = database.property_int_value("rocksdb.live-sst-files-size") if database is not None else 0
        compaction = min(stored or 0, HEADROOM_TABLES * self._compaction.table_bytes)
        return self.opening_bytes + compaction

    def compact(self, start: bytes, end: bytes) -> bytes:
        """Compact the first few tables of the range, and return the key at which to continue.

        RocksDB flushes the memory table first, so this must not run during a write.
        """
        stop, total = end, 0
        for first, size in self._overlapping_sst_files(start, end):
            if first > start and total >= TABLES_PER_COMPACTION * self._compaction.table_bytes:
                stop = first
                break
            total += size
        database = self._writable_database()
        errors = background_errors(database)
        database.compact_range(start, stop)
        if background_errors(database) > errors:  # rocksdict does not return the status of a compaction.
            raise self._enter_read_only(OSError("RocksDB could not compact its tables; see its LOG file"))
        return stop
