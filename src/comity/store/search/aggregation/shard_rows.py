"""The internal read with which a node gets a batch of rows from a shard."""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from sys import maxsize

import msgspec

from comity.store.command import command
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_FULL_TEXT
from comity.store.search.aggregation.batches import Batch, Origin, Wanted
from comity.store.search.aggregation.loading import Loader, check_size
from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.expressions.values import VALUE_BYTES, Row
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
COUNTED_BYTES = 4 << 10
"""The size of a batch counts towards the limits in steps of this many bytes."""

Measures = dict[int, Callable[[bytes], float | None]]
"""For each slot of a distance or a score, the function that gives it for a key."""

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
    max_rows = min(wanted.max_rows, 1 + effort.remaining // LOOKUP)  # Listing keys takes effort too.
    unranked = search._replace(has_content=False, is_ranked=False, with_scores=False)
    hits = ShardSearch(visible, unranked._replace(count=nearest.count if nearest else 0))
    if nearest is None:
        window, end = _window(visible.selector, search, wanted)
        matching = visible.matching(search.condition, search.only_keys, window)
        keys = _keys_from(matching, wanted.first_key, max_rows + 1, effort)
        page = Page(State.READY, keys=keys if end is None else keys[: bisect_left(keys, end)])
    else:
        page, end = hits.page(None), None
    effort.expect(min(ROW_EFFORT * len(page.keys), effort.remaining))
    measures: Measures = {}
    for column in wanted.columns if page.keys else ():
        if column.origin is Origin.DISTANCE:
            measures[column.slot] = hits.distances(column.name, page, range(len(page.keys))).get
        elif column.origin is Origin.SCORE:
            measures[column.slot] = Ranker(visible, search, statistics).score
    batch = Batch(State.READY, distances=page.distances, next_key=end)
    if page.keys:
        keys = page.keys if nearest else page.keys[:max_rows]
        rows = Loader(visible, wanted.columns, search.dialect).rows(keys)
        if measures:
            rows = map(partial(_measured, measures), keys, rows)
        _fill(batch, visible, keys, rows, len(wanted.columns), None if nearest else wanted.max_bytes)
        batch.keys = page.keys[: len(batch.rows)]
        if len(batch.keys) < len(page.keys):
            batch.next_key = page.keys[len(batch.keys)]
    if batch.next_key is not None:
        rank = visible.selector.index.documents.rank
        batch.passed = rank(batch.next_key) - rank(wanted.first_key)
    return batch


def _measured(measures: Measures, key: bytes, row: Row) -> Row:
    return row | {slot: found for slot, measure in measures.items() if (found := measure(key)) is not None}


def _fill(
    batch: Batch,
    visible: Visible,
    keys: list[bytes],
    rows: Iterator[Row],
    columns: int,
    max_bytes: int | None,
) -> None:
    """Add rows to a batch. With `max_bytes`, stop at that size, or well before the limit on the effort."""
    effort, added = visible.selector.effort, batch.rows
    max_spent = effort.spent + effort.remaining // 2  # The last row's cost is known only afterwards.
    if max_bytes is None:
        max_bytes = max_spent = maxsize
    size, counted_rows, next_count = 0, 0, 0
    for key, encoded in zip(keys, map(_encode, rows), strict=True):
        added.append(encoded)
        size += VALUE_BYTES + len(key) + len(encoded)
        if size >= next_count or len(added) == len(keys):
            check_size(visible, size)
            effort.spend((ROW_EFFORT + columns) * (len(added) - counted_rows))
            effort.spend_on_bytes(size - batch.size_bytes)
            batch.size_bytes, counted_rows = size, len(added)
            next_count = min(size + COUNTED_BYTES, max_bytes)
        if size >= max_bytes or effort.spent > max_spent:
            break
    batch.size_bytes = size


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
