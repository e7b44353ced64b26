"""Imports keys from a running source that keeps accepting writes.

The import copies in passes, and ends when a scan of all keys finds no change while no slot moves. Keyspace
notifications only shorten the passes in between, so the result does not depend on them.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing

import redis

from comity.ops.importer import comity_source
from comity.ops.importer.guard import Comparison, ConflictError, Guard
from comity.ops.importer.identity import first_selected_database, require_other_data
from comity.ops.importer.indexes import IndexCopier, IndexExtras, source_indexes
from comity.ops.importer.scanner import SourceScanner
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import Address, SourceServers
from comity.ops.transfer.target import Target

NOTIFICATION_DELAY_S = 0.1
"""How long the import waits for the notifications of writes that have already happened."""
RECONNECT_TIMEOUT_S = 30.0
"""How long the import waits for a source that has failed, which leaves time for a failover."""
RECONNECT_PAUSE_S = 0.5


class LiveImport:
    """One import from a running source. `advance` is called with the size of each batch that was read."""

    def __init__(
        self, servers: SourceServers, target: Target, advance: Callable[[int], None], guard: Guard
    ) -> None:
        self._servers, self._target, self._advance, self._guard = servers, target, advance, guard
        self._scanner = SourceScanner(servers, target, self._wants, target.report_loss)
        self._libraries: set[bytes] = set()
        """The source code of the function libraries that the last scan found."""
        self._indexes = IndexCopier(target)
        self._index_extras = IndexExtras(servers, target)
        self._needs_scan = True
        """Whether the next pass must scan all keys, as at the start and after a lost connection."""

    def passes(self, limit: int) -> Iterator[int]:
        """Copy in up to `limit` passes, and yield the number of changes of each. A dry run makes one pass."""
        servers, target, report = self._servers, self._target, self._target.report
        with closing(self._scanner):
            require_other_data(servers, target)
            self._guard.check(self._compare, is_always_read=True)
            if servers.is_comity:
                comity_source.create_keyspaces(servers.connection(servers.masters[0]), target)
            elif not target.dry_run:
                self._scanner.track_changes()
            self._guard.record.begin()
            for _ in range(1 if target.dry_run else limit):
                changes = self._pass_with_reconnection()
                target.flush()
                report.changing = 0 if target.dry_run else changes
                yield changes
                if not changes:
                    break
            report.keys = self._scanner.ledger.count_without(each[:2] for each in report.rejections())

    def _compare(self, comparison: Comparison) -> None:
        """Give `comparison` the libraries, and the keys that the destination has too. Compare the indexes."""
        servers, target = self._servers, self._target
        if not comparison.is_active:
            return
        indexes = source_indexes(servers, lambda number: target.database_for(number) is not None)
        if conflict := self._indexes.conflict(indexes):
            raise ConflictError(conflict)
        with closing(SourceScanner(servers, comparison, self._wants)) as scanner:
            for code in scanner.read_libraries()[0]:
                comparison.load_library(code)
            for database, address, pattern in (
                selected_scans(servers, target) if comparison.compares_keys else ()
            ):
                for keys in scanner.scan_keys(address, database, pattern):
                    shared = [(database, key) for key in comparison.existing(database, keys)]
                    deque(scanner.copy_named(shared), maxlen=0)

    def _pass_with_reconnection(self) -> int:
        """Make a pass, starting again for up to `RECONNECT_TIMEOUT_S` if the source fails. Return the number
        of changes.
        """
        deadline = None
        while True:
            try:
                # An interrupted pass may have copied changes, so the one that replaces it is not the last.
                return max(self._pass(), deadline is not None)
            except redis.ConnectionError, redis.TimeoutError:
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
        indexes = source_indexes(self._servers, lambda number: self._target.database_for(number) is not None)
        self._index_extras.report(indexes)
        changes = self._copy_libraries() + self._indexes.copy(indexes)
        changes += self._run(self._scanner.copy_all(selected_scans(self._servers, self._target)))
        self._needs_scan = False
        if not changes:
            changes = self._copy_notified()
            self._servers.discover()
        # A key that moved to a master that had already been scanned may have been missed.
        return changes or int(layout != self._servers.layout)

    def _copy_notified(self) -> int:
        """Copy the keys that the notifications name, and return the number of changes."""
        if self._servers.is_comity or self._target.dry_run:
            return 0
        time.sleep(NOTIFICATION_DELAY_S)
        return self._run(self._scanner.copy_notified())

    def _run(self, batches: Iterator[int]) -> int:
        """Copy the batches, and return the number of changes."""
        before = self._scanner.changes
        for size in batches:
            self._advance(size)
        return self._scanner.changes - before

    def _wants(self, database: int, key: bytes) -> bool:
        is_probe = self._servers.is_comity and comity_source.RELEASED_PROBE_KEY.fullmatch(key)
        return self._target.wants(database, key) and not is_probe

    def _copy_libraries(self) -> int:
        """Load the function libraries that are new or changed, and return their number."""
        found, failure = self._scanner.read_libraries()
        if failure:
            self._target.report.reject(NO_DATABASE, b"function libraries", failure)
        changed, self._libraries = found - self._libraries, found
        for code in sorted(changed):
            self._target.load_library(code)
        return len(changed)


def selected_scans(servers: SourceServers, target: Target) -> Iterator[tuple[int, Address, bytes]]:
    """Yield the database, server and key pattern of each SCAN that lists selected keys."""
    databases = set(servers.databases())
    if servers.unlisted_databases:
        target.report.unlisted_databases = servers.unlisted_databases
        databases.add(first_selected_database(target))
    for database in sorted(databases):
        if target.database_for(database) is None:
            target.report.skipped_databases.add(database)
            continue
        scans = [(master, target.match) for master in servers.masters]
        if servers.is_comity:
            scans += comity_source.keyspace_scans(servers, database, target.match)
        yield from ((database, address, pattern) for address, pattern in scans)
