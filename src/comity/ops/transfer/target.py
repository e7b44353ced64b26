"""The destination of an import or a restore. It writes and compares keys, and reports those that fail."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import chain, compress, starmap
from operator import not_
from typing import Any

import redis

from comity.formats.errors import FormatError
from comity.formats.resp import as_mapping
from comity.ops.transfer.blocks import BlockPacker
from comity.ops.transfer.connection import BulkConnection, Command, is_error
from comity.ops.transfer.equality import Expected, ValueReader
from comity.ops.transfer.evictions import CLOCK_MARGIN_MS, EvictionCheck
from comity.ops.transfer.gossip_replicas import SCAN_KEYS, GossipReplicas
from comity.ops.transfer.payloads import (
    is_portable,
    needs_restore,
    payload_commands,
    small_value,
    string_payload,
)
from comity.ops.transfer.pins import Pins
from comity.ops.transfer.report import NO_DATABASE, ImportReport, Rejection
from comity.ops.transfer.sample import WrittenSample
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.spool import Rewindable
from comity.ops.transfer.staging import Staging, is_staged_name
from comity.ops.transfer.stored_rejections import StoredRejections
from comity.ops.transfer.target_limits import TargetLimits
from comity.ops.transfer.target_links import TargetLinks, is_unknown
from comity.ops.transfer.transactions import Transaction, results_of
from comity.ops.transfer.writer import BATCH_BYTES, BATCH_COMMANDS, PipelinedWriter, Write
from comity.store.compat.glob import matcher
from comity.store.engines.layout import Cell
from comity.store.rdb.runs import MAX_RUN_VALUE_BYTES, SmallValue
from comity.store.rdb.skipping import PLAIN_TYPES
from comity.store.state.probe_keys import SUFFIX, is_probe_key
from comity.store.types.data_type import replacing
from comity.store.types.registry import TYPES, type_of

MAX_RESTORE_BYTES = 1 << 20
"""Larger collections are written in chunks, so that no command keeps the destination busy for long."""
ZERO_CHECKSUM = b"\0" * 8
"""An all-zero DUMP checksum, which comity accepts without verifying it."""
REPEATABLE_COMMANDS = {b"DEL", b"PEXPIREAT", *(name for each in TYPES for name in each.copying.repeatable)}
"""The commands with which a part of a large value can be written twice."""

Commands = Iterable[Command] | Callable[[], Iterable[Command]]
"""The commands that build a value, or a function that returns them each time the value must be written."""


class Target:
    """Writes imported keys to the destination, in the order of the calls.

    Every `database` argument is the database's number in the source.
    """

    def __init__(
        self,
        options: Mapping[str, Any] | Sequence[Mapping[str, Any]],
        *,
        match: bytes = b"*",
        databases: Mapping[int, int] | None = None,
        dry_run: bool = False,
        master_name: str = "",
        waiting: Callable[[str], None] | None = None,
        restoring: bool = False,
        keyspace: str = "",
    ) -> None:
        """Connect with redis-py's connection `options`, or with the first of several sets that works.

        `databases` maps the source's numbers to the destination's. None selects all, with their own numbers.
        With `waiting`, calls wait for an unavailable destination without limit, and pass it the reason about
        ten times a second. It may raise to give up, and must not call the target. Such a follower also
        replaces values atomically where it can; see `staging` and `unfinished`. With `restoring`, the caller
        checks the result itself.

        Calls raise `TargetReplacedError` once a database, or the named `keyspace`, is swapped or dropped.
        That does not hold for a follower, which repeats its source's swaps and drops.
        """
        self.match, self.dry_run = match, dry_run
        self.report = ImportReport()
        self.may_have_written = False
        """Whether any key has been accepted for writing."""
        self._databases, self._matches = databases, matcher(match)
        pins = Pins() if waiting else Pins(None if databases is None else [*databases.values()], keyspace)
        self._links = TargetLinks(
            [options] if isinstance(options, Mapping) else options, master_name, waiting, pins
        )
        self.limits = TargetLimits(self._links, restoring=restoring)
        self._writer = PipelinedWriter(self._links, self.limits, fences_all=restoring or waiting is not None)
        self.unfinished = self._writer.unfinished
        self.stored_rejections = StoredRejections(self._writer.lists)
        self._staging = Staging(self._links, self.limits, self._writer)
        self._replicas = GossipReplicas(self._links, self.limits, self.report)
        self._is_following = waiting is not None
        self._history = self.limits.history()
        # Reading every key would make a cutover's pause grow with the data.
        may_read_all = not (dry_run or restoring or self._is_following)
        self._evictions = EvictionCheck(self._links, self.limits, may_read_all=may_read_all)
        self._sample = WrittenSample()
        self._packers: dict[int, BlockPacker] = {}
        self._database_errors: dict[int, str] = {}
        """The result of `_database_error` for each database that was tried, by the destination's number."""
        self._bytes_by_keyspace: Counter[bytes] = Counter()
        """The bytes that a dry run would have written, by keyspace."""

    @property
    def servers(self) -> SourceServers:
        """The destination's masters."""
        return self._links.servers

    def greet(self, command: Command) -> None:
        """Begin every connection to the destination with a command."""
        self.flush()
        self._links.greet(command)

    @property
    def takes_stores(self) -> bool:
        """Whether an import copies etcd's stores: to comity, if it selects every key of every database."""
        return self.limits.is_comity and self.match == b"*" and self._databases is None

    def copy_stores(self, keyspaces: Iterable[bytes]) -> None:
        """Name the source's etcd stores that are copied. Only theirs are listed and changed here."""
        self.flush()
        self._links.reach_stores()
        self.limits.copied_stores = set(keyspaces)

    @property
    def _open_stores(self) -> list[bytes]:
        return sorted(self.limits.stores & self.limits.copied_stores)

    def pin(self) -> bool:
        """Pin `only_database` now, instead of on first use. Return whether the cluster supports that."""
        self._database_error(self.only_database)
        return bool(self._links.pins.identities)

    def take_connection(self) -> BulkConnection:
        """Return a pinned connection to `only_database` that nothing else uses. The caller must close it."""
        self.flush()
        return self._links.take_connection(self.only_database)

    def check_unpinned(self) -> None:
        """Raise `TargetReplacedError` if a database without a pin has been swapped."""
        self._links.pins.check_unpinned(partial(self.call, 0))

    def read_keyspaces(self) -> None:
        """Learn of a keyspace that was created before the first write."""
        self.limits.read_keyspaces()
        self._history = self.limits.history()

    # -- selection

    def database_for(self, database: int) -> int | None:
        """Return the destination's number for a database, or None if it is not selected."""
        return database if self._databases is None else self._databases.get(database)

    @property
    def only_database(self) -> int:
        """The selected database, if there is exactly one, as in a restore."""
        (database,) = list(self._databases or ())
        return database

    def wants(self, database: int, key: bytes) -> bool:
        """Return whether a key is selected for the import."""
        if self.database_for(database) is None:
            self.report.skipped_databases.add(database)
            return False
        return (self.match == b"*" or bool(self._matches(key))) and not is_probe_key(key)

    # -- writing

    def put_run(self, database: int, run: Sequence[SmallValue]) -> int:
        """Replace the selected keys of a run (see `store.rdb.runs`), and return their number."""
        now_ms, takes_all = time.time() * 1000, self.match == b"*" and self.database_for(database) is not None
        run = [
            each
            for each in run
            if ((takes_all and not each[0].endswith(SUFFIX)) or self.wants(database, each[0]))
            and not 0 < each[1] <= now_ms
        ]
        if not (count := len(run)):
            return 0
        number, is_writable = self._number(database), not (self.dry_run or self._database_error(database))
        if not (is_writable and self.limits.all_take_blocks()):
            fits = [is_writable and self._takes_blocks(database, each[0]) for each in run]
            for key, expires_ms, data, is_dump in compress(run, map(not_, fits)):
                if is_dump or not self._writer.fences_all:
                    self.put_dump(database, key, expires_ms, data if is_dump else string_payload(data))
                else:
                    self.put_string(database, key, expires_ms, data)
            run = list(compress(run, fits))
        for key, expires_ms, _, _ in run if self._evictions.lists_keys else ():
            self._evictions.expect(number, key, expires_ms)
        if run:
            self.may_have_written = True
            self._queue_values(database, run)
        return count

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with a DUMP payload. `expires_ms` is in Unix milliseconds, or 0 for no expiry."""
        if not self._admits(database, key, expires_ms):
            return
        number = self._number(database)
        keyspace = self.limits.keyspace_of(number, key)
        fits = len(dump) <= MAX_RESTORE_BYTES or len(dump) <= self.whole_payload_bytes(database, key)
        restorable = self.limits.supports_restore(keyspace) and fits
        wants_restore = self.limits.is_comity if needs_restore(dump) else restorable and not self.dry_run
        if not wants_restore or not is_portable(dump):
            self._put_decoded(database, key, expires_ms, dump)
            return
        command = _restore_command(key, expires_ms, dump)
        if objection := self.limits.objection(keyspace, command, len(dump)):
            self.reject(database, key, objection)
        elif self.dry_run:
            self._bytes_by_keyspace[keyspace] += len(key) + len(dump)
            self._record(database, key, "")
        elif (
            len(dump) <= MAX_RUN_VALUE_BYTES and dump[0] in PLAIN_TYPES and self.limits.takes_blocks(keyspace)
        ):
            self._queue_values(database, [(key, expires_ms, command[3], True)])
        else:
            self._writer.add(number, self._restore_write(database, key, expires_ms, dump), len(dump))

    def whole_payload_bytes(self, database: int, key: bytes) -> int:
        """Return up to what size a follower must use `put_dump` to change a key atomically, or 0."""
        return self.limits.whole_payload_bytes(self._number(database), key) if self._is_following else 0

    def put_string(self, database: int, key: bytes, expires_ms: int, value: bytes) -> None:
        """Replace a key with a small string. This costs both sides much less than `put_dump`."""
        if self.dry_run:
            self.put_dump(database, key, expires_ms, string_payload(value))
            return
        if not self._admits(database, key, expires_ms):
            return
        number = self._number(database)
        keyspace, size = self.limits.keyspace_of(number, key), len(key) + len(value)
        if objection := self.limits.objection(keyspace, (b"SET", key, value), size):
            self.reject(database, key, objection)
        elif self._writer.fences_all and self.limits.takes_blocks(keyspace):  # See `_write_alone`.
            self._queue_values(database, [(key, expires_ms, value, False)])
        else:
            self._writer.add(number, self._set_write(database, key, expires_ms, value), size)

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Commands) -> None:
        """Replace a key with the value that the commands build."""
        if self._admits(database, key, expires_ms):
            self._replace(database, key, expires_ms, commands)

    def put_cell(self, database: int, key: bytes, cell: Cell) -> None:
        """Replace a key with a stored record, or delete it if that has expired."""
        value, _, expires_ms = cell
        if not (self._takes_blocks(database, key) and (small := small_value(key, cell))):
            self.put_commands(database, key, expires_ms, partial(type_of(value).rebuild, key, value))
        elif self._admits(database, key, expires_ms):
            self._queue_values(database, [small])
        if 0 < expires_ms <= time.time() * 1000:
            self.delete(database, key)

    def delete(self, database: int, key: bytes) -> None:
        """Delete a key."""
        if not self.wants(database, key):
            return
        done = partial(self._record, database, key, keys=0)
        if self.dry_run or self._database_error(database):
            done("")
        else:
            self._queue(database, key, [(b"DEL", key)], done, len(key))

    def edit(
        self,
        database: int,
        key: bytes,
        commands: Sequence[Command],
        done: Callable[[list[Any] | None], object],
        *,
        is_one_write: bool = False,
        may_be_missing: bool = False,
    ) -> None:
        """Queue commands that change a key, to be executed at most once, and atomically if possible.

        `done` gets the replies, or None if there are none, and returns whether the key is up to date. If not,
        write the whole key again. `done` must not call the target. `may_be_missing` says that the key may
        have expired, so that the commands would create part of a value.
        """
        number = self._number(database)
        if self.report.is_rejected(database, key) or (
            not is_one_write and self.whole_payload_bytes(database, key)
        ):
            done(None)
            return
        self._sample.discard(database, key)
        transacts = not is_one_write and self._writer.can_transact(number, key)

        def finish(replies: list[Any]) -> None:
            replies = results_of(replies[0]) if transacts else replies
            if done(None if any(map(is_unknown, replies)) else replies):
                self.unfinished.discard(number, key)
            elif not all(map(is_error, replies)):
                self.unfinished.add(number, [key])

        size = sum(len(word) for command in commands for word in command)
        is_whole = (is_one_write or transacts) and not may_be_missing
        requests = [Transaction(commands)] if transacts else commands
        self._writer.add(number, Write(key, requests, finish, is_repeatable=False, is_whole=is_whole), size)

    def load_library(self, code: bytes) -> None:
        """Load a function library, replacing one of the same name."""
        header = code.partition(b"\n")[0]
        if self.dry_run:
            error = "" if header.lower().startswith(b"#!lua") else "only Lua libraries are supported"
        else:
            error = self.administer(b"FUNCTION", b"LOAD", b"REPLACE", code)
        if error:
            self.report.reject(NO_DATABASE, header, error)
        else:
            self.report.withdraw_rejection(NO_DATABASE, header)

    def delete_library(self, name: bytes) -> None:
        """Delete a function library from the masters that have it."""
        if (error := self.administer(b"FUNCTION", b"DELETE", name)) and name in self.libraries():
            self.report.reject(NO_DATABASE, b"library " + name, error)

    def administer(self, *args: bytes) -> str:
        """Wait for pending writes, then execute an idempotent command on every master, unless this is a dry
        run. Return the first error message, or "" if there is none.
        """
        self.flush()
        return "" if self.dry_run else _first_error(self._links.on_masters(0, args).values())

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

    def forget(self, database: int) -> None:
        """Expect none of the values that were written to a database, as after a swap."""
        self.flush()
        for key in [value[1] for value in self._sample if value[0] == database]:
            self._sample.discard(database, key)

    @property
    def has_queued_writes(self) -> bool:
        """Whether a batch has been begun, and not yet sent. Every read sends it."""
        return self._writer.has_queued_writes

    def flush(self) -> None:
        """Wait until all writes are done."""
        self._writer.flush()

    # -- reading, which first waits for all writes

    def call(self, database: int, *args: bytes) -> Any:
        """Return the reply to an idempotent command. Database 0 may be named even if it is not selected."""
        self.flush()
        return self._links.call(self.database_for(database) or 0, args)

    def read(self, database: int, commands: Sequence[Command]) -> list[Any]:
        """Return the replies to a pipeline of idempotent commands."""
        self.flush()
        return self._links.repeat(self._number(database), commands) if commands else []

    def key_databases(self) -> list[int]:
        """Return the selected databases that may have keys in the destination."""
        self.flush()
        numbers = sorted(
            {*self._links.databases(), *self.limits.gossip_keyspaces(), *([0] if self._open_stores else [])}
        )
        if self._databases is None:
            return numbers
        return [database for database, number in self._databases.items() if number in numbers]

    def key_count(self) -> int:
        """Return the number of keys that the destination has in the selected databases."""
        numbers = map(self._number, self.key_databases())
        sizes = (size for each in numbers for size in self._links.on_masters(each, (b"DBSIZE",)).values())
        return sum(size for size in sizes if not is_error(size))

    def keys(self, database: int) -> Iterator[list[bytes]]:
        """Yield the selected keys of all masters and gossip replicas, in batches, some more than once."""
        if self._database_error(database):
            return
        yield from self.scan(database, self.match)
        for name in () if self._number(database) else self._open_stores:
            yield from self.scan(database, name + b":*")
        self.flush()
        for keys in self._replicas.keys(self._number(database), self.match):
            if batch := [key for key in keys if self.wants(database, key)]:
                yield batch

    def scan(self, database: int, pattern: bytes) -> Iterator[list[bytes]]:
        """Yield the masters' keys that match a pattern, in batches. A failover starts the scan again."""
        links, number = self._links, self._number(database)
        seen_interruptions, cursors = -1, {self.servers.masters[0]: b"0"}
        while cursors:
            self.flush()
            if seen_interruptions != links.interruptions:  # A cursor is valid only on its own server.
                seen_interruptions, cursors = links.interruptions, dict.fromkeys(self.servers.masters, b"0")
            master, cursor = next(iter(cursors.items()))
            scan = b"SCAN", cursor, b"MATCH", pattern, b"COUNT", b"%d" % SCAN_KEYS
            (reply,) = links.repeat(number, [scan], master)
            if seen_interruptions != links.interruptions:
                continue
            if is_error(reply):
                raise reply
            cursors[master] = reply[0]
            if reply[0] == b"0":
                del cursors[master]
            for key in filter(is_staged_name, reply[1]) if self._is_following else ():
                self._delete_now(number, key)
            if batch := [key for key in reply[1] if not is_probe_key(key)]:
                yield batch

    def delete_from_replicas(self, database: int, keys: Sequence[bytes]) -> None:
        """Delete keys that `keys` has listed where `delete` may not reach them: on other gossip replicas."""
        self._replicas.delete(self._number(database), keys)

    def can_list_more(self) -> bool:
        """Return whether `keys` would now reach a gossip replica that it has reported as missed."""
        self.flush()
        return self._replicas.have_returned()

    def holds(self, database: int, values: Sequence[tuple[bytes, int, bytes]]) -> list[bool]:
        """Return for each key, expiry time and DUMP payload whether the destination is known to have them.

        Such a key counts as arrived, so an earlier rejection of it is withdrawn.
        """
        return self.holds_values(database, list(starmap(Expected.of_payload, values)))

    def holds_cells(self, database: int, cells: Iterable[tuple[bytes, Cell]]) -> list[bool]:
        """Like `holds`, for keys with stored records of any size."""
        return self.holds_values(database, list(starmap(Expected.of_cell, cells)))

    def holds_values(self, database: int, values: Sequence[Expected]) -> list[bool]:
        """Like `holds`, for values in any form."""
        if self._database_error(database):
            return [False] * len(values)
        self.flush()
        found = list(map(bool, ValueReader(self._links, self._number(database)).compare(values)))
        for each in compress(values, found):
            self._sample.discard(database, each.key)
            self.report.withdraw_rejection(database, each.key)
        return found

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library, by name. It is empty if the masters disagree."""
        self.flush()
        lists = []
        for reply in self._links.on_masters(0, (b"FUNCTION", b"LIST", b"WITHCODE")).values():
            rows = () if is_error(reply) else map(as_mapping, reply)
            lists.append({row[b"library_name"]: row[b"library_code"] for row in rows})
        merged = {name: code for each in lists for name, code in each.items()}
        return {name: code * all(each.get(name) == code for each in lists) for name, code in merged.items()}

    def detect_lost_writes(self) -> bool:
        """Return whether writes may have been lost or overtaken since the last call, because an asynchronous
        destination has restarted or failed over, or an unknown outcome could not be fenced off.
        """
        self.flush()
        before, self._history = self._history, self.limits.history()
        is_unfenced, self._links.has_unfenced_writes = self._links.has_unfenced_writes, False
        has_changed = any(before.get(part, value) != value for part, value in self._history.items())
        return has_changed or (is_unfenced and self._writer.fences_all)

    # -- finishing

    def verify(self) -> None:
        """Wait for all writes. Then read back a sample, and report whether the destination evicted keys.

        A dry run instead reports the keyspaces whose data would exceed their `maxmemory`.
        """
        self.flush()
        for keyspace, size in self._bytes_by_keyspace.items():
            if 0 < (limit := self.limits.memory_bytes(keyspace)) < size:
                reason = f"the data needs at least {size:,} bytes, and maxmemory is {limit:,}"
                self.report.reject(NO_DATABASE, b"keyspace " + keyspace, reason)
        if self.dry_run:
            return
        self.check_unpinned()
        self.report_evictions()
        if not self._is_following and self.detect_lost_writes():
            reason = (
                "it restarted or changed its masters, and may have lost keys; import again with --overwrite"
            )
            self.report.reject(NO_DATABASE, b"destination", reason)
        for database in {value[0] for value in self._sample}:
            values = [Expected.of_payload(*value[1:]) for value in self._sample if value[0] == database]
            reader = ValueReader(self._links, self._number(database), CLOCK_MARGIN_MS)
            for each, is_equal in zip(values, reader.compare(values), strict=True):
                if is_equal is False and not 0 < each.expires_ms <= time.time() * 1000 + CLOCK_MARGIN_MS:
                    self.report.add_difference(database, each.key)

    def report_evictions(self) -> None:
        """Report whether the destination has evicted keys since the import began, or does not say."""
        self.flush()
        if self._evictions.is_unknown():
            reason = "the destination denies INFO or omits evicted_keys, so it may have evicted keys"
            self.report.reject(NO_DATABASE, b"evictions", reason)
        else:
            self.report.withdraw_rejection(NO_DATABASE, b"evictions")
        if reason := self._evictions.problem():
            self.report.reject(NO_DATABASE, b"maxmemory", reason)

    def close(self) -> None:
        """Close the connections and the report."""
        self._links.close()
        self._evictions.close()
        self.report.close()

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
                self._links.call(number, (b"PING",))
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
        else:
            self.may_have_written = not self.dry_run
            self._evictions.expect(self._number(database), key, expires_ms)
        return not error

    def _record(self, database: int, key: bytes, error: str, keys: int = 1) -> None:
        """Record the outcome of a write: a rejection if `error` is set, or else `keys` more imported keys.

        A follower deletes a rejected key, whose earlier value would look current. No batch is in flight then.
        """
        self._sample.discard(database, key)
        if error or not keys:
            self._evictions.forget(self._number(database), key)
        if error:
            self.report.reject(database, key, error)
            deletes = self._is_following and keys and not self._database_error(database)
            if deletes and self.stored_rejections.add(Rejection(database, key, error)):
                self._delete_now(self._number(database), key)
        else:
            self.unfinished.discard(self._number(database), key)
            self.report.add_keys(database, [key] * keys)
            self.report.withdraw_rejection(database, key)

    def _delete_now(self, number: int, key: bytes) -> None:
        """Delete a key of the destination's database `number`, while no batch is in flight."""
        if not _first_error(self._writer.run(number, key, [(b"DEL", key)], repeatable=True)):
            self.unfinished.discard(number, key)

    def _takes_blocks(self, database: int, key: bytes) -> bool:
        if self.dry_run or (number := self.database_for(database)) is None:
            return False
        return self.limits.takes_blocks(self.limits.keyspace_of(number, key))

    def _queue_values(self, database: int, values: Sequence[SmallValue]) -> None:
        if database not in self._packers:
            alone, written = partial(self._write_alone, database), partial(self._record_block, database)
            self._packers[database] = BlockPacker(self._links, self._number(database), alone, written)
        self._writer.add_values(self._packers[database], values)

    def _record_block(self, database: int, values: Sequence[SmallValue]) -> None:
        keys = [each[0] for each in values]
        self.unfinished.discard(self._number(database), *keys)
        self.report.add_keys(database, keys)
        self._sample.offer(database, values)

    def _write_alone(self, database: int, value: SmallValue) -> Write:
        """The user of a plain import may lack SET, and that of a follower or a restore may lack RESTORE."""
        key, expires_ms, data, is_dump = value
        if is_dump or not self._writer.fences_all:
            return self._restore_write(database, key, expires_ms, data if is_dump else string_payload(data))
        return self._set_write(database, key, expires_ms, data)

    def _set_write(self, database: int, key: bytes, expires_ms: int, value: bytes) -> Write:
        keyspace = self.limits.keyspace_of(self._number(database), key)

        def done(replies: list[Any]) -> None:
            self._record(database, key, error := _first_error(replies))
            if not error and (self.limits.supports_restore(keyspace) or not self.limits.is_comity):
                self._sample.offer(database, [(key, expires_ms, value, False)])

        return Write(key, list(replacing(key, expires_ms, [(b"SET", key, value)])), done)

    def _restore_write(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> Write:
        done = partial(self._restored, database, key, expires_ms, dump)
        return Write(key, [_restore_command(key, expires_ms, dump)], lambda each: done(_first_error(each)))

    def _restored(self, database: int, key: bytes, expires_ms: int, dump: bytes, error: str) -> None:
        """Record the result of RESTORE. If it failed, write the elements: there may be too many for one
        command, or the destination may not know the encoding.
        """
        if error and not needs_restore(dump):
            try:
                commands = payload_commands(key, dump)
                error = self._write_in_chunks(database, key, expires_ms, lambda: commands)
            except FormatError as cause:
                error = str(cause)
        self._record(database, key, error)
        if not error and (len(dump) <= MAX_RESTORE_BYTES or needs_restore(dump)):
            self._sample.offer(database, [(key, expires_ms, dump, True)])

    def _put_decoded(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Replace a key with the value in a DUMP payload, using ordinary commands instead of RESTORE."""
        try:
            commands = payload_commands(key, dump)
        except FormatError as error:
            self.reject(database, key, str(error))
        else:
            self._replace(database, key, expires_ms, lambda: commands)

    def _queue(
        self, database: int, key: bytes, commands: list[Command], done: Callable[[str], None], size: int
    ) -> None:
        number = self._number(database)
        if len(commands) > 1 and self._is_following and self._writer.can_transact(number, key):
            write = Write(key, [Transaction(commands)], lambda each: done(_first_error(results_of(*each))))
        else:
            write = Write(key, commands, lambda each: done(_first_error(each)), is_whole=len(commands) == 1)
        self._writer.add(number, write, size)

    def _replace(self, database: int, key: bytes, expires_ms: int, commands: Commands) -> None:
        """Queue the commands if they are few, and otherwise write them now, in chunks."""
        number = self._number(database)
        keyspace = self.limits.keyspace_of(number, key)
        may_stage = self._is_following and self.limits.supports_once(number, key)
        rest = iter(commands() if callable(commands) else commands)
        first: list[Command] = []
        size = 0
        for command in rest:
            first.append(command)
            size += sum(map(len, command))
            if objection := self.limits.objection(keyspace, command, size):
                self.reject(database, key, objection)
                return
            if command[0] == b"SET" and not self.dry_run:  # It is the whole value.
                continue
            if self.dry_run or may_stage or size >= BATCH_BYTES or len(first) >= BATCH_COMMANDS:
                self.flush()
                with closing(Rewindable(begun := chain(first, rest))) as kept:
                    again = commands if callable(commands) else kept
                    attempt = begun if callable(commands) or self.dry_run else None
                    self._record(
                        database, key, self._write_in_chunks(database, key, expires_ms, again, attempt)
                    )
                return
        if not self.dry_run:  # It gets here if the value has vanished from the source.
            whole = list(self._replacing(key, expires_ms, first))
            self._queue(database, key, whole, partial(self._record, database, key), size)

    def _replacing(self, key: bytes, expires_ms: int, commands: Iterable[Command]) -> Iterator[Command]:
        """Return the commands that replace a key, in the form that the destination reads."""
        found = replacing(key, expires_ms, commands)
        return found if self.limits.is_comity else map(self.limits.adapted, found)

    def _write_in_chunks(
        self,
        database: int,
        key: bytes,
        expires_ms: int,
        commands: Callable[[], Iterable[Command]],
        begun: Iterator[Command] | None = None,
    ) -> str:
        """Write a value of any size while no batch is in flight. Return the error message, or "".

        `begun` is the first attempt, if the caller has started to read the commands.
        """
        error = self._write_once(database, key, expires_ms, begun or commands())
        patience = self._links.patience()
        while self._links.is_transient(error):
            patience.pause(error)
            error = self._write_once(database, key, expires_ms, commands())
        return str(error)

    def _write_once(
        self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]
    ) -> str | redis.ResponseError:
        """Write a value group by group. Return the first error or objection, or ""."""
        number = self._number(database)
        keyspace = self.limits.keyspace_of(number, key)
        is_staged = self._is_following and not self.dry_run and self._staging.begin(number, key)
        groups = self._checked(keyspace, self._replacing(key, 0 if is_staged else expires_ms, commands))
        if self.limits.has_value_limit(keyspace):  # A value that does not fit must leave the old one alone.
            groups = list(groups)
            groups = [each for each in groups if each[2]] or groups
        if not (is_staged or self.dry_run):
            self.unfinished.add(number, [key])
        error: str | redis.ResponseError = ""
        size, is_partial = 0, False
        for group, size_so_far, objection in groups:
            size, error = size_so_far, objection
            if not error and is_staged:
                error = self._error_in(self._staging.add(group))
            elif not error and not self.dry_run:
                repeatable = all(command[0] in REPEATABLE_COMMANDS for command in group)
                error = self._error_in(replies := self._writer.run(number, key, group, repeatable=repeatable))
                is_partial = is_partial or not all(map(is_error, replies))
            if error:
                break
        if is_staged and (error := error or self._error_in(self._staging.finish(expires_ms))):
            self._staging.discard()
        elif error and is_partial:
            self._delete_now(number, key)
        elif not error and self.dry_run:
            self._bytes_by_keyspace[keyspace] += len(key) + size
        return error

    def _checked(
        self, keyspace: bytes, commands: Iterable[Command]
    ) -> Iterable[tuple[list[Command], int, str]]:
        """Yield each group of commands, the value's size after it, and any objection, which is final."""
        size, objection = 0, ""
        for group in _groups(commands):
            for command in group:
                size += sum(map(len, command[2:])) + self.limits.overhead_bytes(keyspace, command)
                objection = objection or self.limits.objection(keyspace, command, size)
            yield group, size, objection
            if objection:
                return

    def _error_in(self, replies: list[Any]) -> str | redis.ResponseError:
        """Return a transient error, which may have caused the others, or else the first error, or ""."""
        return next(chain(filter(self._links.is_transient, replies), filter(is_error, replies)), "")


def _restore_command(key: bytes, expires_ms: int, dump: bytes) -> Command:
    return b"RESTORE", key, b"%d" % expires_ms, dump[:-8] + ZERO_CHECKSUM, b"REPLACE", b"ABSTTL"


def _first_error(replies: Iterable[Any]) -> str:
    return str(next(filter(is_error, replies), ""))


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
