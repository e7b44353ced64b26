"""Checks what a replica derives from its keys, by deriving it again.

All replicas make the same mistake in such state, so their digests agree. Clients may not notice it for a long
time either: a stale entry in the expiry index does harm only when it is due.
"""

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import NoReturn

from comity.store.engines.layout import HASH_BYTES, Cell
from comity.store.engines.memory import MemoryEngine
from comity.store.feed.log import RECORD_OVERHEAD_BYTES
from comity.store.search.replica import Upkeep
from comity.store.state.context import CommandContext
from comity.store.state.shard_index import ShardIndex
from comity.store.values.field_ttl import TIME_BYTES, first_expiry_ms
from comity.store.values.rows import Rows
from comity.store.values.tree import Tree
from comity.store.values.value import Value

_Comparison = tuple[str, Sequence[object], Sequence[object]]
"""The name of some derived state, what the replica has, and what it should have."""


def find_stale_state(context: CommandContext) -> str | None:
    """Describe derived state that does not fit a replica's keys, or return None. Call it between entries."""
    for name, found, wanted in _comparisons(context):
        for got, expected in zip_longest(found, wanted, fillvalue="nothing"):
            if got != expected:
                return f"{name} has {got!s:.300} in place of {expected!s:.300}"
    return None


def _comparisons(context: CommandContext) -> Iterator[_Comparison]:
    cells = {place[HASH_BYTES:]: cell for place, cell in context.walk()}
    yield "the key count", [context.keys], [len(cells)]
    key_times = {key: expires_ms for key, (_, _, expires_ms) in cells.items()}
    field_times = {
        key: first_expiry_ms(value)
        for key, (value, _, _) in cells.items()
        if isinstance(value, Value) and value.kind.has_field_ttls
    }
    for name, expiry, times in (
        ("the expiry index", context.expiry, key_times),
        ("the expiry index of fields", context.field_expiry, field_times),
    ):
        wanted = sorted((expires_ms, key) for key, expires_ms in times.items() if expires_ms)
        yield name, expiry.entries(), wanted
        # After a restart, the count of the index of fields is only an upper bound.
        count = expiry.count if expiry is context.expiry else min(expiry.count, len(wanted))
        yield f"the count of {name}", [count], [len(wanted)]
        yield f"the head of {name}", [expiry.first()], [min(wanted, default=None)]
    for key in field_times:
        yield from _field_ttls(key, cells[key][0])
    if context.ordered_index is not None:
        yield "the ordered index", _entries(context.ordered_index.tree), sorted(key_times.items())
    feed = context.feed
    sizes = (len(record) + RECORD_OVERHEAD_BYTES for _, record in feed.records_after(feed.trimmed_through))
    yield "the change feed", [f"{sum(sizes)} bytes"], [f"{feed.retained_bytes} bytes"]
    for number, index in context.search_indexes.items():
        if index.is_complete and not context.search_indexes.deferred:
            fresh = _rebuilt(index, cells)
            yield (
                f"the length of the texts in search index {number}",
                [index.total_length],
                [fresh.total_length],
            )
            for tree, rebuilt in zip(index.trees, fresh.trees, strict=True):
                yield f"search index {number}", _entries(tree), _entries(rebuilt)


def _field_ttls(key: bytes, value: Value) -> Iterator[_Comparison]:
    if len(value.trees) > 1:
        fields, times, order = map(_entries, value.trees)
        existing = dict(fields)
        yield f"the table of field TTLs in {key!r}", times, [each for each in times if each[0] in existing]
        ordered = [(entry[TIME_BYTES:], int.from_bytes(entry[:TIME_BYTES])) for entry, _ in order]
        yield f"the order of field TTLs in {key!r}", sorted(ordered), times


def _entries(tree: Tree) -> list[tuple[bytes, object]]:
    return [entry for keys, values in tree.spans() for entry in zip_longest(keys, values)]


def _rebuilt(index: ShardIndex, cells: dict[bytes, Cell]) -> ShardIndex:
    rows = Rows(MemoryEngine(), b"", cache_bytes=0)
    upkeep = Upkeep(ShardIndex.empty(index.definition, rows, is_complete=True), _reraise)
    if index.words is not None:
        upkeep.index.add_words(unmoved_from=index.unmoved_from)
    for key, cell in cells.items():
        upkeep.update(key, cell, None)
    upkeep.finish()
    return upkeep.index


def _reraise(error: Exception) -> NoReturn:
    raise error
