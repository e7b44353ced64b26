"""The rows that a node has recently read or written. They predict what the backend holds, and may be stale.

Whatever is computed from them counts only once the backend has confirmed their versions. A key's version
stands for its B-tree nodes too, so the cache keeps only nodes that belong to the cached version of their key.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable

import msgspec

from comity.node.groups.external.layout import NODES
from comity.protocols.engine.contract import ABSENT, VALUES, Commit, Row
from comity.protocols.engine.execution import Snapshot
from comity.protocols.engine.receipts import GUARD
from comity.store.leaderless.registers import collection_id
from comity.store.values.rows import ROW_BITS

MAX_BYTES = 4 << 20
MAX_ROW_BYTES = 64 << 10
ROW_OVERHEAD_BYTES = 400
MAX_NODES_PER_KEY = 256
"""Enough for the inner nodes of a large collection, and the leaves of one batch."""
MAX_ROWS_AT_ONCE = 2000
"""A larger read or commit would only displace the rows that are in frequent use."""
READS_UNTIL_TRUSTED = 8
"""After another node has changed a key, this many reads in a row must find it as it was predicted."""


class _Entry(msgspec.Struct):
    row: Row
    collection: int = 0
    nodes: dict[bytes, Row] = {}
    """The least recently used is first."""
    doubts: int = 0
    is_guess: bool = False
    size_bytes: int = 0


class RowCache:
    """The cache of one group. It stays empty until the driver has shown that its versions never repeat."""

    def __init__(self) -> None:
        self.is_enabled = False
        self.size_bytes = 0
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        self._collections: dict[int, _Entry] = {}

    def get(self, place: bytes) -> Row | None:
        """Return a row, which may be absent, or None if it is unknown."""
        if place.startswith(NODES):
            entry = self._collections.get(_collection_of(place))
            if entry is None or (node := entry.nodes.pop(place, None)) is None:
                return None
            return entry.nodes.setdefault(place, node)
        if (entry := self._entries.get(place)) is None:
            return None
        self._entries.move_to_end(place)
        return entry.row

    def is_contended(self, place: bytes) -> bool:
        """Return whether another node has recently changed a row, so that it is probably stale again."""
        return place in self._entries and self._entries[place].doubts > 0

    def guess_absent(self, place: bytes) -> None:
        """Predict that a row does not exist, unless it is known."""
        if self.is_enabled and place not in self._entries:
            self._add(_Entry(Row(place, None, ABSENT), is_guess=True), ())

    def on_read(self, rows: Collection[Row]) -> None:
        """Remember the rows of one snapshot."""
        if not self.is_enabled or len(rows) > MAX_ROWS_AT_ONCE:
            for row in rows if self._entries else ():
                self._remove(row.place)
            return
        nodes = _nodes_by_collection(rows)
        for row in rows:
            if row.place.startswith(VALUES) or row.place == GUARD:
                old, new = self._remove(row.place), _Entry(row, collection_id(row.value))
                if old is not None and old.row.version == row.version:
                    new.nodes, new.doubts = old.nodes, max(0, old.doubts - 1)
                elif old is not None and not old.is_guess:
                    new.doubts = READS_UNTIL_TRUSTED
                self._add(new, nodes.get(new.collection, ()))

    def on_committed(self, commit: Commit, version: int) -> None:
        """Remember the rows of a commit, which has given them `version`."""
        self.is_enabled = True
        if len(commit.rows) > MAX_ROWS_AT_ONCE:
            self.clear()
            return
        rows = [Row(row.place, row.value, ABSENT if row.value is None else version) for row in commit.rows]
        nodes = _nodes_by_collection(rows)
        for row in rows:
            # A key that was overwritten without a read will probably need none the next time either.
            if (old := self._remove(row.place)) is None and row.place not in commit.versions:
                continue
            if row.place.startswith(VALUES):
                new = _Entry(row, collection_id(row.value), doubts=old.doubts if old else 0)
                if old and (old.row.version, old.collection) == (
                    commit.versions.get(row.place),
                    new.collection,
                ):
                    new.nodes = old.nodes
                self._add(new, nodes.get(new.collection, ()))

    def clear(self) -> None:
        """Forget all rows."""
        self._entries.clear()
        self._collections.clear()
        self.size_bytes = 0

    def _add(self, entry: _Entry, nodes: Iterable[Row]) -> None:
        if _size_of(entry.row) > MAX_ROW_BYTES:
            return
        for node in nodes:
            entry.nodes.pop(node.place, None)
            if node.value is not None and _size_of(node) <= MAX_ROW_BYTES:
                entry.nodes[node.place] = node
        if entry.collection:
            entry.nodes = dict(list(entry.nodes.items())[-MAX_NODES_PER_KEY:])
            if (renamed := self._collections.get(entry.collection)) is not None:
                self._remove(renamed.row.place)
            self._collections[entry.collection] = entry
        entry.size_bytes = _size_of(entry.row) + sum(map(_size_of, entry.nodes.values()))
        self._entries[entry.row.place] = entry
        self.size_bytes += entry.size_bytes
        while self.size_bytes > MAX_BYTES:
            self._remove(next(iter(self._entries)))

    def _remove(self, place: bytes) -> _Entry | None:
        if (entry := self._entries.pop(place, None)) is not None:
            self._collections.pop(entry.collection, None)
            self.size_bytes -= entry.size_bytes
        return entry


class CachedSnapshot(Snapshot):
    """The cached rows in place of a read. It is valid only until the next backend call returns."""

    is_predicted = True

    def __init__(self, cache: RowCache) -> None:
        super().__init__()
        self._cache = cache

    def get(self, place: bytes) -> Row | None:
        if (row := self.rows.get(place) or self._cache.get(place)) is not None:
            self.rows[place] = row
        return row


def _size_of(row: Row) -> int:
    return ROW_OVERHEAD_BYTES + len(row.place) + len(row.value or b"")


def _collection_of(node_place: bytes) -> int:
    return int.from_bytes(node_place[len(NODES) :]) >> ROW_BITS


def _nodes_by_collection(rows: Iterable[Row]) -> dict[int, list[Row]]:
    nodes: dict[int, list[Row]] = {}
    for row in rows:
        if row.place.startswith(NODES):
            nodes.setdefault(_collection_of(row.place), []).append(row)
    return nodes
