"""Exact vector search in one shard. This module imports NumPy only when a search needs it.

The distances are those of Redis: the squared Euclidean distance for L2, one minus the inner product for IP,
and one minus the cosine for COSINE. A zero vector has the cosine 0 with every vector. A distance that is not
a number counts as infinite. Distances and radii are rounded to 32 bits, except in a FLOAT64 field.
"""

from collections.abc import Callable, Collection
from math import inf

from comity.store.search.query import Near, Nearest
from comity.store.state.context import CommandContext
from comity.store.state.shard_index import ShardIndex
from comity.store.state.view import KeysView

MAX_INLINE_VECTORS = 256
MAX_INLINE_BYTES = 512 << 10
"""A search among more vectors or bytes than these leaves the event loop, and uses the cache."""


def nearest(
    ctx: CommandContext,
    index: ShardIndex,
    query: Nearest,
    allowed: Collection[bytes] | None = None,
    is_excluded: Callable[[bytes], bool] | None = None,
) -> list[tuple[float, bytes]]:
    """Return the `query.count` smallest (distance, key) pairs in order.

    `allowed` is a set or dictionary of the keys to consider, or None for all. `is_excluded` is called only
    for keys that would otherwise be among the nearest so far.
    """
    return _search(ctx, index, query, query.count, inf, allowed, is_excluded) if query.count else []


def within(
    ctx: CommandContext, index: ShardIndex, near: Near, allowed: Collection[bytes] | None = None
) -> dict[bytes, float]:
    """Return the distances of at most `near.radius` by key, in no particular order."""
    return {key: distance for distance, key in _search(ctx, index, near, None, near.radius, allowed, None)}


def distance_to(ctx: CommandContext, index: ShardIndex, query: Near | Nearest, vector: bytes) -> float | None:
    """Return the distance of a vector that need not be indexed, or None if it is out of the query's range."""
    space, radius = (
        index.definition.fields[query.field].vectors,
        query.radius if isinstance(query, Near) else inf,
    )
    assert space is not None
    if not ctx.vector_cache.has_searched:
        ctx.rows.report_progress(1)
    from comity.store.search import distances

    with distances.ignoring_float_errors():
        selection = distances.Selection(space, query.vector, None, radius, None, ctx.rows.step)
        selection.add_block(distances.decode_block(space, [b""], [vector]))
    return selection.found[0][0] if selection.found else None


def _search(
    ctx: CommandContext,
    index: ShardIndex,
    query: Near | Nearest,
    count: int | None,
    radius: float,
    allowed: Collection[bytes] | None,
    is_excluded: Callable[[bytes], bool] | None,
) -> list[tuple[float, bytes]]:
    space, tree = index.definition.fields[query.field].vectors, index.vectors[query.field]
    assert space is not None
    candidates = len(tree) if allowed is None else min(len(tree), len(allowed))
    if not candidates:
        return []
    cache = ctx.vector_cache
    is_long = candidates > MAX_INLINE_VECTORS or candidates * space.size_bytes > MAX_INLINE_BYTES
    if is_long or not cache.has_searched:
        ctx.rows.report_progress(candidates)  # On the event loop, this abandons the read.
    from comity.store.search import distances, vector_scan

    cache.has_searched = True
    with distances.ignoring_float_errors():
        selection = distances.Selection(space, query.vector, count, radius, is_excluded, ctx.rows.step)
        if is_long and isinstance(ctx, KeysView):
            vector_scan.CachedScan(cache, index.vector_journals[query.field], tree, selection, allowed).run()
        else:
            vector_scan.scan_stored(tree, selection, allowed)
    return selection.found
