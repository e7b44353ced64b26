"""The engine for data that must survive: RocksDB, through rocksdict, with its own log switched off.

The log of comity already holds every change, so RocksDB's would be a second write of the same bytes.
What makes that safe is that memory tables reach the disk only between whole writes: they are never
allowed to fill up, `write` and `sync` flush them, so after a crash the database is as some whole
write left it, and the applied index it holds says which.

Once RocksDB has failed to write a file, for want of room or of file descriptors, say, it takes no more
writes, and only after some of these errors does it ever again. It can still be read. So what was not flushed
yet is kept here, too: `mend` opens the database anew and writes it once more.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

import msgspec
from rocksdict import (
    BlockBasedOptions,
    Cache,
    Checkpoint,
    DBCompressionType,
    Options,
    Rdict,
    RdictIter,
    WriteBatch,
    WriteOptions,
)

from comity.store.errors import REPLACE, EngineError

BLOCK_CACHE_BYTES = 128 << 20
MEMORY_TABLE_FLUSH_BYTES = 64 << 20
"""A memory table this large is flushed after the write that made it so."""

OPEN_TABLES = 512
"""Files of tables kept open; others are opened when they are read."""

MEMORY_TABLE_BYTES = 2 << 30
"""More than a memory table ever holds: RocksDB itself must not choose when to flush, see above."""

SLICE_PUTS = 256
SLICE_BYTES = 256 << 10
"""One slice of a write holds the interpreter's lock for some tenths of a millisecond."""

PAUSE_SECONDS = 0.00005
"""Between slices. A sleep of nothing would take the lock back before anybody else has woken up."""

LARGE_BYTES = 1 << 20
"""A write with a slice this large is flushed at once: to keep it would cost its memory once more."""

LEVEL_ZERO_FILES = 40
"""So many unmerged files make reads slow: writing waits for the merging to catch up."""
MERGING_SECONDS = 0.005
MERGING_WAITS = 2000
"""It may not be able to, on a full disk."""

TABLE_BYTES, SMALLEST_TABLE_BYTES = 64 << 20, 1 << 20
TABLES_PER_DISK = 128
"""A compaction frees its inputs only when it ends, so a small disk needs small tables."""
BASE_LEVEL_TABLES, STEP_TABLES, HEADROOM_TABLES = 4, 8, 16
"""In tables: the size of the first sorted level, the input of one compaction, and the free space that is kept
for compactions."""
SMALL_DISK_LEVEL_ZERO_FILES = 6

ROOM_BYTES = 8 << 20
"""What opening a database takes at the most, beside what is written to it then."""
THREADS_NICE = 10
"""They get a tenth of the time that others do, and all that nobody else wants. Whoever waits for a flush
leaves them more."""
OPENING_SECONDS = 0.1
OPENING_ATTEMPTS = 30

Puts = Sequence[tuple[bytes, bytes | None]]
Ranges = Sequence[tuple[bytes, bytes]]
_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(tuple[list[tuple[bytes, bytes]], list[tuple[bytes, bytes | None]]]).decode


class RocksView:
    """The content of a database at one point in time: that of the creation of an iterator.

    (Iterators made from a rocksdict Snapshot show the present, so one iterator serves all of a view; a
    scan ends when the next one, or a get, begins.)
    """

    __slots__ = ("_engine", "_iterator")

    def __init__(self, engine: RocksEngine, iterator: RdictIter) -> None:
        self._engine = engine
        self._iterator: RdictIter | None = iterator

    def _opened(self) -> RdictIter:
        if self._iterator is None:
            raise EngineError("the view is closed", self._engine.path, "take another one", damage=True)
        return self._iterator

    def get(self, key: bytes) -> bytes | None:
        """The value of a key, None where there is none."""
        iterator = self._opened()
        iterator.seek(key)
        found = iterator.value() if iterator.valid() and iterator.key() == key else None
        self._engine.checked(iterator)
        return found

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values with start <= key < end, in the order of their bytes; one scan at a time."""
        return self._engine.scanned(self._opened(), start, end)

    def close(self) -> None:
        """Let RocksDB reclaim what only this view needed."""
        self._iterator = None
        self._engine.forget(self)


class RocksEngine:
    """A RocksDB database in a directory of its own, made when it is missing."""

    def __init__(
        self,
        path: str,
        block_cache_bytes: int = BLOCK_CACHE_BYTES,
        flush_bytes: int = MEMORY_TABLE_FLUSH_BYTES,
        open_tables: int = OPEN_TABLES,
    ) -> None:
        self.path = path
        self._block_cache_bytes = block_cache_bytes
        self._open_tables = open_tables
        self._flush_bytes = flush_bytes
        self._written_bytes = 0
        self._unsynced: list[bytes] = []
        """What was written since the last flush, packed."""
        self._stopped = False
        """Whether RocksDB takes no more writes."""
        self._views: list[RocksView] = []
        self._write_options = WriteOptions()
        self._write_options.disable_wal = True  # type: ignore[method-assign, assignment]
        self._write_options.no_slowdown = True
        self._table_bytes = TABLE_BYTES
        self._database: Rdict | None = self._open()
        if self._table_bytes < TABLE_BYTES:
            self._flush_bytes = min(flush_bytes, 2 * self._table_bytes)

    def _open(self) -> Rdict:
        try:
            os.makedirs(self.path, exist_ok=True)
            if disk_bytes := shutil.disk_usage(self.path).total:
                self._table_bytes = min(max(disk_bytes // TABLES_PER_DISK, SMALLEST_TABLE_BYTES), TABLE_BYTES)
            options = _options(self._block_cache_bytes, self._open_tables, self._table_bytes)
            # Named once more, for a database that is there would keep its old ones, and a cache of 8 MB.
            database = Rdict(self.path, options, {"default": options})
        except Exception as error:
            raise _engine_error(error, self.path) from error
        _let_others_first()
        return database

    @property
    def block_cache_bytes(self) -> int:
        """How large its cache of blocks is."""
        return self._opened().property_int_value("rocksdb.block-cache-capacity") or 0

    def _opened(self) -> Rdict:
        if self._database is None:
            raise EngineError("the engine is closed", self.path, "open it again", damage=True)
        return self._database

    def get(self, key: bytes) -> bytes | None:
        """The value of a key, None where there is none."""
        try:
            return self._opened().get(key)
        except EngineError:
            raise
        except Exception as error:
            raise _engine_error(error, self.path) from error

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of several keys, in their order."""
        try:
            found: list[bytes | None] = self._opened().get(list(keys))  # type: ignore[assignment]
        except EngineError:
            raise
        except Exception as error:
            raise _engine_error(error, self.path) from error
        return found

    def write(
        self, puts: Iterable[tuple[bytes, bytes | None]], clear: Sequence[tuple[bytes, bytes]] = ()
    ) -> None:
        """Delete the ranges of `clear`, then put each key (value None deletes it).

        In slices, between which other threads run. Nothing is written before `puts` has come to its end, and
        memory tables are flushed only after the last slice: what makes the whole atomic.
        """
        batches: list[WriteBatch] = []
        packed: list[bytes] = []
        written = largest = 0
        remaining = iter(puts)
        piece: Puts = ()
        while clear or (piece := list(islice(remaining, SLICE_PUTS))):
            size = _add(batches, clear, piece)
            if size < LARGE_BYTES:
                packed.append(_pack((clear, piece)))
            written += size
            largest = max(largest, size)
            clear = ()
            time.sleep(PAUSE_SECONDS)
        batches.reverse()
        while batches:  # What is written is in the memory table, and needed here no more.
            self._write(batches.pop())
            time.sleep(PAUSE_SECONDS)
        self._written_bytes += written
        if largest < LARGE_BYTES:
            self._unsynced += packed
        if largest >= LARGE_BYTES or self._written_bytes >= self._flush_bytes:
            self.sync()
            self._wait_for_merging()

    def _write(self, batch: WriteBatch) -> None:
        database = self._writable()
        try:
            database.write(batch, self._write_options)
        except Exception as error:
            raise self._stop(error) from error

    def _wait_for_merging(self) -> None:
        database = self._opened()
        most = LEVEL_ZERO_FILES if self._table_bytes == TABLE_BYTES else SMALL_DISK_LEVEL_ZERO_FILES
        errors = self._background_errors()
        for _ in range(MERGING_WAITS):
            if self._background_errors() > errors:
                return
            if (database.property_int_value("rocksdb.num-files-at-level0") or 0) <= most:
                return
            time.sleep(MERGING_SECONDS)

    def _writable(self) -> Rdict:
        if self._stopped:
            raise EngineError(
                "the database no longer accepts writes", self.path, "check the disk and restart the node"
            )
        return self._opened()

    def _stop(self, error: Exception) -> EngineError:
        """RocksDB has failed to write. It must not try again by itself: what is in its memory may be the half
        of a write."""
        self._stopped = True
        with contextlib.suppress(Exception):
            self._opened().cancel_all_background(False)
        return _engine_error(error, self.path)

    def mend(self) -> None:
        """Open the database anew, if it takes no more writes, and write again what had not been flushed."""
        if not self._stopped:
            return
        try:
            _look_for_room(self.path, self._opening_bytes + sum(map(len, self._unsynced)))
        except OSError as error:
            raise _engine_error(error, self.path) from error
        self._let_go()
        for attempt in range(OPENING_ATTEMPTS):
            try:
                self._database = self._open()
                break
            except EngineError as error:
                # Somebody was quicker to take the room. There is nothing to read from until it is open.
                if attempt == OPENING_ATTEMPTS - 1:
                    error.damage = True
                    raise
                time.sleep(OPENING_SECONDS)
        self._stopped = False
        for data in self._unsynced:
            batches: list[WriteBatch] = []
            _add(batches, *_unpack(data))
            for batch in batches:
                self._write(batch)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values with start <= key < end, in the order of their bytes, as of now."""
        return self.scanned(self._opened().iter(), start, end)

    def scanned(self, iterator: RdictIter, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Walk an iterator; unlike rocksdict's own ones, which end at a damaged block, this raises."""
        iterator.seek(start)
        while iterator.valid():
            key = iterator.key()
            if key >= end:
                return
            yield key, iterator.value()
            iterator.next()
        self.checked(iterator)

    def checked(self, iterator: RdictIter) -> None:
        """Raise what stopped an iterator, if it was not the end."""
        try:
            iterator.status()
        except Exception as error:
            raise _engine_error(error, self.path) from error

    def view(self) -> RocksView:
        """The content as of now, unmoved by later writes."""
        view = RocksView(self, self._opened().iter())
        self._views.append(view)
        return view

    def forget(self, view: RocksView) -> None:
        """A view is closed."""
        if view in self._views:
            self._views.remove(view)

    def sync(self) -> None:
        """Flush the memory table to a file and wait for the disk."""
        database = self._writable()
        try:
            database.flush(wait=True)
        except Exception as error:
            raise self._stop(error) from error
        self._written_bytes = 0
        self._unsynced = []

    @property
    def _opening_bytes(self) -> int:
        return min(ROOM_BYTES, 2 * self._table_bytes)

    def _background_errors(self) -> int:
        return self._opened().property_int_value("rocksdb.background-errors") or 0

    def _tables(self, start: bytes, end: bytes) -> list[tuple[bytes, int]]:
        """The first key and the size of each table that overlaps the range."""
        files = [] if self._database is None else self._database.live_files()
        spans = [(file["start_key"] or b"", file["end_key"] or b"", file["size"]) for file in files]
        return sorted((first, size) for first, last, size in spans if first < end and last >= start)

    def table_bytes(self, start: bytes, end: bytes) -> int:
        """The size of the tables that may hold keys of the range [start, end)."""
        return sum(size for _, size in self._tables(start, end))

    def headroom_bytes(self) -> int:
        """The free space needed to flush the memory table, reopen the database and run a compaction."""
        database = self._database
        stored = database.property_int_value("rocksdb.live-sst-files-size") if database is not None else 0
        compaction = min(stored or 0, HEADROOM_TABLES * self._table_bytes)
        return self._written_bytes + self._opening_bytes + compaction

    def compact(self, start: bytes, end: bytes) -> bytes:
        """Compact the first few tables of the range, and return the key at which to continue.

        RocksDB flushes the memory table first, so this must not run during a write.
        """
        stop, total = end, 0
        for first, size in self._tables(start, end):
            if first > start and total >= STEP_TABLES * self._table_bytes:
                stop = first
                break
            total += size
        errors = self._background_errors()
        self._writable().compact_range(start, stop)
        if self._background_errors() > errors:  # rocksdict does not return the status of a compaction.
            raise self._stop(OSError("RocksDB could not compact its tables; see its LOG file"))
        return stop

    def checkpoint(self, path: str) -> None:
        """A copy at `path`, sharing unchanged files where the file system allows it."""
        self.sync()
        try:
            Checkpoint(self._opened()).create_checkpoint(path)
        except EngineError:
            raise
        except Exception as error:
            raise _engine_error(error, path) from error

    def close(self) -> None:
        """Release the directory, after RocksDB has written what was not synced, if it can."""
        if self._database is not None:
            self._let_go()

    def _let_go(self) -> None:
        for view in [*self._views]:
            view.close()
        database, self._database = self._opened(), None
        with contextlib.suppress(Exception):  # It says again what could not be written.
            database.close()


def _add(batches: list[WriteBatch], clear: Ranges, puts: Puts) -> int:
    """Make batches of a slice, several where it is large; its bytes."""
    batch = WriteBatch(raw_mode=True)
    for start, end in clear:
        batch.delete_range(start, end)
    total = size = 0
    for key, value in puts:
        if value is None:
            batch.delete(key)
            size += len(key)
        else:
            batch.put(key, value)
            size += len(key) + len(value)
        if size > SLICE_BYTES:
            batches.append(batch)
            batch = WriteBatch(raw_mode=True)
            total += size
            size = 0
    batches.append(batch)
    return total + size


def _look_for_room(path: str, size: int) -> None:
    """Raise `OSError` where no file of that size can be made."""
    name = os.path.join(path, "room")
    fd = os.open(name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        os.unlink(name)
        os.posix_fallocate(fd, 0, size)
    finally:
        os.close(fd)


def _options(block_cache_bytes: int, open_tables: int, table_bytes: int) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    table = BlockBasedOptions()
    table.set_bloom_filter(10, False)
    table.set_block_cache(Cache(block_cache_bytes))
    table.set_block_size(8 << 10)
    table.set_format_version(5)
    options.set_block_based_table_factory(table)
    options.set_write_buffer_size(MEMORY_TABLE_BYTES)
    options.set_arena_block_size(1 << 20)
    options.set_max_write_buffer_number(8)
    options.set_memtable_whole_key_filtering(True)
    options.set_memtable_prefix_bloom_ratio(0.002)
    options.set_max_background_jobs(2)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_target_file_size_base(table_bytes)
    options.set_max_bytes_for_level_base(BASE_LEVEL_TABLES * table_bytes)
    options.set_max_compaction_bytes(STEP_TABLES * table_bytes)
    options.set_level_compaction_dynamic_level_bytes(True)
    # A stalled write would hold the interpreter's lock: never stall, wait outside instead.
    options.set_level_zero_slowdown_writes_trigger(1 << 20)
    options.set_level_zero_stop_writes_trigger(1 << 20)
    options.set_soft_pending_compaction_bytes_limit(0)
    options.set_hard_pending_compaction_bytes_limit(0)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(1 << 20)
    options.set_recycle_log_file_num(0)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    options.set_skip_stats_update_on_db_open(True)
    options.set_max_open_files(open_tables)
    options.set_paranoid_checks(True)
    return options


def _let_others_first() -> None:
    """RocksDB's own threads write and merge its files. Where the processors are busy, clients come first: a
    flush can take half a second of one."""
    tasks = "/proc/self/task"
    if not os.path.isdir(tasks):
        return  # Only Linux has threads with priorities of their own.
    for thread in os.listdir(tasks):
        with contextlib.suppress(OSError), open(f"{tasks}/{thread}/comm") as name:
            if name.read().startswith("rocksdb:"):
                os.setpriority(os.PRIO_PROCESS, int(thread), THREADS_NICE)


def _engine_error(error: Exception, path: str) -> EngineError:
    text = " ".join(str(error).split())  # Some of RocksDB's errors have several lines.
    if "lock hold by current process" in text or "While lock file" in text or "/LOCK" in text:
        return EngineError(
            "the database is in use by a running process",
            path,
            "stop that process, or give this one another directory",
            damage=True,
        )
    if text.startswith(("Corruption", "Invalid argument", "Not found")) or any(
        words in text for words in ("does not exist", "No such file")
    ):
        return EngineError(
            f"the database is damaged or was not created by comity ({text})",
            path,
            REPLACE,
            damage=True,
        )
    if any(words in text for words in ("No space left", "quota exceeded")):
        return EngineError(f"the disk is full ({text})", path, "free some space", full=True)
    return EngineError(text, path, "check that the directory is writable and its disk is healthy")
