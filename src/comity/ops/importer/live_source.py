"""Imports keys from a running source that keeps accepting writes.

The import copies in passes, and ends when a scan of all keys finds no change while no slot moves. Keyspace
notifications only shorten the passes in between, so the result does not depend on them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import islice

import redis

from comity.formats.resp import as_mapping
from comity.ops.importer import comity_source
from comity.ops.importer.change_tracker import ChangeTracker
from comity.ops.importer.connection import is_error, is_unknown_command
from comity.ops.importer.key_copier import KeyCopier, SourceFeatures
from comity.ops.importer.ledger import CopyLedger
from comity.ops.importer.report import NO_DATABASE
from comity.ops.importer.servers import Address, SourceServers
from comity.ops.importer.target import Target

BATCH_KEYS = 500
RECONNECT_TIMEOUT_S = 30.0
"""How long the import waits for a source that has failed, which leaves time for a failover."""
RECONNECT_PAUSE_S = 0.5


class LiveImport:
    """One import from a running source. `advance` is called with the size of each batch that was read."""

    def __init__(self, servers: SourceServers, target: Target, advance: Callable[[int], None]) -> None:
        self._servers, self._target, self._advance = servers, target, advance
        self._features = SourceFeatures()
        self._ledger = CopyLedger()
        self._trackers: list[ChangeTracker] = []
        self._libraries: set[bytes] = set()
        """The source code of the function libraries that the last scan found."""
        self._scan = 0
        """The number of the latest scan of all keys."""
        self._needs_scan = True
        """Whether the next pass must scan all keys, as at the start and after a lost connection."""

    def passes(self, limit: int) -> Iterator[int]:
        """Copy in up to `limit` passes, and yield the number of changes of each. A dry run makes one pass."""
        servers, target, report = self._servers, self._target, self._target.report
        with ExitStack() as cleanup:
            cleanup.callback(self._ledger.close)
            if servers.is_comity:
                comity_source.create_keyspaces(servers.connection(servers.masters[0]), target)
            elif not target.dry_run:
                self._trackers = [ChangeTracker(servers.options_for(master)) for master in servers.masters]
            for tracker in self._trackers:
                cleanup.callback(tracker.close)
                tracker.start()
            for _ in range(1 if target.dry_run else limit):
                changes = self._pass_with_reconnection()
                target.flush()
                report.changing = 0 if target.dry_run else changes
                yield changes
                if not changes:
                    break
            report.keys = self._ledger.count_without(rejection[:2] for rejection in report.rejections())

    def _pass_with_reconnection(self) -> int:
        """Make a pass, starting again for up to `RECONNECT_TIMEOUT_S` if the source fails. Return the number
        of changes.
        """
        deadline = None
        while True:
            try:
                # An interrupted pass may have copied changes, so the one that replaces it is not the last.
                return max(self._pass(), deadline is not None)
            except (redis.ConnectionError, redis.TimeoutError):
                deadline = deadline or time.monotonic() + RECONNECT_TIMEOUT_S
                if time.monotonic() > deadline:
                    raise
                self._needs_scan = True
                self._servers.close()
                time.sleep(RECONNECT_PAUSE_S)

    def _pass(self) -> int:
        """Copy the keys that notifications name or, if that changes nothing or a scan is due, scan all keys.
        Return the number of changes, which is at least 1 if the source's layout changed during the scan.
        """
        self._servers.discover()
        if not self._needs_scan and (changes := self._copy_notified()):
            return changes
        layout = self._servers.layout
        changes = self._copy_libraries() + self._copy_all()
        self._needs_scan = False
        if not changes:
            changes = self._copy_notified()
            self._servers.discover()
        # A key that moved to a master that had already been scanned may have been missed.
        return changes or int(layout != self._servers.layout)

    def _copy_notified(self) -> int:
        """Copy the keys that the notifications name, and return the number of changes. If the changes on any
        master are unknown, copy nothing.
        """
        drained = [tracker.drain() for tracker in self._trackers]
        if None in drained:
            return 0
        names = {name for keys in drained for name in keys or () if self._target.wants(*name)}
        return self._copy_named(sorted(names))

    def _copy_all(self) -> int:
        """Copy all keys, delete the copied keys that the source no longer has, and return the changes."""
        self._scan += 1
        changes = 0
        for database in self._servers.databases():
            if self._target.database_for(database) is None:
                self._target.report.skipped_databases.add(database)
                continue
            for address, pattern in self._scans(database):
                for keys in self._scan_keys(address, database, pattern):
                    changes += self._copier(address, database).copy(keys, once_per_scan=True)
                    self._advance(len(keys))
        return changes + self._copy_named(self._ledger.missed_by(self._scan))

    def _scans(self, database: int) -> list[tuple[Address, bytes]]:
        """Return the (server address, key pattern) of each SCAN that is needed to list a database."""
        masters, match = self._servers.masters, self._target.match
        scans = [(master, match) for master in masters]
        if self._servers.is_comity:
            scans += comity_source.keyspace_scans(
                self._servers.connection(masters[0]), masters[0], database, self._target
            )
        return scans

    def _scan_keys(self, address: Address, database: int, pattern: bytes) -> Iterator[list[bytes]]:
        """Yield, in batches, the selected keys that a SCAN of one server finds."""
        cursor = b"0"
        while True:
            command = b"SCAN", cursor, b"MATCH", pattern, b"COUNT", b"%d" % BATCH_KEYS
            reply = self._servers.call(address, database, command)
            if is_error(reply):
                raise reply
            cursor, found = reply
            keys = [key for key in dict.fromkeys(found) if self._target.wants(database, key)]
            if self._servers.is_comity:
                keys = [key for key in keys if not comity_source.RELEASED_PROBE_KEY.fullmatch(key)]
            for start in range(0, len(keys), BATCH_KEYS):
                yield keys[start : start + BATCH_KEYS]
            if cursor == b"0":
                return

    def _copy_named(self, names: Iterable[tuple[int, bytes]]) -> int:
        """Copy or delete keys that are given with their databases, and return the number of changes."""
        changes, left = 0, iter(names)
        while batch := list(islice(left, BATCH_KEYS)):
            groups: dict[tuple[Address, int], list[bytes]] = {}
            for database, key in batch:
                groups.setdefault((self._servers.owner(key), database), []).append(key)
            for (address, database), keys in groups.items():
                changes += self._copier(address, database).copy(keys, once_per_scan=False)
            self._advance(len(batch))
        return changes

    def _copier(self, address: Address, database: int) -> KeyCopier:
        return KeyCopier(
            self._servers, self._features, self._ledger, self._target, address, database, self._scan
        )

    def _copy_libraries(self) -> int:
        """Load the function libraries that are new or changed, and return their number."""
        found: set[bytes] = set()
        for master in self._servers.masters:
            reply = self._servers.call(master, 0, (b"FUNCTION", b"LIST", b"WITHCODE"))
            if not is_error(reply):
                found |= {as_mapping(library)[b"library_code"] for library in reply}
            elif not is_unknown_command(reply):
                self._target.report.reject(NO_DATABASE, b"function libraries", str(reply))
        changed, self._libraries = found - self._libraries, found
        for code in sorted(changed):
            self._target.load_library(code)
        return len(changed)
