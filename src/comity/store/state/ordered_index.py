"""An index of a group's keys in byte order, for range-partitioned keyspaces.

Keys are stored in hash order, which cannot serve range scans. So these groups also keep a B-tree (`Tree`)
from each key to its expiry time, which is updated and flushed with the keys. Its root has its own record, and
its other nodes are stored like those of large collections.
"""

from collections.abc import Iterator

import msgspec

from comity.store.values.node import Node
from comity.store.values.rows import Packed, Rows, ValueRows, encode, pack_node, unpack_node
from comity.store.values.tree import Tree

REVERSE_SCAN_KEYS = 128
"""The number of keys read at a time in a reverse scan."""


class _Record(msgspec.Struct, array_like=True):
    """The stored root node of the index, with its tree's ID (`number`), last allocated node number (`last`)
    and content bytes (`held`).
    """

    number: int
    last: int
    held: int
    root: Packed


_decode = msgspec.msgpack.Decoder(_Record).decode


class OrderedIndex:
    """All keys of a group in byte order, including expired ones that are not reclaimed yet."""

    __slots__ = ("_changed", "tree")

    def __init__(self, rows: Rows, record: bytes | None = None) -> None:
        self._changed = record is None
        if record is None:
            self.tree = Tree(ValueRows(rows), Node([], [], None, rows.epoch, 0))
            return
        found = _decode(record)
        held = ValueRows(rows, found.number, found.last, found.held)
        self.tree = Tree(held, unpack_node(found.root, found.number))

    def __len__(self) -> int:
        return len(self.tree)

    def put(self, key: bytes, expires_ms: int) -> None:
        """Add or update a key that expires at `expires_ms` (0 for never)."""
        self.tree.put(key, expires_ms)
        self._changed = True

    def remove(self, key: bytes) -> None:
        """Remove a key, which must be in the index."""
        self.tree.drop(key)
        self._changed = True

    def every_nth_key(self, step: int) -> list[bytes]:
        """Return every `step`-th key, starting with the first."""
        return [self.tree.at(position)[0] for position in range(0, len(self.tree), step)]

    def record(self) -> bytes | None:
        """Return the encoded root for a flush, or None if the index has not changed since the last call."""
        if not self._changed:
            return None
        self._changed = False
        nodes = self.tree.nodes
        return encode((nodes.collection_id, nodes.last_row, nodes.content_bytes, pack_node(self.tree.root)))

    def between(self, start: bytes, end: bytes, backwards: bool) -> Iterator[tuple[bytes, int]]:
        """Yield (key, expires_ms) for the keys in [start, end). The index must not change during the
        iteration.
        """
        tree = self.tree
        low, high = tree.rank(start), tree.rank(end)
        if not backwards:
            for keys, times in tree.spans(low, high):
                yield from zip(keys, times, strict=True)
            return
        while low < high:
            first = max(low, high - REVERSE_SCAN_KEYS)
            found = [pair for span in tree.spans(first, high) for pair in zip(*span, strict=True)]
            yield from reversed(found)
            high = first
