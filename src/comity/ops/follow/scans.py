"""The source for a service that forbids PSYNC. It fills the local copy by scanning all keys again and again.

Keyspace notifications, where permitted, bring most changes sooner. They omit some, so only a scan makes the
copy current, and a cutover needs a final one.
"""

import re
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack
from typing import Literal

import redis

from comity.ops.follow import redis_block
from comity.ops.follow.source import Changes, Position, SourceLostKeysError, Stored, WritesNotBlockedError
from comity.ops.importer.aof.scratch import ScratchStore
from comity.ops.importer.identity import first_selected_database
from comity.ops.importer.live_source import RECONNECT_PAUSE_S, selected_scans
from comity.ops.importer.scanner import SourceScanner
from comity.ops.transfer.connection import BulkConnection, Command
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import Address, SourceServers
from comity.ops.transfer.target import Target
from comity.store.command_table import TABLE

MIN_REST_S = 1.0
REST_PER_SCAN = 4
"""Between scans, the source rests this many times as long as a scan takes, and at least `MIN_REST_S`."""
SCRIPT_COMMANDS = (b"EVAL", b"EVALSHA", b"FCALL")

End = Literal["unmarked", "scanning", "confirming", "reached", "passed"]
"""The state of a cutover. Unless the source shows that it had no writes during the final scan, a second scan
must confirm that. The end is "passed" if that scan finds a change.
"""


class ScanSource:
    """A `Source` for the keys that `target` selects. `servers` has been discovered."""

    def __init__(self, servers: SourceServers, target: Target) -> None:
        self._servers, self._target = servers, target
        with ExitStack() as cleanup:
            directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="comity-follow-"))
            self._store = ScratchStore(directory, encrypted=True)
            cleanup.callback(self._store.close)
            self._sink = ScratchSink(self._store)
            self._scanner = SourceScanner(servers, self._sink, target.wants, target.report_loss)
            cleanup.callback(self._scanner.close)
            self._cleanup = cleanup.pop_all()
        self._scan: Iterator[int] | None = None
        """The batches of the scan that is under way."""
        self._notified: Iterator[int] = iter(())
        """The batches of the keys that notifications have named."""
        self._scan_at_s = 0.0
        """When the next scan starts, by the monotonic clock."""
        self._busy_s = 0.0
        """The time that the current scan has taken so far, without the pauses between its batches."""
        self._position = Position()
        self._changes = Changes()
        self._end: End = "unmarked"
        self._has_blocked = self._is_blocked = False
        self._runs: dict[Address, tuple[str, int]] = {}
        """The `run_id` of each master that tells it, and its number of keys, when the last scan began."""

    def advance(self, wait_s: float) -> Changes:
        """Copy a batch of notified keys and a batch of the scan, or wait if there is neither."""
        try:
            is_idle = not self._copy_batches()
        except (redis.RedisError, ValueError) as error:
            is_outage = isinstance(error, redis.ConnectionError | redis.TimeoutError)
            if not is_outage and not self._position.as_of_ms:
                raise
            self._position = self._position._replace(problem=f"cannot read the source: {error}")
            self._servers.close()
            self._scan, self._notified, is_idle = None, iter(()), True
            self._scan_at_s = time.monotonic() + RECONNECT_PAUSE_S
        if is_idle:
            time.sleep(wait_s)
        if not self._position.as_of_ms or self._sink.incomplete:
            return Changes()
        changes, self._changes = self._changes, Changes()
        for database, key in self._store.take_changes()[0]:
            changes.add(database, key)
        return changes

    def position(self) -> Position:
        """Return how current the copy is. That is the start of the last complete scan."""
        loaded_bytes = 0 if self._position.as_of_ms else self._sink.copied_bytes
        return self._position._replace(loaded_bytes=loaded_bytes, is_loading=bool(self._sink.incomplete))

    def databases(self) -> Collection[int]:
        """Return the numbers of the databases that may have keys."""
        return sorted(self._store.databases)

    def keys(self, database: int, start: int = 0) -> Iterator[tuple[bytes, Stored]]:
        """Yield each key of a database once, from the hash `start` on."""
        if (found := self._store.databases.get(database)) is not None:
            for key, cell in found.cells(start):
                yield key, Stored(found.machine.context, cell, self._store.rejection(cell))

    def first_copy(self, database: int) -> None:
        """Return None, because `keys` is the only way."""

    def find(self, database: int, key: bytes) -> Stored | None:
        """Return a key's value, which may have expired, or None."""
        found = self._store.databases.get(database)
        if found is None or (cell := found.cell(key)) is None:
            return None
        return Stored(found.machine.context, cell, self._store.rejection(cell))

    def may_be_moving(self, database: int, key: bytes) -> bool:
        """Return False, because a key is deleted only after a read that has followed the redirections."""
        return False

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library, by name."""
        return dict(self._store.libraries)

    def block_writes(self) -> None:
        """Make every node reject writes until the operator lifts the block."""
        redis_block.block(self._servers)
        self._has_blocked = True

    def mark_end(self) -> None:
        """Abandon the current scan, and start the final one."""
        self._end, self._scan, self._scan_at_s = "scanning", None, 0.0
        self._is_blocked, self._has_blocked = self._has_blocked, False  # An earlier block may be lifted.

    def confirm_end(self) -> bool:
        """Return whether the final scan is complete. Raise `WritesNotBlockedError` if clients still write."""
        if self._end == "passed":
            raise WritesNotBlockedError("the source's keys changed after its writers should have stopped")
        blocked = self._servers.masters if self._is_blocked else ()
        return self._end == "reached" and redis_block.has_kept_block(self._servers, blocked)

    def close(self) -> None:
        """Restore the source's settings, disconnect, and delete the copy."""
        self._cleanup.close()
        self._servers.close()

    def _copy_batches(self) -> bool:
        """Return whether there was anything to do."""
        has_notified = bool(self._position.as_of_ms) and not self._position.problem and self._copy_notified()
        began_s = time.monotonic()
        if self._scan is None:
            if began_s < self._scan_at_s:
                return has_notified
            self._scan, self._busy_s = self._scan_all(), 0.0
        if next(self._scan, None) is None:
            self._scan = None
        self._busy_s += time.monotonic() - began_s
        return True

    def _copy_notified(self) -> bool:
        """Copy a batch of notified keys, and return whether there was one."""
        if next(self._notified, None) is not None:
            return True
        self._notified = self._scanner.copy_notified()
        return next(self._notified, None) is not None

    def _scan_all(self) -> Iterator[int]:
        """Scan all keys, one batch at a time, and note what the scan has established."""
        servers, scanner = self._servers, self._scanner
        began_ms, changes = int(time.time() * 1000), scanner.changes
        servers.discover()
        self._check_for_restarts()
        scanner.track_changes()
        self._position = self._position._replace(problem="")
        layout, writes = servers.layout, self._writes()
        has_new_libraries = self._copy_libraries()
        yield from scanner.copy_all(selected_scans(servers, self._target))
        servers.discover()
        if layout != servers.layout:  # A key may have moved to a master that had already been scanned.
            return
        is_quiet = None not in writes and writes == self._writes()
        if self._end == "scanning":
            self._end = "reached" if is_quiet else "confirming"
        elif self._end == "confirming":
            self._end = "passed" if has_new_libraries or scanner.changes != changes else "reached"
        self._complete_scan(began_ms, final_scans=2 if None in writes else 1)

    def _check_for_restarts(self) -> None:
        for master in self._servers.masters:
            connection = self._servers.connection(master)
            run = connection.info(b"server").get("run_id")
            if run is None or connection.info(b"persistence").get("loading") == "1":
                continue
            keys = sum(map(int, re.findall(r"\bkeys=(\d+)", " ".join(connection.info(b"keyspace").values()))))
            earlier_run, earlier_keys = self._runs.get(master, (run, 0))
            if run != earlier_run and 2 * keys < earlier_keys:
                raise SourceLostKeysError
            self._runs[master] = run, keys

    def _complete_scan(self, began_ms: int, final_scans: int) -> None:
        if not self._position.as_of_ms:
            self._store.track_changes()
            self._changes.everything = True
        selects_all = self._target.database_for(first_selected_database(self._target) + 1) is not None
        if self._servers.unlisted_databases and selects_all:
            self._changes.losses.append((NO_DATABASE, b"other databases", self._servers.unlisted_databases))
        self._position = Position(began_ms, final_scan_s=final_scans * round(self._busy_s + 0.01, 2))
        if self._end != "confirming":
            self._scan_at_s = time.monotonic() + max(MIN_REST_S, REST_PER_SCAN * self._busy_s)

    def _copy_libraries(self) -> bool:
        """Return whether they have changed."""
        store, before = self._store, self.libraries()
        found, failure = self._scanner.read_libraries()
        if failure:
            self._changes.losses.append((NO_DATABASE, b"function libraries", failure))
        else:
            store.libraries.clear()
        for code in sorted(found):
            store.load_library(code)
        return store.libraries != before

    def _writes(self) -> list[object]:
        return [
            "blocked" if self._is_blocked and redis_block.is_blocked(each) else _writes_so_far(each)
            for each in map(self._servers.connection, self._servers.masters)
        ]


def _writes_so_far(connection: BulkConnection) -> object:
    """Return a value that changes with every write to a server, or None if there is no such value."""
    calls = {}
    for field, statistics in (found := connection.info(b"commandstats")).items():
        name = field.removeprefix("cmdstat_").partition("|")[0].upper().encode()
        if name in SCRIPT_COMMANDS or name not in TABLE or "write" in TABLE[name].flags:
            calls[field] = statistics.partition(",")[0]
    return calls if any(field.startswith("cmdstat_") for field in found) else None


class ScratchSink:
    """The `KeySink` that writes to the local copy."""

    def __init__(self, store: ScratchStore) -> None:
        self._store = store
        self.copied_bytes = 0
        self.incomplete: set[tuple[int, bytes]] = set()
        """The keys that the source stopped delivering halfway. The next scan replaces them."""

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        self.copied_bytes += len(key) + len(dump)
        self._store.put_dump(database, key, expires_ms, dump)
        self.incomplete.discard((database, key))

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        self.incomplete.add((database, key))
        self._store.put_commands(database, key, expires_ms, map(self._counted, commands))
        self.incomplete.discard((database, key))

    def delete(self, database: int, key: bytes) -> None:
        self._store.database(database).execute([b"DEL", key])
        self.incomplete.discard((database, key))

    def reject(self, database: int, key: bytes, reason: str) -> None:
        self.delete(database, key)  # The rejection must not expire with the old value.
        self._store.reject(database, key, reason)

    def _counted(self, command: Command) -> Command:
        self.copied_bytes += sum(map(len, command))
        return command
