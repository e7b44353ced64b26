"""Brings a copy up to date with a running source, by scanning its keys and from keyspace notifications.

Only a scan finds every change. The one-off import and the follower of a source without PSYNC both use it.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import islice

from comity.formats.resp import as_mapping
from comity.ops.importer.change_tracker import ChangeTracker
from comity.ops.importer.key_copier import KeyCopier, KeySink, SourceFeatures
from comity.ops.transfer.connection import is_error, is_unknown_command
from comity.ops.transfer.ledger import CopyLedger
from comity.ops.transfer.servers import Address, SourceServers
from comity.store.rdb.files import ReportLoss

BATCH_KEYS = 500


class SourceScanner:
    """Copies the keys for which `wants(database, key)` is true to a sink.

    The methods that copy are generators. They do one batch at a time, and yield its number of keys.
    """

    def __init__(
        self,
        servers: SourceServers,
        sink: KeySink,
        wants: Callable[[int, bytes], bool],
        report_loss: ReportLoss = lambda *_: None,
    ) -> None:
        self._servers, self._sink, self._wants, self._report_loss = servers, sink, wants, report_loss
        self._features = SourceFeatures()
        self.ledger = CopyLedger()
        self._trackers: dict[Address, ChangeTracker] = {}
        self._scan = 0
        """The number of the latest scan of all keys."""
        self.changes = 0
        """The number of keys that have been copied, rejected or deleted so far."""

    def track_changes(self) -> None:
        """Subscribe to the notifications of the masters that permit it, again where a subscription ended."""
        for master in self._servers.masters:
            tracker = self._trackers.get(master)
            if tracker is None or tracker.is_lost:
                if tracker is not None:
                    tracker.close()
                self._trackers[master] = ChangeTracker(self._servers.options_for(master))
                self._trackers[master].start()

    def copy_notified(self) -> Iterator[int]:
        """Copy the keys that notifications have named since the last call."""
        names = {name for tracker in self._trackers.values() for name in tracker.drain()}
        return self.copy_named(sorted(name for name in names if self._wants(*name)))

    def copy_all(self, scans: Iterable[tuple[int, Address, bytes]]) -> Iterator[int]:
        """Copy what a SCAN of each (database, server, pattern) lists, and delete the keys that are gone."""
        self._scan += 1
        for database, address, pattern in scans:
            for keys in self.scan_keys(address, database, pattern):
                self._copy(address, database, keys, once_per_scan=True)
                yield len(keys)
        yield from self.copy_named(self.ledger.missed_by(self._scan))

    def read_libraries(self) -> tuple[set[bytes], str]:
        """Return the code of the function libraries, and why some may be missing, if they may."""
        found, failure = set(), ""
        for master in self._servers.masters:
            reply = self._servers.call(master, 0, (b"FUNCTION", b"LIST", b"WITHCODE"))
            if not is_error(reply):
                codes = [as_mapping(library).get(b"library_code") for library in reply or ()]
                found |= {code for code in codes if code}
                failure = failure if all(codes) else "FUNCTION LIST did not return their code"
            elif self._may_have_libraries(master, reply):
                failure = str(reply)
        return found, failure

    def close(self) -> None:
        """Restore the source's settings, and delete the ledger."""
        with ExitStack() as cleanup:
            cleanup.callback(self.ledger.close)
            for tracker in self._trackers.values():
                cleanup.callback(tracker.close)

    def _may_have_libraries(self, master: Address, error: object) -> bool:
        """Return whether a server whose FUNCTION LIST failed may have libraries. It may hide the command."""
        connection = self._servers.connection(master, spare=True)
        if (number := connection.info(b"memory").get("number_of_libraries")) is not None:
            return number != "0"
        return not (is_unknown_command(error) and is_unknown_command(connection.call(b"FCALL")))

    def scan_keys(self, address: Address, database: int, pattern: bytes) -> Iterator[list[bytes]]:
        """Yield, in batches that may be empty, the selected keys that a SCAN of one server finds."""
        cursor = b"0"
        while True:
            command = b"SCAN", cursor, b"MATCH", pattern, b"COUNT", b"%d" % BATCH_KEYS
            reply = self._servers.call(address, database, command)
            if is_error(reply):
                raise reply
            cursor, found = reply
            keys = [key for key in dict.fromkeys(found or ()) if self._wants(database, key)]
            for start in range(0, len(keys) or 1, BATCH_KEYS):
                yield keys[start : start + BATCH_KEYS]
            if cursor == b"0":
                return

    def copy_named(self, names: Iterable[tuple[int, bytes]]) -> Iterator[int]:
        """Copy or delete keys that are given with their databases."""
        left = iter(names)
        while batch := list(islice(left, BATCH_KEYS)):
            groups: dict[tuple[Address, int], list[bytes]] = {}
            for database, key in batch:
                groups.setdefault((self._servers.owner(key), database), []).append(key)
            for (address, database), keys in groups.items():
                self._copy(address, database, keys, once_per_scan=False)
            yield len(batch)

    def _copy(self, address: Address, database: int, keys: list[bytes], *, once_per_scan: bool) -> None:
        copier = KeyCopier(
            self._servers,
            self._features,
            self.ledger,
            self._sink,
            address,
            database,
            self._scan,
            self._report_loss,
        )
        self.changes += copier.copy(keys, once_per_scan=once_per_scan) if keys else 0
