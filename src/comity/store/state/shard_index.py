"""One search index of one shard: replicated B-trees whose roots share a record.

The trees are a function of the stored keys. They include keys and hash fields that have expired and are not
reclaimed yet, which a search finds through the entries for expiry times; see `search.terms`.
"""

from collections.abc import Iterator
from typing import Any, cast

import msgspec

from comity.store.state.index_definition import Definition
from comity.store.state.vector_cache import VectorJournal
from comity.store.values.node import ENTRY_BYTES, Node
from comity.store.values.rows import Packed, Rows, ValueRows, encode, pack_node, unpack_node
from comity.store.values.tree import Tree

POSITIONS = 1 << 64
"""The number of positions in the hash order of keys."""


class Indexed(msgspec.Struct, array_like=True, gc=False):
    """What an index holds of one document. A time of 0 means never."""

    expires_ms: int
    first_field_expiry_ms: int
    values: list[Any]
    """The `Values` of the document, in which `b""` stands for each vector."""
    sort_values: list[float | bytes | bool | None]
    """For each field, the value to sort by, None if it has none, or True if it is too long to store.
    The value of the index's SCORE_FIELD follows, if it has one.
    """


decode_indexed = msgspec.msgpack.Decoder(Indexed).decode


class Oversized:
    """Finds the documents in `ShardIndex.failed` that have only been too large. It is not replicated, and is
    shared by an index and its views.
    """

    __slots__ = ("complete_from", "keys", "stems")

    def __init__(self, is_complete: bool) -> None:
        self.keys: set[bytes] = set()
        """Their keys, and some that are no longer among them."""
        self.complete_from = 0 if is_complete else None
        """The first log index whose state has no others, or None until a search has examined all."""
        self.stems: dict[bytes, bytes] = {}
        """The stems of their words, as far as searches have computed them."""


class _Record(msgspec.Struct, array_like=True):
    """The stored form of an index, without the nodes below the roots."""

    definition: Definition
    next_position: int | None
    collection_id: int
    last_row: int
    content_bytes: int
    roots: list[Packed]
    total_length: int = 0
    """An index of format 10 is stored without it."""
    words: tuple[Packed, bytes | None] | None = None
    """The root of `ShardIndex.words`, and `unmoved_from`. An index without that tree is stored without it."""


_decode = msgspec.msgpack.Decoder(_Record).decode


class ShardIndex:
    """The trees of an index. They are stored like those of one large collection."""

    __slots__ = (
        "definition",
        "documents",
        "failed",
        "is_unflushed",
        "next_position",
        "nodes",
        "oversized",
        "terms",
        "total_length",
        "trees",
        "unmoved_from",
        "vector_journals",
        "vectors",
        "words",
    )

    def __init__(
        self, definition: Definition, next_position: int | None, nodes: ValueRows, roots: Iterator[Node]
    ) -> None:
        self.definition, self.nodes = definition, nodes
        self.next_position = next_position
        """The position in the hash order from which existing keys have yet to be indexed, or None."""
        self.terms = Tree(nodes, next(roots), valued=False)
        """The set of entries that `search.terms` describes."""
        self.documents = Tree(nodes, next(roots))
        """The encoded `Indexed` of each key that searches can find."""
        self.failed = Tree(nodes, next(roots))
        """An encoded `Indexed` without values for each key that the index covers but cannot hold."""
        self.oversized = Oversized(is_complete=not len(self.failed))
        self.vectors = {
            at: Tree(nodes, next(roots)) for at, field in enumerate(definition.fields) if field.vectors
        }
        """For each vector field, the vector of each key that has one."""
        self.trees: tuple[Tree, ...] = (self.terms, self.documents, self.failed, *self.vectors.values())
        self.words: Tree | None = None
        """From format 17 on, an index that scores words has their entries here instead of in `terms`. The
        values are `search.ranking.postings`.
        """
        self.unmoved_from: bytes | None = b""
        """The documents from this key on still have their words in `terms`. None means that none has."""
        self.vector_journals = {at: VectorJournal() for at in self.vectors}
        self.total_length = 0
        """The sum of the documents' lengths; see `search.ranking.frequencies`."""
        self.is_unflushed = False
        """Whether `record` has changed since the last flush began."""

    @classmethod
    def empty(cls, definition: Definition, rows: Rows, is_complete: bool) -> ShardIndex:
        """Return a new index. Unless it `is_complete`, the shard's keys have yet to be indexed."""
        roots = iter(lambda: Node([], [], None, rows.epoch, 0), None)
        index = cls(definition, None if is_complete else 0, ValueRows(rows), roots)
        index.is_unflushed = True
        return index

    @classmethod
    def decode(cls, record: bytes, rows: Rows) -> ShardIndex:
        """Return the index with this `record`."""
        found = _decode(record)
        nodes = ValueRows(rows, found.collection_id, found.last_row, found.content_bytes)
        roots = (unpack_node(root, found.collection_id) for root in found.roots)
        index = cls(found.definition, found.next_position, nodes, roots)
        index.total_length = found.total_length
        if found.words is not None:
            index.add_words(unpack_node(found.words[0], found.collection_id), found.words[1])
        return index

    def add_words(self, root: Node | None = None, unmoved_from: bytes | None = b"") -> None:
        """Give the index its tree of `words`, by default an empty one to which no document has moved."""
        self.words = Tree(self.nodes, root or Node([], [], None, self.nodes.rows.epoch, 0))
        self.trees, self.unmoved_from = (*self.trees, self.words), unmoved_from

    def has_moved(self, key: bytes) -> bool:
        """Return whether the words of a document belong in `words`."""
        return self.unmoved_from is None or key < self.unmoved_from

    def record(self) -> bytes:
        """Return the stored form."""
        nodes, roots = self.nodes, [pack_node(tree.root) for tree in self.trees]
        numbers = nodes.collection_id, nodes.last_row, nodes.content_bytes
        definition = cast("Definition", self.definition.stored_form())
        words = None if self.words is None else (roots.pop(), self.unmoved_from)
        record = _Record(definition, self.next_position, *numbers, roots, self.total_length, words)
        omitted = 0 if words else 1 if self.definition.keeps_statistics else 2
        return encode(msgspec.structs.astuple(record)[: -omitted or None])

    def progress_form(self) -> tuple[object, ...]:
        """Return what digests cover of the work in the background."""
        return (self.next_position,) if self.words is None else (self.next_position, self.unmoved_from)

    def on_rows(self, view: Rows) -> ShardIndex:
        """Return the index as it is now, with its nodes read through a view of the shard's rows."""
        index = self.with_nodes_on(view)
        index.vector_journals = {at: journal.view() for at, journal in self.vector_journals.items()}
        return index

    def with_nodes_on(self, view: Rows) -> ShardIndex:
        """Like `on_rows`, for a copy that will be changed instead of searched."""
        nodes = ValueRows(view, self.nodes.collection_id, self.nodes.last_row, self.nodes.content_bytes)
        index = ShardIndex(self.definition, self.next_position, nodes, (tree.root for tree in self.trees))
        index.total_length, index.oversized = self.total_length, self.oversized
        if self.words is not None:
            index.add_words(self.words.root, self.unmoved_from)
        return index

    def adopt(self, draft: ShardIndex) -> None:
        """Take over the trees of a changed copy, whose rows have become the shard's."""
        own, other = self.nodes, draft.nodes
        own.collection_id, own.last_row = other.collection_id, other.last_row
        own.content_bytes = other.content_bytes
        for tree, changed in zip(self.trees, draft.trees, strict=True):
            tree.root = changed.root
        self.total_length, self.unmoved_from, self.is_unflushed = draft.total_length, draft.unmoved_from, True

    def indexed(self, key: bytes) -> Indexed | None:
        """Return what `documents` holds of a key."""
        record = self.documents.get(key)
        return None if record is None else decode_indexed(record)

    @property
    def is_complete(self) -> bool:
        """Whether the keys that existed before the index have all been indexed."""
        return self.next_position is None

    @property
    def progress(self) -> float:
        """The share of those keys that has been indexed, which is 1 only if the index is complete."""
        return 1.0 if self.next_position is None else min(self.next_position / POSITIONS, 0.999)

    @property
    def content_bytes(self) -> int:
        """The bytes of all entries."""
        return self.nodes.content_bytes

    @property
    def weight(self) -> int:
        """The approximate memory size of all entries, as `maxmemory` counts it."""
        return self.nodes.content_bytes + ENTRY_BYTES * sum(map(len, self.trees))
