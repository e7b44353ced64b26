"""Storage and caching of the B-tree nodes of large collections. Each node is one engine record, called a row.

The cache has the same layers as `WriteBackCache`: dirty, flushing, hot, cold and then the engine. The rows of
a collection are contiguous, so one range deletion removes it whatever its size.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any

import msgspec

from comity.formats.versions import FIRST
from comity.store.cache_pool import CachePool
from comity.store.engines import Engine, EngineView, layout
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.reader import RecordReader
from comity.store.values.journal import Journal
from comity.store.values.node import ENTRY_BYTES, Node

ROW_BITS = 32
"""The low bits of a row number, which identify the row within its collection. The rest is the
collection ID.
"""

LAST_ROW = (1 << ROW_BITS) - 1
"""The highest row number within a collection, and so the mask of the low `ROW_BITS` bits."""

SHARED_EPOCH = -1
"""The flush epoch of nodes and values read from the engine. It is never the current epoch, so they must be
made writable before they are changed.
"""

STEPS_PER_REPORT = 256
"""A command reports its progress after loading or creating this many nodes; see `Rows.on_progress`."""
KEPT_ROWS_PER_STEP = 4
"""The factor by which reports are rarer in `Rows.keeping_loaded_rows`."""
MIN_ENTRIES_TO_ENCODE = 1 << 18
"""A command that rewrites the leaves of this many entries keeps them in their stored form until the flush."""

Packed = tuple[list[bytes], list[Any], list[int] | None]
"""The stored form of a node: its keys, its values, and its children's entry counts (None in a leaf)."""

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Packed).decode


def ignore_progress(upcoming_elements: int) -> None:
    """The default of `Rows.on_progress`."""


class EncodedLeaf(Node):
    """A leaf in its stored form, which takes a fraction of the memory of one object for each entry.

    It decodes itself when `keys` or `values` is first read, so read one before you assign either. Several
    threads may do so at once, because a node that they share is not modified.
    """

    __slots__ = ("_count", "record")

    def __init__(self, leaf: Node) -> None:
        self.counts, self.subtree_entry_count, self.epoch, self.size = None, 0, leaf.epoch, leaf.size
        self._count = leaf.own_entry_count
        self.record: bytes | None = encode_node(leaf)
        """The stored form, or None once it is decoded."""

    def __getattr__(self, name: str) -> object:
        if name in ("keys", "values") and (record := self.record) is not None:
            self.keys, self.values, _ = decode(record)
            self.record = None
        return object.__getattribute__(self, name)

    @property
    def own_entry_count(self) -> int:
        return super().own_entry_count if self.record is None else self._count

    @property
    def entry_count(self) -> int:
        return self.own_entry_count

    @property
    def weight(self) -> int:
        return self.size + ENTRY_BYTES * self.own_entry_count

    def peek(self) -> Node:
        """Return an equal leaf for one read, so that this one stays encoded."""
        if (record := self.record) is None:
            return self
        keys, values, _ = decode(record)
        return Node(keys, values, None, SHARED_EPOCH, self.size)


def compact(node: Node) -> Node:
    """Return an `EncodedLeaf` in place of a leaf with small entries, and any other node as it is."""
    if node.counts is not None or _kept_record(node) or node.size > ENTRY_BYTES * node.own_entry_count:
        return node
    return EncodedLeaf(node)


class Rows:
    """A write-back cache of the B-tree nodes (rows) of one group's large collections."""

    __slots__ = (
        "allows_batches",
        "cache_bytes",
        "cold",
        "cold_bytes",
        "deleted_collections",
        "dirty",
        "dirty_bytes",
        "engine",
        "epoch",
        "family",
        "flushing",
        "flushing_bytes",
        "flushing_deleted_collections",
        "format",
        "hot",
        "hot_bytes",
        "inner_entries",
        "journals",
        "keepers",
        "last_collection_id",
        "leaf_entries",
        "max_inline_entries",
        "min_leaf_entries",
        "misses",
        "on_progress",
        "pool",
        "reader",
        "sealed",
        "steps_left",
        "view_count",
    )

    is_remote = False
    """Whether the rows are in an external backend, so that each level of a tree costs a round trip."""

    def __init__(self, engine: Engine, prefix: bytes, cache_bytes: int) -> None:
        self.engine = engine
        self.reader = RecordReader()
        """Reads the uncached rows, and the group's uncached keys too."""
        self.cache_bytes = cache_bytes
        self.pool: CachePool | None = None
        self.family = layout.family_prefix(prefix, layout.FAMILY_ROWS)
        """The prefix of the engine keys of this group's rows."""
        self.last_collection_id = 0
        """The last collection ID allocated. Each log entry allocates from its own range."""
        self.set_inline_limit(128)
        self.epoch = 0
        """The number of flushes begun and views taken. Nodes from earlier epochs are copied on write."""
        self.view_count = 0
        """The number of open `RowsView`s, which share the cached nodes."""
        self.allows_batches = True
        """Whether many entries may be edited at once, as from cluster format 10 on. That gives a tree another
        shape than single edits do, and digests depend on the shape.
        """
        self.format = FIRST
        """The oldest cluster format version that can represent the values created so far."""
        self.journals: dict[int, Journal] = {}
        """The journals that record the edits of collections being copied to another group, by
        collection ID.
        """
        self.keepers = 0
        """The number of open `keeping_loaded_rows` blocks."""
        self.misses = 0
        """The number of rows that had to be read from the engine."""
        self.deleted_collections: list[int] = []
        """The IDs of the collections deleted since the last flush began."""
        self.flushing_deleted_collections: list[int] = []
        """The IDs of the deleted collections that the current or last flush removes."""
        self.on_progress: Callable[[int], None] = ignore_progress
        """Called now and then during long commands, with the number of elements that the command is about to
        process, or 0 if that is unknown. It raises an exception only to abandon a read.
        """
        self.steps_left = STEPS_PER_REPORT
        self._clear()

    def report_progress(self, upcoming_elements: int = 0) -> None:
        """Call `on_progress`, and start counting the steps until the next call."""
        self.steps_left = STEPS_PER_REPORT
        self.on_progress(upcoming_elements)

    def expect(self, elements: int) -> None:
        """Report in advance that a command will process this many elements, if they fill many leaves."""
        if elements >= STEPS_PER_REPORT * self.leaf_entries:
            self.report_progress(elements)

    def step(self) -> None:
        """Count work that takes about as long as loading a node."""
        self.steps_left -= 1
        if self.steps_left <= 0:
            self.report_progress()

    def step_many(self, count: int) -> None:
        """Count several steps at once."""
        self.steps_left -= count - 1
        self.step()

    def set_inline_limit(self, entries: int) -> None:
        """Set how many entries a collection holds inline before it is split into rows; 0 means never split.

        Leaves get fewer entries, because changing one entry rewrites its whole leaf. Inner nodes get more.
        """
        self.max_inline_entries = entries
        self.leaf_entries = max(3, entries // 4)
        self.min_leaf_entries = max(1, self.leaf_entries // 4)
        """A leaf with fewer entries is merged with a sibling if they fit, or removed if it is empty."""
        self.inner_entries = 2 * entries

    def _clear(self) -> None:
        self.dirty: dict[int, Node | None] = {}
        self.sealed: dict[int, Node | None] = {}
        """The unflushed nodes that a view has shared. The dictionary is replaced, never changed."""
        self.flushing: dict[int, Node | None] = {}
        self.hot: dict[int, Node] = {}
        self.cold: dict[int, Node] = {}
        self.dirty_bytes = self.flushing_bytes = self.hot_bytes = self.cold_bytes = 0

    def load(self, number: int) -> Node:
        """Return the B-tree node stored in row `number`. The caller must not modify it."""
        self.step()
        node = (
            self.dirty.get(number)
            or self.sealed.get(number)
            or self.flushing.get(number)
            or self.hot.get(number)
        )
        if node is None:
            node = self.cold.get(number)
            if node is None:
                self.misses += 1
                record = self.reader.get(self.engine, layout.row_key(self.family, number))
                node = unpack_node(_decode_row(record, number), number >> ROW_BITS)
            if 2 * self.hot_bytes > self.cache_bytes and not self.keepers:
                self.rotate()
            if self.pool is not None:
                self.pool.charge(node.weight)
            self.hot[number] = node
            self.hot_bytes += node.weight
        return node

    def uncached(self, numbers: Iterable[int]) -> list[bytes]:
        """Return the engine keys of those rows that are not in memory."""
        for layer in (self.dirty, self.sealed, self.flushing, self.hot, self.cold):
            numbers = [number for number in numbers if number not in layer]
        keys = [layout.row_key(self.family, number) for number in numbers]
        return [key for key in keys if key not in self.reader.fetched]

    @contextmanager
    def keeping_loaded_rows(self, count: int) -> Iterator[None]:
        """Cache the about `count` rows that a block loads as one item, which may exceed the size of the
        cache. Otherwise the last would evict the first before the next read needs them.

        They count as steps only if there are very many, because a read that is abandoned caches nothing.
        """
        self.expect(count * self.leaf_entries // KEPT_ROWS_PER_STEP)
        if 2 * self.hot_bytes > self.cache_bytes:
            self.rotate()
        self.keepers += 1
        steps_left, self.steps_left = self.steps_left, KEPT_ROWS_PER_STEP * STEPS_PER_REPORT
        try:
            yield
        finally:
            self.keepers -= 1
            self.steps_left = steps_left
        self.step()

    def load_for_update(self, number: int) -> Node:
        """Return the node in row `number` and mark it dirty. It is copied if a flush or view shares it."""
        node = self.dirty.get(number)
        if node is None:
            node = self.load(number)
            if number in self.flushing or self.view_count or number in self.sealed:
                node = node.copy(self.epoch)
            else:
                node.epoch = self.epoch
                del self.hot[number]  # The dirty node shadows it from now on.
                self.hot_bytes -= node.weight
            self.dirty[number] = node
            self.dirty_bytes += node.weight
        return node

    def add(self, number: int, node: Node) -> None:
        """Add a new row as dirty."""
        self.step()
        self.dirty[number] = node
        self.dirty_bytes += node.weight

    def drop(self, number: int) -> None:
        """Mark a row as deleted."""
        self.dirty[number] = None

    def is_worth_encoding(self, entries: int) -> bool:
        """Return whether a command that rewrites the leaves of this many entries should `encode_leaves`."""
        return entries >= MIN_ENTRIES_TO_ENCODE

    def encode_leaves(self, numbers: Iterable[int]) -> None:
        """Replace the dirty leaves among these rows by `EncodedLeaf`s, unless their entries are large. The
        caller must not modify the nodes that it has loaded from those rows before.
        """
        for number in numbers:
            if (node := self.dirty.get(number)) is not None:
                self.dirty[number] = compact(node)

    def encode_leaves_after(self, known: int) -> None:
        """Call `encode_leaves` for the rows that have become dirty since `known` rows were."""
        self.encode_leaves(list(islice(reversed(self.dirty), max(0, len(self.dirty) - known))))

    def allocate_value_id(self) -> int:
        """Allocate the ID of a collection that is getting its first row."""
        self.last_collection_id += 1
        return self.last_collection_id

    def delete_value(self, value: int) -> None:
        """Schedule the deletion of all rows of the collection with ID `value`."""
        self.deleted_collections.append(value)

    def rotate(self) -> None:
        """Make the hot cache the cold one and start an empty hot cache, evicting the nodes unused since the
        previous call.
        """
        self.cold, self.cold_bytes = self.hot, self.hot_bytes
        self.hot, self.hot_bytes = {}, 0

    # -- flushing

    def begin_flush(self) -> None:
        """Set aside the changed nodes and the deleted collections for a flush. Later changes copy a node
        before modifying it.
        """
        self.epoch += 1
        self.flushing = self.sealed | self.dirty if self.sealed else self.dirty
        self.sealed, self.dirty = {}, {}
        self.flushing_bytes, self.dirty_bytes = self.dirty_bytes, 0
        self.flushing_deleted_collections, self.deleted_collections = self.deleted_collections, []

    def end_flush(self) -> None:
        """Move the nodes that a flush has written into the read cache. If they are too large for it, empty
        the cache instead.
        """
        if 2 * self.flushing_bytes > self.cache_bytes:
            # Too large to cache. Also drop the cached rows, which may be stale copies of these.
            self.hot, self.cold, self.hot_bytes, self.cold_bytes = {}, {}, 0, 0
        else:
            if self.view_count:
                self.hot = self.hot.copy()  # The views must not see what has been flushed.
            for number, node in self.flushing.items():
                if node is None:
                    self.hot.pop(number, None)  # Otherwise a queue fills the cache with deleted rows.
                else:
                    self.hot[number] = node
            self.hot_bytes += self.flushing_bytes
            if gone := set(self.flushing_deleted_collections):
                self.hot, self.cold = (
                    {number: node for number, node in layer.items() if number >> ROW_BITS not in gone}
                    for layer in (self.hot, self.cold)
                )
        self.flushing, self.flushing_bytes = {}, 0

    def restart(self, engine: Engine) -> None:
        """Drop all cached and dirty rows, and continue on `engine`."""
        self.engine = engine
        self.epoch += 1
        self.deleted_collections = []
        self._clear()


class RowsView(Rows):
    """The rows of a group at one moment. Another thread may read them while the group changes its own.

    Nothing is copied in advance. The group treats every node that exists now as shared, and copies it before
    a change. The nodes that it adds to the shared caches are unchanged since now, until a flush ends.
    """

    __slots__ = ("_fetched", "_source", "_stored", "loaded_bytes")

    def __init__(self, source: Rows, stored: EngineView) -> None:
        """`stored` is a view of the source's engine. It may include a part of the flush in progress."""
        super().__init__(MemoryEngine(), b"", source.cache_bytes)
        self._source, self._stored, self.family = source, stored, source.family
        self.set_inline_limit(source.max_inline_entries)
        self._fetched = source.reader.fetched.copy()
        self.loaded_bytes = 0
        source.view_count += 1
        source.epoch += 1
        if source.dirty:
            source.sealed, source.dirty = source.sealed | source.dirty, {}
        self.sealed, self.flushing, self.hot, self.cold = (
            source.sealed,
            source.flushing,
            source.hot,
            source.cold,
        )

    def load(self, number: int) -> Node:
        self.step()
        node = (
            self.dirty.get(number)
            or self.sealed.get(number)
            or self.flushing.get(number)
            or self.hot.get(number)
            or self.cold.get(number)
        )
        if node is None:
            record = self._record(number)
            keys, values, counts = stored = _decode_row(record, number)
            if counts is None:  # Most leaves are needed only once, and only writes need their size.
                self.loaded_bytes += len(record or b"")
                return Node(keys, values, None, SHARED_EPOCH, 0)
            node = self.dirty[number] = unpack_node(stored, number >> ROW_BITS)
        elif node.counts is None:
            self.loaded_bytes += node.size
        return node

    def _record(self, number: int) -> bytes | None:
        key = layout.row_key(self.family, number)
        return self._fetched.get(key) or self._stored.get(key)

    def close(self) -> None:
        """Stop sharing the source's nodes. Call this once, on the source's thread, after the last read."""
        self._source.view_count -= 1


class RowsDraft(RowsView):
    """A view that may also be written. Its changes reach the group only through `write_to`."""

    __slots__ = ("_loaded",)

    def __init__(self, source: Rows, stored: EngineView) -> None:
        super().__init__(source, stored)
        self.epoch = source.epoch  # No node has it yet.
        self._loaded: dict[int, Node] = {}

    def load(self, number: int) -> Node:
        self.step()
        for layer in (self.dirty, self.sealed, self.flushing, self.hot, self.cold, self._loaded):
            if (node := layer.get(number)) is not None:
                return node
        stored = _decode_row(self._record(number), number)
        node = self._loaded[number] = unpack_node(stored, number >> ROW_BITS)
        return node

    def load_for_update(self, number: int) -> Node:
        node = self.dirty.get(number)
        if node is None:
            node = self.dirty[number] = self.load(number).copy(self.epoch)
            self._loaded.pop(number, None)
            self.dirty_bytes += node.weight
        return node

    def write_to(self, source: Rows) -> None:
        """Hand the changed rows to the source, which must not have changed any since the view was taken."""
        source.dirty.update(self.dirty)
        source.dirty_bytes += self.dirty_bytes


def _decode_row(data: bytes | None, number: int) -> Packed:
    assert data is not None, f"row {number} is missing"
    stored: Packed = decode(data)
    return stored


def pack_node(node: Node) -> Packed:
    """Return the stored form of a node, with child row numbers relative to the collection."""
    values = node.values if node.counts is None else [number & LAST_ROW for number in node.values]
    return node.keys, values, node.counts


def _kept_record(node: Node) -> bytes | None:
    return node.record if isinstance(node, EncodedLeaf) else None


def encode_node(node: Node) -> bytes:
    """Return the engine record of a node."""
    return _kept_record(node) or encode(pack_node(node))


def unpack_node(stored: Packed, value: int) -> Node:
    """Build a node of the collection with ID `value` from its stored form.

    Its size is computed exactly. The size decides where a leaf splits, so with an estimate a replica that has
    read the leaf from disk would build another tree than a replica that has kept it in memory.
    """
    keys, values, counts = stored
    if counts is None:
        return Node(keys, values, None, SHARED_EPOCH)
    return Node(keys, [value << ROW_BITS | row for row in values], counts, SHARED_EPOCH)


def engine_writes(
    family: bytes, rows: dict[int, Node | None], forgotten: list[int]
) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the engine writes for changed B-tree nodes, skipping the deleted collections in `forgotten`. Safe
    to run on any thread.
    """
    gone = frozenset(forgotten)
    for number, node in rows.items():
        if number >> ROW_BITS not in gone:
            data = None if node is None else encode_node(node)
            yield layout.row_key(family, number), data


class ValueRows:
    """Allocates the rows (stored B-tree nodes) of one collection.

    It holds the collection's ID, which is 0 until it has rows, the last row number allocated, and the total
    bytes of the collection's keys and values.
    """

    __slots__ = ("collection_id", "content_bytes", "last_row", "rows")

    def __init__(self, rows: Rows, number: int = 0, last: int = 0, held: int = 0) -> None:
        self.rows = rows
        self.collection_id = number
        self.last_row = last
        self.content_bytes = held

    def add(self, node: Node) -> int:
        """Store `node` in a new row and return the row number."""
        if not self.collection_id:
            self.collection_id = self.rows.allocate_value_id()
        self.last_row += 1
        number = self.collection_id << ROW_BITS | self.last_row
        self.rows.add(number, node)
        return number
