"""The B-tree nodes (rows) of a leaderless group. It has no log of commands, so its WAL holds the rows."""

from comity.store.values.node import Node
from comity.store.values.rows import LAST_ROW, ROW_BITS, Rows, decode, encode_node, unpack_node

RowName = tuple[int, int]
"""A collection ID, and the number of a row within the collection or `ALL_ROWS`."""
ALL_ROWS = 0
IDS_PER_RECORD = 1 << 20
INNER_ENTRIES = 64
"""Nodes are small, because an edit writes each node on its path to the WAL."""


class LoggedRows(Rows):
    """Passes all edits on to a group's cache of rows, and keeps those of the current turn in `dirty`.

    No flush may begin between an edit and `take_writes`.
    """

    __slots__ = ("_cache", "growth_bytes")

    def __init__(self, cache: Rows, last_record: int) -> None:
        super().__init__(cache.engine, b"", 0)
        self._cache = cache
        self.max_inline_entries, self.inner_entries = self.leaf_entries, INNER_ENTRIES
        self.growth_bytes = 0
        """The approximate bytes by which the collections have grown. Their owner keeps this up to date."""
        self.skip_ids_of(last_record)

    def skip_ids_of(self, record: int) -> None:
        """After a restart, skip the collection IDs that the WAL records up to `record` can have used."""
        self.last_collection_id = record * IDS_PER_RECORD

    def report_progress(self, upcoming_elements: int = 0) -> None:
        self._cache.report_progress(upcoming_elements)

    def step(self) -> None:
        self._cache.step()

    def load(self, number: int) -> Node:
        return self._cache.load(number)

    def load_for_update(self, number: int) -> Node:
        node = self.dirty[number] = self._cache.load_for_update(number)
        return node

    def add(self, number: int, node: Node) -> None:
        self.dirty[number] = node
        self._cache.add(number, node)

    def drop(self, number: int) -> None:
        self.dirty[number] = None
        self._cache.drop(number)

    def is_worth_encoding(self, entries: int) -> bool:
        return False  # `dirty` and the cache must hold the same nodes.

    def delete_value(self, value: int) -> None:
        self.dirty[value << ROW_BITS | ALL_ROWS] = None
        self._cache.delete_value(value)

    def take_writes(self) -> list[tuple[RowName, bytes | None]]:
        """End the turn, and return the rows that it has changed, with None for a deletion."""
        self._cache.dirty_bytes += self.dirty_bytes
        changed, self.dirty, self.dirty_bytes = self.dirty, {}, 0
        return [
            ((number >> ROW_BITS, number & LAST_ROW), None if node is None else encode_node(node))
            for number, node in changed.items()
        ]

    def replay(self, name: RowName, data: bytes | None) -> None:
        """Repeat a write that `take_writes` returned before a restart."""
        collection, row = name
        if row == ALL_ROWS:
            self._cache.delete_value(collection)
        elif data is None:
            self._cache.drop(collection << ROW_BITS | row)
        else:
            self._cache.add(collection << ROW_BITS | row, unpack_node(decode(data), collection))
