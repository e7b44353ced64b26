"""The destination of an import. It selects, checks and writes keys, and reports those that do not arrive."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any

import redis

from comity.formats.errors import FormatError
from comity.ops.importer.connection import Command, connection_pool, is_error
from comity.ops.importer.payloads import (
    canonical_value,
    is_portable,
    needs_restore,
    payload_commands,
)
from comity.ops.importer.report import NO_DATABASE, ImportReport
from comity.ops.importer.sample import WrittenSample
from comity.ops.importer.target_limits import TargetLimits
from comity.ops.importer.writer import BATCH_BYTES, BATCH_COMMANDS, PipelinedWriter, Write
from comity.store.compat.glob import matcher
from comity.store.rdb.crc64 import crc64
from comity.store.state.probe_keys import is_probe_key
from comity.store.types.data_type import replacing

MAX_RESTORE_BYTES = 1 << 20
"""Larger collections are written in chunks, so that no command keeps the destination busy for long."""
ZERO_CHECKSUM = b"\0" * 8
"""An all-zero DUMP checksum, which comity accepts without verifying it."""
CLOCK_MARGIN_MS = 5000
"""A key that expires this soon is not read back, because the destination's clock may be ahead."""


class Target:
    """Writes imported keys to the destination, in the order of the calls.

    Every `database` argument is the database's number in the source.
    """

    def __init__(
        self,
        options: Mapping[str, Any],
        *,
        match: bytes = b"*",
        databases: Mapping[int, int] | None = None,
        dry_run: bool = False,
    ) -> None:
        """Connect with redis-py's connection `options`.

        `databases` maps the source's numbers to the destination's. None selects all, with their own numbers.
        """
        self.match, self.dry_run = match, dry_run
        self.report = ImportReport()
        self._options, self._databases, self._matches = options, databases, matcher(match)
        self._writer = PipelinedWriter(options)
        self.limits = TargetLimits(self._writer.connection(0))
        self._evicted_before = self.limits.evicted_keys()
        """The destination's count of evicted keys before the import."""
        self._sample: WrittenSample | None = WrittenSample()
        """The values to read back. None after `execute`, whose commands may have changed them."""
        self._database_errors: dict[int, str] = {}
        """The result of `_database_error` for each database that was tried, by the destination's number."""
        self._bytes_by_keyspace: Counter[bytes] = Counter()
        """The bytes that a dry run would have written, by keyspace."""
        self._clients: dict[int, Any] = {}

    # -- selection

    def database_for(self, database: int) -> int | None:
        """Return the destination's number for a database, or None if it is not selected."""
        return database if self._databases is None else self._databases.get(database)

    def wants(self, database: int, key: bytes) -> bool:
        """Return whether a key is selected for the import."""
        if self.database_for(database) is None:
            self.report.skipped_databases.add(database)
            return False
        return bool(self._matches(key)) and not is_probe_key(key)

    # -- writing

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with a DUMP payload. `expires_ms` is in Unix milliseconds, or 0 for no expiry."""
        if not self._admits(database, key, expires_ms):
            return
        number = self._number(database)
        keyspace = self.limits.keyspace_of(number, key)
        restorable = self.limits.supports_restore(keyspace) and len(dump) <= MAX_RESTORE_BYTES
        if not is_portable(dump) or (not needs_restore(dump) and (self.dry_run or not restorable)):
            self._put_decoded(database, key, expires_ms, dump)
            return
        if self.limits.is_comity:
            payload = dump[:-8] + ZERO_CHECKSUM
        else:
            payload = dump if any(dump[-8:]) else dump[:-8] + crc64(dump[:-8]).to_bytes(8, "little")
        command = (b"RESTORE", key, b"%d" % expires_ms, payload, b"REPLACE", b"ABSTTL")
        if objection := self.limits.objection(keyspace, command, len(dump)):
            self.reject(database, key, objection)
        elif self.dry_run:
            self._bytes_by_keyspace[keyspace] += len(key) + len(dump)
            self._record(database, key, "")
        else:
            done = partial(self._restored, database, key, expires_ms, dump)
            self._writer.add(number, Write(key, [command], done), len(dump))

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        """Replace a key with the value that the commands build."""
        if self._admits(database, key, expires_ms):
            self._replace(database, key, replacing(key, expires_ms, commands))

    def delete(self, database: int, key: bytes) -> None:
        """Delete a key."""
        if not self.wants(database, key):
            return
        done = partial(self._record, database, key, keys=0)
        if self.dry_run or self._database_error(database):
            done("")
        else:
            self._writer.add(self._number(database), Write(key, [(b"DEL", key)], done), len(key))

    def execute(self, database: int, args: Command, key: bytes = b"") -> None:
        """Queue any command, unless its database or `key` is not selected or this is a dry run. An error is
        reported under `key`, or else under the command's name.
        """
        if not self.wants(database, key) if key else self.database_for(database) is None:
            return
        self._sample = None

        def done(error: str) -> None:
            if error:
                self.report.reject(database, key or args[0], error)

        size = max(map(len, args))
        if error := self._database_error(database):
            done(error)
        elif size > self.limits.argument_bytes:
            done(f"value too large: {size:,} bytes (proto-max-bulk-len is {self.limits.argument_bytes:,})")
        elif not self.dry_run:
            self._writer.add(self._number(database), Write(None, [args], done), sum(map(len, args)))

    def load_library(self, code: bytes) -> None:
        """Load a function library, replacing one of the same name."""
        header = code.partition(b"\n")[0]
        if self.dry_run:
            error = "" if header.lower().startswith(b"#!lua") else "only Lua libraries are supported"
        else:
            error = self.administer(b"FUNCTION", b"LOAD", b"REPLACE", code)
        if error:
            self.report.reject(NO_DATABASE, header, error)

    def administer(self, *args: bytes) -> str:
        """Wait for pending writes, then execute an idempotent command unless this is a dry run. Return its
        error message, or "" if there is none.
        """
        self.flush()
        return "" if self.dry_run else self._writer.run(0, [args], repeatable=True)

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Report a key that cannot be imported."""
        if self.wants(database, key):
            self.flush()  # An earlier write of the key would withdraw the rejection.
            self._record(database, key, reason)

    def report_loss(self, database: int | None, name: bytes, reason: str) -> None:
        """Report lost data, unless its key is not selected. `database` is None if `name` is not a key."""
        # The loss is not filed under the key's database, because writing the key would withdraw it.
        if database is None:
            self.report.reject(NO_DATABASE, name, reason)
        elif self.wants(database, name):
            self.report.reject(NO_DATABASE, b"%b in database %d" % (name, database), reason)

    def flush(self) -> None:
        """Wait until all writes are done."""
        self._writer.flush()

    def client(self, database: int) -> Any:
        """Wait for all writes, and return a redis-py client for a database that returns raw replies."""
        self.flush()
        number = self._number(database)
        if number not in self._clients:
            client = redis.Redis(connection_pool=connection_pool({**self._options, "db": number}))
            client.response_callbacks.clear()
            self._clients[number] = client
        return self._clients[number]

    # -- finishing

    def verify(self) -> None:
        """Wait for all writes. Then read back a sample, and report whether the destination evicted keys.

        A dry run instead reports the keyspaces whose data would exceed their `maxmemory`.
        """
        self.flush()
        for keyspace, size in self._bytes_by_keyspace.items():
            if 0 < (limit := self.limits.memory_bytes(keyspace)) < size:
                reason = f"the data has at least {size:,} bytes, and maxmemory is {limit:,}"
                self.report.reject(NO_DATABASE, b"keyspace " + keyspace, reason)
        if self.dry_run:
            return
        if (evicted := self.limits.evicted_keys() - self._evicted_before) > 0:
            reason = f"the destination evicted {evicted:,} keys during the import"
            self.report.reject(NO_DATABASE, b"maxmemory", reason)
        for database, key, expires_ms, dump in self._sample or ():
            found = self._writer.connection(self._number(database)).call(b"DUMP", key)
            horizon_ms = time.time() * 1000 + CLOCK_MARGIN_MS
            if is_error(found) or 0 < expires_ms <= horizon_ms:
                continue
            if (found and canonical_value(found, horizon_ms)) != canonical_value(dump, horizon_ms):
                self.report.add_difference(database, key)

    def close(self) -> None:
        """Close the connections and the report."""
        self._writer.close()
        self.report.close()
        for client in self._clients.values():
            client.connection_pool.disconnect()

    # -- internals

    def _number(self, database: int) -> int:
        """Return the destination's number for a selected database of the source."""
        return database if self._databases is None else self._databases[database]

    def _database_error(self, database: int) -> str:
        """Return why the destination cannot select a database, or ""."""
        number = self._number(database)
        if number not in self._database_errors:
            self.flush()
            try:
                self._writer.connection(number).call(b"PING")
                self._database_errors[number] = ""
            except redis.ResponseError as error:
                self._database_errors[number] = f"the destination has no database {number}: {error}"
        return self._database_errors[number]

    def _admits(self, database: int, key: bytes, expires_ms: int) -> bool:
        """Return whether to write a key: it is selected, has not expired, and its database exists in the
        destination. A missing database is reported as a rejection.
        """
        if not self.wants(database, key) or 0 < expires_ms <= time.time() * 1000:
            return False
        if error := self._database_error(database):
            self._record(database, key, error)
        return not error

    def _record(self, database: int, key: bytes, error: str, keys: int = 1) -> None:
        """Record the outcome of a write: a rejection if `error` is set, or else `keys` more imported keys."""
        if self._sample is not None:
            self._sample.discard(database, key)
        if error:
            self.report.reject(database, key, error)
        else:
            self.report.keys += keys
            self.report.withdraw_rejection(database, key)

    def _restored(self, database: int, key: bytes, expires_ms: int, dump: bytes, error: str) -> None:
        """Record the result of RESTORE. If it failed, write the elements: there may be too many for one
        command, or the destination may not know the encoding.
        """
        if error and not needs_restore(dump):
            try:
                commands = replacing(key, expires_ms, payload_commands(key, dump))
                error = self._write_in_chunks(database, key, commands)
            except FormatError as cause:
                error = str(cause)
        self._record(database, key, error)
        if not error and self._sample is not None:
            self._sample.offer(database, key, expires_ms, dump)

    def _put_decoded(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with the value in a DUMP payload, using ordinary commands instead of RESTORE."""
        try:
            commands = payload_commands(key, dump)
        except FormatError as error:
            self.reject(database, key, str(error))
        else:
            self._replace(database, key, replacing(key, expires_ms, commands))

    def _replace(self, database: int, key: bytes, commands: Iterator[Command]) -> None:
        """Queue the commands if they are few, and otherwise write them now, in chunks."""
        number = self._number(database)
        keyspace = self.limits.keyspace_of(number, key)
        first: list[Command] = []
        size = 0
        for command in commands:
            first.append(command)
            size += sum(map(len, command))
            if objection := self.limits.objection(keyspace, command, size):
                self.reject(database, key, objection)
                return
            if self.dry_run or size >= BATCH_BYTES or len(first) >= BATCH_COMMANDS:
                self.flush()
                self._record(database, key, self._write_in_chunks(database, key, chain(first, commands)))
                return
        self._writer.add(number, Write(key, first, partial(self._record, database, key)), size)

    def _write_in_chunks(self, database: int, key: bytes, commands: Iterable[Command]) -> str:
        """Write a value of any size while no batch is in flight. Return the error message, or ""."""
        number = self._number(database)
        keyspace = self.limits.keyspace_of(number, key)
        size, error, is_partial = 0, "", False
        for group in _groups(commands):
            for command in group:
                size += sum(map(len, command[2:]))
                error = error or self.limits.objection(keyspace, command, size)
            if not error and not self.dry_run:
                repeatable = all(command[0] not in (b"RPUSH", b"XADD", b"XGROUP") for command in group)
                error = self._writer.run(number, group, repeatable=repeatable)
                is_partial = is_partial or not error
            if error:
                break
        if error and is_partial:
            self._writer.run(number, [(b"DEL", key)], repeatable=True)
        elif not error and self.dry_run:
            self._bytes_by_keyspace[keyspace] += len(key) + size
        return error


def _groups(commands: Iterable[Command]) -> Iterator[list[Command]]:
    """Group commands into pipelines that stay well within the work limits of one log entry."""
    group: list[Command] = []
    size = arguments = 0
    for command in commands:
        group.append(command)
        size += sum(map(len, command))
        arguments += len(command)
        if size >= BATCH_BYTES or arguments >= 10 * BATCH_COMMANDS:
            yield group
            group, size, arguments = [], 0, 0
    if group:
        yield group
