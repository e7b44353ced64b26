"""A digest of what a group has in the storage engine, computed in slices and without the group's caches.

Replicas that applied the same entries have the same content, but not always the same bytes: records keep the
format in which they were written, and the shape of a tree depends on the release that built it. So each
family of records has a function that yields only its logical content.
"""

import heapq
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Any

import msgspec
from xxhash import xxh3_128

from comity.store.engines import Engine, EngineView, layout
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.steps import scan_in_steps
from comity.store.machine.batch_dedup import OriginRecord
from comity.store.persistence.meta import EMPTY, decode_meta
from comity.store.sessions.client_sessions import ClientRecord
from comity.store.state.index_set import DEFERRED_KEY, VERSION_KEY
from comity.store.state.ordered_index import OrderedIndex
from comity.store.state.shard_index import ShardIndex
from comity.store.state.write_back_cache import weight_of
from comity.store.values.node import Node
from comity.store.values.records import decode_cell
from comity.store.values.rows import ROW_BITS, Rows, decode, encode, unpack_node
from comity.store.values.tree import Tree

SLICE_BYTES = 1 << 20
PART_COST_BYTES = 1 << 10
"""A slice ends after `SLICE_BYTES`, of which each record counts for this many beyond its own."""
GAP_COST_BYTES = SLICE_BYTES // 4
"""What a stretch of deleted records counts for; see `engines.steps`."""
LARGEST_KEYS = 10

Records = Iterator[tuple[bytes, bytes]]
"""The records of one family, with engine keys that lack its prefix."""

_decode_origin = msgspec.msgpack.Decoder(OriginRecord).decode
_decode_session = msgspec.msgpack.Decoder(ClientRecord).decode


class _StoredRows(Rows):
    """The rows in a view. They are read by scans, which leave the engine's cache alone."""

    __slots__ = ("_view",)

    def __init__(self, view: EngineView, prefix: bytes) -> None:
        super().__init__(MemoryEngine(), prefix, 0)
        self._view = view

    def load(self, number: int) -> Node:
        key = layout.row_key(self.family, number)
        for _, data in self._view.scan(key, key + b"\0"):
            return unpack_node(decode(data), number >> ROW_BITS)
        raise LookupError(f"row {number} is missing")


class StoredDigest:
    """Reads a group as of its last flush. Create it while no write is in progress, and close it after use."""

    def __init__(self, engine: Engine, group: int) -> None:
        data = engine.get(layout.meta_key(group))
        self.meta = EMPTY if data is None else decode_meta(data, group)
        self.keys_read = 0
        self.largest: list[tuple[int, bytes, bytes]] = []
        """A heap of the (size in bytes, name, type) of the largest keys so far."""
        self.digest = b""
        """The result, once `slices` is exhausted."""
        self._prefix = layout.generation_prefix(group, self.meta.generation)
        self._views = engine.view(), engine.view()  # A view allows only one scan at a time.
        for view in self._views:  # Until its first scan, a view keeps compactions from dropping anything.
            list(view.scan(self._prefix, self._prefix))
        self._rows = _StoredRows(self._views[1], self._prefix)

    def slices(self) -> Iterator[None]:
        """Compute the digest, and pause after every few milliseconds of work. Damaged records can raise any
        exception.
        """
        meta, room = self.meta, SLICE_BYTES
        counters = meta.stamp_ms, meta.keys, meta.expires, meta.uses, meta.buckets, meta.forgotten
        state = xxh3_128(
            encode((*counters, meta.catalogue_version, meta.catalogue, meta.sealed, meta.ledger))
        )
        state.update(meta.leases)
        for family in CONTENT_BY_FAMILY:
            state.update(encode(family))
            for part in self._content(family):
                if part.__class__ is int:
                    room -= part
                else:
                    data = encode(part)
                    state.update(data)
                    room -= len(data) + PART_COST_BYTES
                if room <= 0:
                    yield
                    room = SLICE_BYTES
        self.digest = state.digest()

    def close(self) -> None:
        """Release the views."""
        for view in self._views:
            view.close()

    def _content(self, family: int) -> Iterator[Any]:
        start = layout.family_prefix(self._prefix, family)
        items = scan_in_steps(self._views[0], start, layout.prefix_end(start))
        for are_gaps, run in groupby(items, lambda item: item[1] is None):
            if are_gaps:
                yield from (GAP_COST_BYTES for _ in run)
            else:
                records = ((key[len(start) :], value or b"") for key, value in run)
                yield from CONTENT_BY_FAMILY[family](self, records)

    def read_keys(self, records: Records) -> Iterator[Any]:
        """Yield each key with its version, expiry time and value, and note the largest."""
        largest = self.largest
        for place, record in records:
            value, version, expires_ms = decode_cell(record, self._rows)
            is_string = value.__class__ is bytes
            if is_string:
                yield place, version, expires_ms, value
            else:
                yield place, version, expires_ms, value.kind.number, value.metadata, value.order
                for tree in value.trees:
                    yield from _entries(tree)
            self.keys_read += 1
            key = place[layout.HASH_BYTES :]
            size = weight_of(key, value)
            if len(largest) < LARGEST_KEYS or size > largest[0][0]:
                heapq.heappush(largest, (size, key, b"string" if is_string else value.kind.name))
                if len(largest) > LARGEST_KEYS:
                    heapq.heappop(largest)

    def read_ordered_index(self, records: Records) -> Iterator[Any]:
        """Yield the entries of the index of keys in byte order."""
        for _, record in records:
            if index := OrderedIndex(self._rows, record):
                yield from _entries(index.tree)

    def read_search_indexes(self, records: Records) -> Iterator[Any]:
        """Yield the version of the search indexes, and the definition, progress and entries of each."""
        for key, record in records:
            if key in (VERSION_KEY, DEFERRED_KEY):
                yield key, record
                continue
            index = ShardIndex.decode(record, self._rows)
            yield key, index.definition.stored_form(), *index.progress_form()
            for tree in index.trees:
                yield from _entries(tree)

    def read_sessions(self, records: Records) -> Iterator[Any]:
        """Yield the client sessions without their replies, which releases may word differently."""
        for client, data in records:
            record = _decode_session(data)
            yield client, record.last, record.used, sorted(record.answers)
            if (receipts := record.receipts) is not None:
                requests = [
                    (each.sequence, each.scope, each.digest) for each in receipts.own + receipts.inherited
                ]
                yield requests, sorted(receipts.floors.items())

    def read_origins(self, records: Records) -> Iterator[Any]:
        """Yield the batch deduplication records."""
        for origin, data in records:
            record = _decode_origin(data)
            yield origin, record.incarnation, record.last, record.used, record.rejected_batches

    def read_verbatim(self, records: Records) -> Iterator[Any]:
        """Return records that have only one encoding."""
        return records


def _entries(tree: Tree) -> Iterator[Any]:
    """Yield the work of reading each leaf, and then a digest that is the same for every shape of the tree."""
    states = xxh3_128(), xxh3_128()
    for leaf in tree.spans():
        size = 0
        for state, items in zip(states, leaf, strict=True):
            header_bytes = 1 if len(items) < 16 else 3 if len(items) < 1 << 16 else 5
            state.update(data := memoryview(encode(items))[header_bytes:])
            size += len(data)
        yield size + 8 * PART_COST_BYTES
    yield len(tree), states[0].digest(), states[1].digest()


CONTENT_BY_FAMILY: dict[int, Callable[[StoredDigest, Records], Iterator[Any]]] = {
    layout.FAMILY_CELLS: StoredDigest.read_keys,
    layout.FAMILY_EXPIRY: StoredDigest.read_verbatim,
    layout.FAMILY_CLIENTS: StoredDigest.read_sessions,
    layout.FAMILY_ORIGINS: StoredDigest.read_origins,
    layout.FAMILY_FIELDS: StoredDigest.read_verbatim,
    layout.FAMILY_ORDER: StoredDigest.read_ordered_index,
    layout.FAMILY_DELETIONS: StoredDigest.read_verbatim,
    layout.FAMILY_FEED: StoredDigest.read_verbatim,
    layout.FAMILY_SEARCH: StoredDigest.read_search_indexes,
}
"""For each family, the function that yields its content as tuples. An integer instead only counts as that
many bytes of work. A change here needs a new cluster format, because replicas of two releases must agree.
"""
COVERED_INDIRECTLY = frozenset({layout.FAMILY_META, layout.FAMILY_ROWS, layout.FAMILY_FORGOTTEN})
"""The other families. Rows are read through their trees. Tombstones are deleted lazily, so only their summary
in the meta record is compared.
"""
