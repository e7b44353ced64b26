"""Aborts the watches of this node's clients that the versions in a backend no longer protect.

EXEC compares versions, but a restore can bring back the watched one after a client has read a later value.
So, as in Redis, a watch fails for good once this node has seen its key change.
"""

from collections.abc import Iterable, Mapping

from xxhash import xxh3_64_intdigest

from comity.node.clients.connection import Connection
from comity.protocols.engine.contract import ABSENT, PLACE_BYTES, Row, place_of

MIN_PRUNED_ENTRIES = 1000


def content_version(row: Row) -> int:
    """Return a positive version that also depends on the row's value, which has the time of its last change.
    It does not repeat when the backend's own versions do, as etcd's after a restore.
    """
    return ABSENT if row.value is None else xxh3_64_intdigest(row.value, row.version) >> 2 | 1 << 62


class WatchedKeys:
    """The keys of one replica that local clients watch. An entry may outlast its watch."""

    def __init__(self, group: int) -> None:
        self._group = group
        self.count = 0
        """The number of WATCH commands so far."""
        self._watchers: dict[bytes, dict[Connection, int]] = {}
        """By row key, each watcher with the `count` of its WATCH."""
        self._room = MIN_PRUNED_ENTRIES
        """How many entries can be added before the ended ones are removed."""

    @property
    def is_empty(self) -> bool:
        """True if there certainly is no watch."""
        return not self._watchers

    def add(self, connection: Connection, keys: Iterable[bytes]) -> None:
        """Record a WATCH whose versions the connection has just stored."""
        self.count += 1
        for key in keys:
            self._watchers.setdefault(place_of(key), {})[connection] = self.count
            self._room -= 1
        if self._room < 0:
            self.prune()

    def prune(self) -> None:
        """Remove the entries of the watches that have ended."""
        for place, watchers in list(self._watchers.items()):
            for connection in [each for each in watchers if self._version_of(each, place) is None]:
                del watchers[connection]
            if not watchers:
                del self._watchers[place]
        self._room = MIN_PRUNED_ENTRIES + sum(map(len, self._watchers.values()))

    def on_read(self, rows: Mapping[bytes, Row], count: int) -> None:
        """Abort the watches whose keys have another version in `rows`.

        `count` is the value of `self.count` when the read began. A later WATCH may have seen newer rows.
        """
        for place in filter(self._watchers.__contains__, rows if self._watchers else ()):
            watchers, row = self._watchers[place], rows[place]
            current = (row.version, content_version(row))
            for connection, since in list(watchers.items()):
                version = self._version_of(connection, place)
                if version is None:  # The watch has ended.
                    del watchers[connection]
                elif since <= count and version not in current:
                    connection.multi.abort_watches()
                    del watchers[connection]

    def abort_all(self) -> None:
        """Abort every watch."""
        self.prune()
        for watchers in self._watchers.values():
            for connection in watchers:
                connection.multi.abort_watches()
        self._watchers = {}

    def _version_of(self, connection: Connection, place: bytes) -> int | None:
        watch = connection.multi.watches.get((self._group, place[PLACE_BYTES:]))
        return None if watch is None or connection.closed else watch[0]
