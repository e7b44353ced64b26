"""B-tree nodes of collection values."""

from bisect import bisect_right
from itertools import accumulate
from typing import Any

ENTRY_BYTES = 80
"""The memory that an entry costs beyond its own bytes: Python objects and list slots."""


class Node:
    """A B-tree node: a leaf, or an inner node if `counts` is not None.

    In an inner node, `values` are the children's row numbers, `counts` their entry counts, and `keys` their
    lower bounds, the first of which is empty. Lists have no keys, and the leaves of sets have no values.

    The class defines neither `__len__` nor `__bool__`, so that `cache.get(number) or ...` calls no method.
    """

    __slots__ = ("counts", "epoch", "keys", "size", "subtree_entry_count", "values")

    def __init__(
        self, keys: list[bytes], values: list[Any], counts: list[int] | None, epoch: int, size: int = -1
    ) -> None:
        self.keys = keys
        self.values = values
        self.counts = counts
        self.subtree_entry_count = 0 if counts is None else sum(counts)
        """The number of entries in the subtree of an inner node."""
        self.epoch = epoch
        """The number of flushes that had begun when the node was created or made writable. It may be modified
        in place until the next flush begins.
        """
        self.size = size if size >= 0 else sum(map(len, keys)) + size_of(values)
        """The approximate bytes of this node's own keys and values."""

    @property
    def entry_count(self) -> int:
        """The number of entries in this subtree."""
        return self.subtree_entry_count if self.counts is not None else len(self.keys) or len(self.values)

    @property
    def own_entry_count(self) -> int:
        """The number of this node's own elements or children."""
        return len(self.keys) or len(self.values)

    @property
    def weight(self) -> int:
        """The approximate memory size of the node."""
        return self.size + ENTRY_BYTES * (len(self.keys) or len(self.values))

    def copy(self, epoch: int) -> Node:
        """Return a copy that may be modified in flush epoch `epoch`."""
        counts = None if self.counts is None else self.counts[:]
        return Node(self.keys[:], self.values[:], counts, epoch, self.size)

    def child_at(self, position: int) -> tuple[int, int]:
        """Return the index of the child that contains `position`, and the position within that child."""
        counts = self.counts
        assert counts
        if position < counts[0]:
            return 0, position
        before = self.subtree_entry_count - counts[-1]
        if position >= before:
            return len(counts) - 1, position - before
        sums = list(accumulate(counts))
        at = bisect_right(sums, position)
        return at, position - sums[at - 1]

    def cut(self, start: int, stop: int) -> None:
        """Remove the entries [start, stop) from a leaf."""
        if self.keys:
            self.size -= sum(map(len, self.keys[start:stop]))
            del self.keys[start:stop]
        if self.values:
            self.size -= size_of(self.values[start:stop])
            del self.values[start:stop]

    def split(self, at: int) -> Node:
        """Move the entries from index `at` on into a new node, and return that node."""
        counts = self.counts
        right = Node(self.keys[at:], self.values[at:], None if counts is None else counts[at:], self.epoch)
        del self.keys[at:]
        del self.values[at:]
        if counts is not None:
            del counts[at:]
            self.subtree_entry_count -= right.subtree_entry_count
        self.size -= right.size
        return right

    def merge_right_sibling(self, right: Node, separator: bytes) -> None:
        """Append the entries of the right sibling, whose lower bound in the parent is `separator`."""
        self.keys += right.keys
        self.values += right.values
        self.size += right.size
        if self.counts is not None and right.counts is not None:
            self.counts += right.counts
            self.subtree_entry_count += right.subtree_entry_count
            if self.keys:
                self.keys[-len(right.keys)] = separator
                self.size += len(separator)


def size_of(items: list[Any]) -> int:
    """Return the total size of keys or values, counting each non-bytes item as 8 bytes."""
    types = set(map(type, items))
    if bytes not in types:
        return 8 * len(items)
    if len(types) == 1:
        return sum(map(len, items))
    return sum([len(each) if each.__class__ is bytes else 8 for each in items])
