"""Holds the B-tree nodes (rows) of large collections that were fetched only in part from other groups."""

from comity.store.commands.excerpts import Excerpt
from comity.store.engines.memory import MemoryEngine
from comity.store.values.node import ENTRY_BYTES, Node
from comity.store.values.partial_tree import PartialTree, Placeholder
from comity.store.values.rows import (
    LAST_ROW,
    ROW_BITS,
    SHARED_EPOCH,
    Rows,
    ValueRows,
    compact,
    decode,
    pack_node,
    unpack_node,
)
from comity.store.values.value import KINDS, Value


class PartialRows(Rows):
    """The in-memory B-tree nodes (rows) of partly fetched collections. Accesses to unfetched nodes are
    recorded.
    """

    __slots__ = ("borrowable_bytes", "lenders", "missing_rows")

    def __init__(self, cache_bytes: int) -> None:
        super().__init__(MemoryEngine(), b"", cache_bytes)
        self.missing_rows: set[int] = set()
        self.lenders: dict[int, ValueRows] = {}
        """For each collection that is borrowed from a local replica, its rows there."""
        self.borrowable_bytes = 0
        """How much more the current run may borrow."""

    def load(self, number: int) -> Node:
        """Return a B-tree node. If it was not fetched, record that and return a placeholder."""
        self.step()
        node = self.dirty.get(number)
        if node is None and self.borrowable_bytes > 0 and (lender := self.lenders.get(number >> ROW_BITS)):
            node = lender.rows.load(lender.collection_id << ROW_BITS | number & LAST_ROW)
            if isinstance(node, Placeholder):  # A cache has only some nodes.
                self.missing_rows.add(number)
                return node
            node = self.dirty[number] = unpack_node(pack_node(node), number >> ROW_BITS)
            self.borrowable_bytes -= node.size + ENTRY_BYTES * node.own_entry_count
        if node is None:
            self.missing_rows.add(number)
            return Placeholder()
        return node

    def drop_value(self, number: int) -> None:
        """Drop the fetched B-tree nodes of the collection with ID `number`, and the record of its missing
        ones.
        """
        self.dirty = {row: node for row, node in self.dirty.items() if row >> ROW_BITS != number}
        self.missing_rows = {row for row in self.missing_rows if row >> ROW_BITS != number}

    def add_excerpt(self, excerpt: Excerpt) -> Value:
        """Store an excerpt's rows and return its collection. It gets a new ID, since two groups may use the
        same one.
        """
        number, kind = self.allocate_value_id(), KINDS[excerpt.kind]
        is_large = self.is_worth_encoding(len(excerpt.rows) * self.leaf_entries)
        for row, record in excerpt.rows.items():
            node = unpack_node(decode(record), number)
            self.add(number << ROW_BITS | row, compact(node) if is_large else node)
        rows = ValueRows(self, number, excerpt.last_row)
        roots = [unpack_node(root, number) for root in excerpt.roots]
        trees = tuple([PartialTree(rows, root, kind.valued[at], at) for at, root in enumerate(roots)])
        value = Value(kind, rows, trees, excerpt.facts, SHARED_EPOCH, excerpt.order)
        rows.content_bytes = excerpt.weight - value.weight
        value.weight = value.charged_weight = excerpt.weight
        return value
