"""The keys of a group in their own order, where their keyspace is partitioned by range.

The cells lie in the order of hashes, which is of no use to who asks for the keys between two others. So these
groups keep a tree beside them, of the kind that large values are made of: every key, with when it expires. It
changes with the cells and is flushed with them. Its root is a record of its own, its rows are among those of
the values.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from comity.store.values.node import Node
from comity.store.values.rows import Packed, Rows, ValueRows, encode, packed, unpacked
from comity.store.values.tree import Tree

AT_ONCE = 128
"""So many keys are fetched at a time by who begins with the last."""


class _Record(msgspec.Struct, array_like=True):
    """The root, and what `ValueRows` knows."""

    number: int
    last: int
    held: int
    root: Packed


_decode = msgspec.msgpack.Decoder(_Record).decode


class OrderedIndex:
    """All keys that have a cell, expired ones too. record: what `record` gave, None for no keys."""

    __slots__ = ("_changed", "_tree")

    def __init__(self, rows: Rows, record: bytes | None = None) -> None:
        self._changed = record is None
        if record is None:
            self._tree = Tree(ValueRows(rows), Node([], [], None, rows.epoch, 0))
            return
        found = _decode(record)
        held = ValueRows(rows, found.number, found.last, found.held)
        self._tree = Tree(held, unpacked(found.root, found.number))

    def __len__(self) -> int:
        return len(self._tree)

    def put(self, key: bytes, expires_ms: int) -> None:
        """There is this key, and it expires then (0: never)."""
        self._tree.put(key, expires_ms)
        self._changed = True

    def remove(self, key: bytes) -> None:
        """A key that was there is no more."""
        self._tree.drop(key)
        self._changed = True

    def every(self, step: int) -> list[bytes]:
        """The first key, and each one so many behind another."""
        return [self._tree.at(position)[0] for position in range(0, len(self._tree), step)]

    def record(self) -> bytes | None:
        """What a flush writes beside the rows; None where nothing has changed since the last one."""
        if not self._changed:
            return None
        self._changed = False
        nodes = self._tree.nodes
        return encode((nodes.number, nodes.last, nodes.held, packed(self._tree.root)))

    def between(self, start: bytes, end: bytes, backwards: bool) -> Iterator[tuple[bytes, int]]:
        """(key, when it expires) of all keys from `start` up to `end`, which is not among them. backwards:
        the last one first. Nothing may be changed meanwhile."""
        tree = self._tree
        low, high = tree.rank(start), tree.rank(end)
        if not backwards:
            for keys, times in tree.spans(low, high):
                yield from zip(keys, times, strict=True)
            return
        while low < high:
            first = max(low, high - AT_ONCE)
            found = [pair for span in tree.spans(first, high) for pair in zip(*span, strict=True)]
            yield from reversed(found)
            high = first
