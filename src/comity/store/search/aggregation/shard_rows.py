"""The internal read with which a node gets a batch of rows from a shard."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import islice

import msgspec

from comity.store.command import command
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_FULL_TEXT
from comity.store.search.aggregation.batches import Batch, Origin, Wanted
from comity.store.search.aggregation.loading import Loader, check_size
from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.expressions.values import VALUE_BYTES, Row, size_of
from comity.store.search.hits import ShardSearch
from comity.store.search.key_sets import KeySet, Listed, Run, keys_in, lowest
from comity.store.search.pages import Page, State
from comity.store.search.query import Search
from comity.store.search.ranking.ranker import Ranker
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.search_syntax import parse_search
from comity.store.search.selection import Selector, simplified
from comity.store.search.shard_search import Scope, obstacle, scope_of, stamp_of
from comity.store.search.visibility import Visible
from comity.store.state.context import CommandContext

ROWS = b"COMITY.ROWS"
ROW_EFFORT = LOOKUP // 4
WINDOW_DIVISOR = 8
"""A window has at most this fraction of the keys that a search may hold."""

_encode = msgspec.msgpack.encode
_decode_wanted = msgspec.msgpack.Decoder(Wanted).decode


def rows_command(scope: Scope, wanted: Wanted, search_words: Sequence[bytes]) -> list[bytes]:
    """Return the read that gives a shard's `Batch` of the documents that an FT.SEARCH matches."""
    return [ROWS, _encode(scope), _encode(wanted), *search_words]


def read_rows(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.ROWS scope wanted FT.SEARCH index query ...: return a batch."""
    scope = scope_of(ctx, args)
    try:
        wanted = _decode_wanted(args[2])
    except msgspec.MsgspecError:
        raise CommandError(b"ERR malformed request for rows") from None
    if (page := obstacle(ctx, scope)) is not None:
        return bulk(_encode(Batch(page.state, transactions=page.transactions)))
    index, effort = ctx.search_indexes[scope.number], Effort(ctx)
    try:
        effort.spend(len(args[5]) + len(args))
        search = parse_search(index.definition, args[3:], ctx.rows.report_progress)
        is_scored = any(column.origin is Origin.SCORE for column in wanted.columns)
        visible = Visible(Selector(ctx, index, effort), scope.skipped_prefixes, is_scored)
        batch = _batch(visible, search, wanted, scope.statistics)
        batch.stamp = stamp_of(ctx, scope)
        return bulk(_encode(batch))
    finally:
        effort.charge()


def _batch(visible: Visible, search: Search, wanted: Wanted, statistics: Statistics | None) -> Batch:
    effort, nearest = visible.selector.effort, search.nearest
    unranked = search._replace(has_content=False, is_ranked=False, with_scores=False)
    hits = ShardSearch(visible, unranked._replace(count=nearest.count if nearest else 0))
    if nearest is None:
        window, end = _window(visible.selector, search, wanted)
        matching = visible.matching(search.condition, search.only_keys, window)
        keys = _keys_from(matching, wanted.first_key, wanted.max_rows + 1, effort)
        page = Page(State.READY, keys=keys if end is None else keys[: bisect_left(keys, end)])
    else:
        page, end = hits.page(None), None
    effort.expect(min(ROW_EFFORT * len(page.keys), effort.remaining))
    measures: dict[int, Callable[[bytes], float | None]] = {}
    for column in wanted.columns if page.keys else ():
        if column.origin is Origin.DISTANCE:
            measures[column.slot] = hits.distances(column.name, page, range(len(page.keys))).get
        elif column.origin is Origin.SCORE:
            measures[column.slot] = Ranker(visible, search, statistics).score
    loader = Loader(visible, wanted.columns, search.dialect)
    batch = Batch(State.READY, distances=page.distances, next_key=end)
    reserve = effort.remaining // 2  # For the last row, whose cost is known only afterwards.
    for key in page.keys:
        is_full = len(batch.keys) == wanted.max_rows or batch.size_bytes >= wanted.max_bytes
        if nearest is None and (is_full or effort.remaining < reserve):
            batch.next_key = key
            break
        effort.spend(ROW_EFFORT + len(wanted.columns))
        batch.size_bytes += VALUE_BYTES * len(measures) + size_of(key)
        row: Row = {slot: found for slot, measure in measures.items() if (found := measure(key)) is not None}
        for slot, value in loader.values(key):
            row[slot] = value
            batch.size_bytes += size_of(value)
            check_size(visible, batch.size_bytes)
        batch.keys.append(key)
        batch.rows.append(_encode(row))
        effort.spend_on_bytes(len(batch.rows[-1]))
    if batch.next_key is not None:
        rank = visible.selector.index.documents.rank
        batch.passed = rank(batch.next_key) - rank(wanted.first_key)
    return batch


def _window(selector: Selector, search: Search, wanted: Wanted) -> tuple[KeySet | None, bytes | None]:
    """Return the documents to examine, or None for all, and the key that follows them, if any."""
    if wanted.window is None:
        return None, None
    documents = selector.documents
    start = documents.rank(wanted.first_key)
    stop = min(start + wanted.window, len(documents))
    fits = stop - start <= selector.ctx.max_elements // WINDOW_DIVISOR
    if not fits or not selector.is_costlier(simplified(search.condition), stop - start):
        return None, None
    window = Listed(keys_in(documents.between(start, stop)))
    return window, documents.at(stop) if stop < len(documents) else None


def _keys_from(keys: KeySet, first_key: bytes, count: int, effort: Effort) -> list[bytes]:
    """Return the `count` lowest keys from `first_key` on, in order."""
    if not first_key:
        return keys.first(count)
    if isinstance(keys, Run):
        return list(islice(keys_in(keys.between(keys.rank(first_key), len(keys))), count))
    effort.spend(len(keys))
    return lowest(filter(first_key.__le__, keys_in(keys.chunks())), count)


# fmt: off
COMMANDS = (
    command(
        "COMITY.ROWS scope wanted name index query [option ...]", -6, "readonly internal reads_any_key",
        read_rows, "comity", "7.0.0", "Return the next rows of an aggregation in a group",
        min_format=WITH_FULL_TEXT,
    ),
)
# fmt: on
