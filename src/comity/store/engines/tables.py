"""The tables (SST files) of a RocksDB database, and their manual compaction.

A manual compaction runs in its own thread, beside writes and flushes. RocksDB begins it with a flush if the
memtable has a key in its range, and that flush must not meet a write in progress. So the writer's thread puts
such a key there, and writes nothing more until the memtable is empty: then the one flush has happened.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict, WriteOptions

from comity.store.engines import layout
from comity.store.engines.compaction import (
    COMPACTION_POLL_SECONDS,
    HEADROOM_TABLES,
    TABLES_PER_COMPACTION,
    CompactionPolicy,
    background_errors,
    has_backlog,
)
from comity.store.engines.garbage import LEVEL_ZERO, Survey, Table
from comity.store.errors import EngineError
from comity.system.calls import trim_heap

MAX_OPENING_BYTES = 8 << 20
"""The most disk space that opening a database needs, apart from the replayed writes."""
LARGE_DISK_STEP_TABLES = 64
"""The input of one manual compaction on a large disk, as a multiple of the SST file size. Each one also
rewrites the first sorted level. RocksDB divides it into compactions of `TABLES_PER_COMPACTION`.
"""
FLUSH_POLL_SECONDS = 0.001
DIVIDER_BYTES = 32
"""How much of a table's first key `dividers` uses. A client's key may be very long."""


@dataclass(slots=True)
class _Step:
    """A manual compaction up to `stop`, with the background errors and the tables from before it."""

    thread: threading.Thread
    stop: bytes
    errors: int
    old_names: frozenset[str]


class RocksTables:
    """The `Tables` of a `RocksEngine`. They outlast a reopening of its database."""

    _compaction: CompactionPolicy

    def __init__(
        self,
        writable_database: Callable[[], Rdict],
        enter_read_only: Callable[[Exception], EngineError],
        sync: Callable[[], None],
    ) -> None:
        self._writable_database = writable_database
        self._enter_read_only = enter_read_only
        self._sync = sync
        self._database: Rdict | None = None
        self._step: _Step | None = None
        self._last_survey: tuple[tuple[int, int], Survey] | None = None
        self.view_was_scanned = False
        """Whether a view has been read since the last call of `poll_busy`."""
        self.is_bulk_loading = False
        """See `Tables.is_bulk_loading`."""
        self.is_reclaiming = False
        """See `Tables.is_reclaiming`."""
        self.compacted_bytes = 0
        """See `Tables.compacted_bytes`."""

    def on_open(self, database: Rdict, compaction: CompactionPolicy) -> None:
        """Start using a database that was just opened."""
        self._database, self._compaction = database, compaction

    def before_close(self) -> None:
        """Cancel the compaction in progress, and stop using the database."""
        database, step = self._database, self._step
        self._database = self._step = self._last_survey = None
        if database is not None and step is not None:
            with contextlib.suppress(Exception):
                database.cancel_all_background(False)
            step.thread.join()

    @property
    def opening_bytes(self) -> int:
        """The disk space to allow for reopening the database, apart from the replayed writes."""
        return min(MAX_OPENING_BYTES, 2 * self._compaction.table_bytes)

    def headroom_bytes(self) -> int:
        """Return the free space needed to reopen the database and run a compaction."""
        stored = self._property("live-sst-files-size")
        return self.opening_bytes + min(stored, HEADROOM_TABLES * self._compaction.table_bytes)

    def _property(self, name: str) -> int:
        database = self._database
        return 0 if database is None else database.property_int_value(f"rocksdb.{name}") or 0

    def survey(self) -> Survey:
        """See `Tables.survey`."""
        if (database := self._database) is None:
            return Survey()
        tombstones = self._property("num-deletes-active-mem-table")
        version = self._property("current-super-version-number"), tombstones
        last = self._last_survey
        if last is None or last[0] != version:
            survey = Survey(_list_tables(database), self._property("base-level"), tombstones)
            last = self._last_survey = version, survey
        return last[1]

    def table_files(self) -> list[tuple[str, int, bytes, bytes]]:
        """Return the name, the size, and the first and last key of each SST file."""
        tables = [] if self._database is None else _list_tables(self._database)
        return [(table.name, table.size_bytes, table.first, table.last) for table in tables]

    def table_bytes(self, start: bytes, end: bytes) -> int:
        """Return the size of the SST files that may hold keys in the range [start, end)."""
        return self.survey().table_bytes(start, end)

    def dividers(self, clear: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes | None]]:
        """Return a deletion for each table that begins in a large range of `clear`. They must be written
        before any new key of that range, and then delete nothing more than the range does.

        RocksDB divides a compaction only at keys. Without any, it would read the whole range in one
        compaction, which keeps level 0 waiting, frees nothing until it ends, and starts anew after a restart.
        """
        large = [(start, end) for start, end in clear if len(start) <= layout.PREFIX_BYTES + 1]
        survey = self.survey() if large else Survey()
        return [
            (key, None)
            for start, end in large
            for table in survey.overlapping(start, end, from_level=1)
            if start < (key := table.first[:DIVIDER_BYTES]) < end
        ]

    def throttle(self, database: Rdict) -> None:
        """Wait while level 0 has too many files, unless the compactions are busy with deleted data."""
        if not (self.is_reclaiming and self._compaction.has_large_disk):
            self._compaction.throttle(database, self.is_bulk_loading)

    def pressure(self) -> float:
        """See `Tables.pressure`."""
        if (database := self._database) is None:
            return 0
        return self._compaction.pressure(database, self.is_bulk_loading or self.is_reclaiming)

    def wait_for_compaction(self) -> bool:
        """See `Tables.wait_for_compaction`."""
        database, is_lenient = self._writable_database(), self.is_bulk_loading or self.is_reclaiming
        if must_wait := self._compaction.is_overfull(database, is_lenient):
            time.sleep(COMPACTION_POLL_SECONDS)
        return must_wait

    def poll_busy(self) -> bool:
        """See `Tables.poll_busy`."""
        was_scanned, self.view_was_scanned = self.view_was_scanned, False
        return was_scanned or (self._database is not None and has_backlog(self._database))

    def begin_compaction(self, start: bytes, end: bytes, rewrites_last_level: bool = False) -> None:
        """See `Tables.begin_compaction`."""
        assert self._step is None, "one compaction runs at a time"
        database, survey = self._writable_database(), self.survey()
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        if rewrites_last_level:
            options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        try:
            marker = _delete_absent_key(database, start)
            if (start, end) == LEVEL_ZERO:  # The flushed table then overlaps all others of level 0.
                _delete_absent_key(database, layout.ALL_GROUPS[1])
        except Exception as error:
            raise self._enter_read_only(error) from error
        stop = self._end_of_step(survey, start, end)
        thread = threading.Thread(
            target=_compact,
            args=(database, start, max(stop, marker), options),
            name="compaction",
            daemon=True,
        )
        names = frozenset(table.name for table in survey.tables)
        step = _Step(thread, stop, background_errors(database), names)
        try:
            thread.start()
        except RuntimeError as error:
            raise EngineError(str(error), database.path(), "raise the limit on threads") from error
        self._step = step
        while thread.is_alive() and self._property("num-entries-active-mem-table"):
            thread.join(FLUSH_POLL_SECONDS)
        self._sync()  # If the flush fails, RocksDB must not retry it during a write.

    def _end_of_step(self, survey: Survey, start: bytes, end: bytes) -> bytes:
        count = LARGE_DISK_STEP_TABLES if self._compaction.has_large_disk else TABLES_PER_COMPACTION
        total = 0
        for first, size in sorted((each.first, each.size_bytes) for each in survey.overlapping(start, end)):
            if first > start and total >= count * self._compaction.table_bytes:
                return first
            total += size
        return end

    @property
    def is_compacting(self) -> bool:
        """See `Tables.is_compacting`."""
        return (step := self._step) is not None and step.thread.is_alive()

    def end_compaction(self) -> bytes | None:
        """See `Tables.end_compaction`."""
        if (step := self._step) is None:
            return None
        step.thread.join()
        self._step = None
        # rocksdict does not return the status of a compaction.
        if background_errors(self._writable_database()) > step.errors:
            raise self._enter_read_only(OSError("RocksDB could not compact its tables; see its LOG file"))
        new = (table for table in self.survey().tables if table.level and table.name not in step.old_names)
        self.compacted_bytes += sum(table.size_bytes for table in new)
        return step.stop

    def compact(self, start: bytes, end: bytes) -> bytes | None:
        """Begin a compaction, wait for it, and return the key at which to continue."""
        self.begin_compaction(start, end)
        return self.end_compaction()


def _list_tables(database: Rdict) -> list[Table]:
    return [
        Table(
            name=file["name"].rpartition("/")[2],
            level=file["level"],
            size_bytes=file["size"],
            first=file["start_key"] or b"",
            last=file["end_key"] or b"",
            records=max(0, file["num_entries"] - file["num_deletions"]),
            tombstones=file["num_deletions"],
        )
        for file in database.live_files()
    ]


def _delete_absent_key(database: Rdict, after: bytes) -> bytes:
    """Put a tombstone that changes nothing into the memtable, right after the key `after`. Return its key."""
    key = after + b"\0"
    while database.get(key) is not None:
        key += b"\0"
    options = WriteOptions()
    options.disable_wal = True  # type: ignore[method-assign, assignment]
    database.delete(key, options)
    return key


def _compact(database: Rdict, first: bytes, last: bytes, options: CompactOptions) -> None:
    database.compact_range(first, last, options)
    trim_heap()
