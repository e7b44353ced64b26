"""The temporary store in which commands are replayed: one state machine for each database, on disk."""

import copy
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from typing import Any

import hiredis

from comity.formats.errors import FormatError
from comity.ops.importer.aof.loaded_runs import LoadedRuns
from comity.ops.importer.rdb_values import Sink, file_of_pieces, write_entries
from comity.ops.transfer.connection import Command
from comity.ops.transfer.spool import temporary_cipher
from comity.store.command_table import arity_fits, find, keys_of
from comity.store.commands.dumps import block_command, by_form
from comity.store.engines import Engine
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.layout import EXPIRES_MS, HASH_BYTES, VALUE, Cell
from comity.store.engines.rocksdb import RocksEngine
from comity.store.errors import CommandError
from comity.store.execution import execute
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import encode_proposal
from comity.store.rdb.files import SMALL_VALUE_BYTES, RdbFile
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.payloads import FOOTER_BYTES
from comity.store.rdb.reading import Reader
from comity.store.rdb.runs import STRING_TYPE, SmallValue
from comity.store.scripts.libraries import LibraryError, name_of
from comity.store.types.registry import key_pieces
from comity.store.values.paged_string import as_string

REPLAY_CLOCK_MS = 1
"""The time in the store, except while a stream command runs.

Nothing may expire during a replay: a later command may extend a TTL that is past by now, or change a key that
must stay expired. The AOF has a DEL for each key that expired on its server.
"""
CACHE_BYTES = 4 << 20
"""The cache size of each database. It is also the amount of changed data above which one flushes to disk."""
ENGINE_MEMORY_BYTES = 16 << 20
"""The size of the storage engine's block cache, and that of its memory table."""
COMMANDS_PER_ENTRY, BYTES_PER_ENTRY = 200, 256 << 10
"""A database applies an empty log entry after this many commands, or this many bytes of arguments."""
MIN_BLOCK_KEYS = 20
"""Fewer keys are not worth the log entry that a block gets."""

_LIMITS = StoreLimits(cache_bytes=CACHE_BYTES, replicated=ReplicatedLimits().for_checked_writes())
_EMPTY_ENTRY = encode_proposal(REPLAY_CLOCK_MS, [])


class ScratchDatabase:
    """One database. It executes commands directly, and applies empty log entries to make flushes possible."""

    def __init__(self, group: int, engine: Engine) -> None:
        self.machine = StateMachine(group, engine, _LIMITS)
        self._commands_left = self._bytes_left = 0
        """The commands and argument bytes that may still be executed before the next empty log entry."""
        self.changed_keys: set[bytes] | None = None
        """The keys that commands may have written, if they are tracked."""
        self.loaded: LoadedRuns | None = None
        """What a first copy can use instead of `cells`, if it was asked for."""
        self.doubts: dict[bytes, str] = {}
        """The keys that may differ from the source's although no command has failed, with the reason."""

    def execute(self, args: list[bytes], now_ms: int = REPLAY_CLOCK_MS) -> bytes:
        """Execute a command at the time `now_ms`, and return its reply."""
        if self.changed_keys is not None or self.loaded:
            entry = find(args[0])
            if entry is not None and "readonly" not in entry.flags and arity_fits(entry, len(args)):
                self._note_written(keys_of(entry, args))
        return self._execute(args, now_ms)

    def _note_written(self, keys: list[bytes]) -> None:
        if self.changed_keys is not None:
            self.changed_keys.update(keys)
        if self.loaded:
            self.loaded.note_written(keys)

    def _execute(self, args: list[bytes], now_ms: int) -> bytes:
        self._count_command(sum(map(len, args)))
        context = self.machine.context
        context.now_ms, context.reply_budget = now_ms, _LIMITS.replicated.answer_bytes
        reply = execute(context, args)
        context.now_ms = REPLAY_CLOCK_MS
        return reply

    def query(self, *args: bytes) -> Any:
        """Execute a command that reads, and return its decoded reply, which may be an exception."""
        parser = hiredis.Reader()
        parser.feed(self.execute(list(args)))
        return parser.gets()

    def put_string(self, key: bytes, data: bytes, expires_ms: int) -> None:
        """Replace a key with a string. This is much faster than a command."""
        self._count_command(len(key) + len(data))
        self._note_written([key])
        self.machine.context.put(key, data, expires_ms)

    def put_block(self, values: Sequence[SmallValue]) -> bool:
        """Replace keys with values of one form. Return False, with nothing changed, if one is invalid."""
        self._start_entry()
        if self._execute(command := block_command(values), REPLAY_CLOCK_MS).startswith(b"-"):
            return False
        if self.loaded and self.changed_keys is None:
            self.loaded.add_run(values)
        else:
            self._note_written(command[2::3])
        return True

    def _count_command(self, size_bytes: int) -> None:
        if self._commands_left <= 0 or self._bytes_left <= 0:
            self._start_entry()
        self._commands_left -= 1
        self._bytes_left -= size_bytes

    def _start_entry(self) -> None:
        """Flush if enough data is dirty, then apply an empty log entry to begin the next batch of
        commands.
        """
        machine = self.machine
        if machine.dirty_bytes() > CACHE_BYTES and (job := machine.begin_flush()):
            job.run()
            machine.end_flush(job)
        machine.apply(machine.applied + 1, 1, _EMPTY_ENTRY)
        self._commands_left, self._bytes_left = COMMANDS_PER_ENTRY, BYTES_PER_ENTRY

    def cell(self, key: bytes) -> Cell | None:
        """Return a key's (value, log index, expiry time), or None."""
        self._trim_cache()
        return self.machine.context.cell(key)

    def cells(self, start: int = 0) -> Iterator[tuple[bytes, Cell]]:
        """Yield each key from the hash `start` on, with its (value, log index, expiry time)."""
        for place, cell in self.machine.context.walk(start):
            self._trim_cache()
            yield place[HASH_BYTES:], cell

    def _trim_cache(self) -> None:
        """Evict the pages that reading collections has cached. Otherwise only a log entry would."""
        context = self.machine.context
        if 2 * context.rows.hot_bytes > context.cache_bytes:
            context.rotate()

    def rdb_pieces(self, key: bytes, cell: Cell) -> Iterator[bytes]:
        """Encode a key as in an RDB file of Valkey. A `CommandError` comes before the first piece."""
        return key_pieces(self.machine.context, key, cell, Flavor.VALKEY)


class ScratchStore:
    """The databases and function libraries of a replay. It is a `Sink` for the AOF's RDB part.

    A key that cannot be imported holds a marked string with the reason. Thus later commands rename, expire,
    overwrite or delete it like any other key, and only what remains at the end is reported.
    """

    def __init__(self, directory: str, *, encrypted: bool = False) -> None:
        engine = RocksEngine(directory, ENGINE_MEMORY_BYTES, ENGINE_MEMORY_BYTES)
        self._engine: Engine = EncryptedEngine(engine, temporary_cipher()) if encrypted else engine
        self._group_ids = count(1)
        self._marker = os.urandom(16)
        """The random prefix of a string that stands for a rejected key."""
        self.databases: dict[int, ScratchDatabase] = {}
        self.libraries: dict[bytes, bytes] = {}
        """The source code of each library, by name."""
        self._tracked: dict[int, ScratchDatabase] | None = None
        """The database that had each number when changes were last taken, or that was first to have it."""
        self._written: bytearray | None = None

    def sibling(self, written: bytearray | None = None) -> ScratchStore:
        """Return an empty store that shares this one's engine. With the filter `written`, the databases that
        it gets before `track_changes` have `LoadedRuns`, until they are flushed.
        """
        other = copy.copy(self)
        other.databases, other.libraries, other._tracked = {}, {}, None  # noqa: SLF001
        other._written = written  # noqa: SLF001
        return other

    def track_changes(self) -> None:
        """Record changes from now on, and forget earlier ones."""
        self._tracked = dict(self.databases)
        for database in self.databases.values():
            database.changed_keys = set()

    def take_changes(self) -> tuple[set[tuple[int, bytes]], set[int]]:
        """Return the (database, key) pairs written since the last call, and the databases that were flushed
        or swapped.
        """
        assert self._tracked is not None
        databases = self.databases
        keys = {(number, key) for number, found in databases.items() for key in found.changed_keys or ()}
        replaced = {number for number, old in self._tracked.items() if databases.get(number) is not old}
        self.track_changes()
        return keys, replaced

    def new_database(self) -> ScratchDatabase:
        """Return an empty database that has no number."""
        return ScratchDatabase(next(self._group_ids), self._engine)

    def database(self, number: int) -> ScratchDatabase:
        """Return a database, creating it if needed."""
        if number not in self.databases:
            self.databases[number] = database = self.new_database()
            if self._tracked is not None:
                database.changed_keys = set()
                self._tracked.setdefault(number, database)
            elif self._written:
                database.loaded = LoadedRuns(self._written)
        return self.databases[number]

    def flush_database(self, number: int) -> None:
        """Delete all keys of a database."""
        if (database := self.databases.pop(number, None)) and database.loaded:
            database.loaded.close()
        if database and database.machine.flushed:
            database.machine.erase()

    def rejection(self, cell: Cell | None) -> str:
        """Return why a key cannot be imported, or ""."""
        data = cell and (cell[VALUE] if cell[VALUE].__class__ is bytes else as_string(cell[VALUE]))
        if data is None or data[: len(self._marker)] != self._marker:
            return ""
        return str(data[len(self._marker) :].partition(b"\0")[0].decode(errors="replace"))

    def copy_key(self, source: int, key: bytes, destination: int, new_key: bytes) -> None:
        """Copy an existing key to another database."""
        database = self.database(source)
        cell = database.cell(key)
        assert cell is not None
        self.load(file_of_pieces(destination, database.rdb_pieces(new_key, cell)))

    def load(self, file: RdbFile) -> None:
        """Add the entries of a file. A rejected key gets its TTL too, which a later value may inherit."""
        write_entries(
            file,
            self,
            REPLAY_CLOCK_MS,
            lambda each: self.set_expiry(each.database, each.key, each.expires_ms),
        )

    def set_expiry(self, database: int, key: bytes, expires_ms: int) -> None:
        """Set a key's expiry time in Unix milliseconds, or remove it with 0."""
        command = [b"PEXPIREAT", key, b"%d" % expires_ms] if expires_ms else [b"PERSIST", key]
        self.database(database).execute(command)

    def copy_to(self, sink: Sink, now_ms: int) -> None:
        """Write the libraries, and the keys that have not expired by `now_ms`."""
        for code in self.libraries.values():
            sink.load_library(code)
        for number in sorted(self.databases):
            write_entries(file_of_pieces(number, self._importable_pieces(number, sink, now_ms)), sink, now_ms)

    def _importable_pieces(self, number: int, sink: Sink, now_ms: int) -> Iterator[bytes]:
        """Yield a database in RDB encoding, with the unexpired keys that `sink` wants. Report the keys that
        cannot be imported to `sink` instead.
        """
        database = self.databases[number]
        for key, cell in database.cells():
            if 0 < cell[EXPIRES_MS] <= now_ms or not sink.wants(number, key):
                continue
            if reason := self.rejection(cell):
                sink.reject(number, key, reason)
                continue
            try:
                yield from database.rdb_pieces(key, cell)
            except CommandError as error:
                sink.reject(number, key, error.text.decode(errors="replace"))

    def close(self) -> None:
        """Release the engine."""
        self._engine.close()

    # -- the methods of `Sink`

    def wants(self, database: int, key: bytes) -> bool:
        """Return True, because a selected key may be computed from any other."""
        return True

    def put_run(self, database: int, run: Sequence[SmallValue]) -> None:
        """Replace the keys of a run."""
        for values in by_form({each[0]: each for each in run}.values()):
            if len(values) < MIN_BLOCK_KEYS or not self.database(database).put_block(values):
                for key, expires_ms, data, is_dump in values:
                    if is_dump:
                        self.put_dump(database, key, expires_ms, data)
                    else:
                        self.database(database).put_string(key, data, expires_ms)

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with a DUMP payload."""
        if dump[0] == STRING_TYPE and len(dump) <= SMALL_VALUE_BYTES:
            with suppress(FormatError):
                data = Reader(dump[1:-FOOTER_BYTES]).string()
                self.database(database).put_string(key, data, expires_ms)
                return
        restore = [b"RESTORE", key, b"%d" % expires_ms, dump, b"REPLACE", b"ABSTTL"]
        if self.database(database).execute(restore).startswith(b"-"):
            self.put_commands(database, key, expires_ms, [restore])  # This marks the key with the error.

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        """Replace a key with the value that the commands build."""
        run = self.database(database).execute
        run([b"DEL", key])
        for command in commands:
            # XCLAIM would reduce a delivery time to the present. The key has no TTL yet.
            now_ms = int(time.time() * 1000) if command[0] == b"XCLAIM" else REPLAY_CLOCK_MS
            if (reply := run(list(command), now_ms)).startswith(b"-"):
                self.reject(database, key, reply[1:-2].decode(errors="replace"))
                break
        if expires_ms:
            run([b"PEXPIREAT", key, b"%d" % expires_ms])

    def load_library(self, code: bytes) -> None:
        """Add or replace a function library."""
        try:
            self.libraries[name_of(code).encode()] = code
        except LibraryError:
            self.libraries[code.partition(b"\n")[0]] = code  # The destination gives the reason.

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Mark a key as one that cannot be imported. It keeps its TTL, and an earlier reason."""
        found = self.database(database)
        if not self.rejection(found.cell(key)):
            found.execute([b"SET", key, b"%b%b\0" % (self._marker, reason.encode()), b"KEEPTTL"])
