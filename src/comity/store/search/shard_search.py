"""The internal reads with which a node searches a shard, or asks it for the size of an index."""

from collections.abc import Sequence

import msgspec

from comity.store.command import command
from comity.store.errors import CommandError, ReadAbandoned
from comity.store.old_formats import WITH_SEARCH
from comity.store.search.effort import Effort
from comity.store.search.hits import ShardSearch
from comity.store.search.key_sets import keys_in, positions_of, tails
from comity.store.search.pages import Counts, Page, Reading, Stamp, State, encode_reply
from comity.store.search.query import EVERYTHING
from comity.store.search.ranking.census import Census
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.search_syntax import parse_search
from comity.store.search.selection import Selector
from comity.store.search.terms import (
    EXPIRY,
    FAILED_FIELD_EXPIRY,
    FIELD_BYTES,
    FIELD_EXPIRY,
    NUMBER_PREFIX_BYTES,
    RANKING_SPAN,
    time_prefix,
)
from comity.store.search.visibility import Visible
from comity.store.state.context import CommandContext
from comity.store.state.expired_locks import has_expired
from comity.store.state.shard_index import ShardIndex
from comity.store.state.txn_table import WHOLE_GROUP, TxnId

SEARCH = b"COMITY.SEARCH"
INFO = b"COMITY.INDEXINFO"

MAX_EXAMINED_FAILURES = 32
"""The documents among which FT.INFO looks for an example of a failure."""


class Scope(msgspec.Struct, array_like=True):
    """The first argument of each read."""

    number: int
    """The index, by `Definition.number`."""
    skipped_prefixes: tuple[bytes, ...]
    """The prefixes of the keys that the shard may still hold, but no longer owns."""
    version: int | None
    """The catalogue version that chose the shard. If the shard has given up keys since, it replies MOVED."""
    ignores_locks: bool
    """Whether the shard answers although it is LOCKED."""
    window: tuple[int, int] | None = None
    """The positions [start, stop) of the hits that get content, or None for all; see `results`."""
    statistics: Statistics | None = None
    """Those of all shards, if there are several and the scores need them."""
    wants_statistics: bool = False
    """Whether the shard returns its share of them instead of hits."""
    reading: Reading | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode_scope = msgspec.msgpack.Decoder(Scope).decode


def search_command(
    number: int,
    args: Sequence[bytes],
    skipped_prefixes: Sequence[bytes] = (),
    window: range | None = None,
    version: int | None = None,
    ignores_locks: bool = False,
    *,
    statistics: Statistics | None = None,
    wants_statistics: bool = False,
    reading: Reading | None = None,
) -> list[bytes]:
    """Return the read that gives a shard's `Page` for the words of an FT.SEARCH; see `Scope`."""
    bounds = None if window is None else (window.start, window.stop)
    scope = Scope(
        number, tuple(skipped_prefixes), version, ignores_locks, bounds, statistics, wants_statistics, reading
    )
    return [SEARCH, _encode(scope), *args]


def info_command(
    number: int,
    skipped_prefixes: Sequence[bytes] = (),
    version: int | None = None,
    ignores_locks: bool = False,
) -> list[bytes]:
    """Return the read that gives a shard's `Counts`; see `Scope`."""
    return [INFO, _encode(Scope(number, tuple(skipped_prefixes), version, ignores_locks))]


def scope_of(ctx: CommandContext, args: list[bytes]) -> Scope:
    """Decode the first argument of a read. Raise `CommandError` if the shard has given up keys since."""
    try:
        scope = _decode_scope(args[1])
    except msgspec.MsgspecError:
        raise CommandError(b"ERR malformed scope of a search") from None
    if scope.version is not None and scope.version < ctx.frozen_version:
        raise CommandError(b"MOVED")
    return scope


def locking(ctx: CommandContext, scope: Scope, index: ShardIndex) -> list[TxnId]:
    """Return the prepared transactions that a read has to wait for."""
    if scope.ignores_locks:
        return []
    prefixes = (*index.definition.prefixes, WHOLE_GROUP)
    return [
        txn
        for txn, vote in ctx.txns.votes.items()
        if any(key.startswith(prefixes) for key in vote.writes)
        or any(key.startswith(prefixes) and has_expired(ctx, key) for key in vote.reads)
    ]


def obstacle(ctx: CommandContext, scope: Scope) -> Page | None:
    """Return a page without hits that says why the shard cannot be searched now, or None if it can."""
    indexes = ctx.search_indexes
    if scope.reading and (name := scope.reading.snapshot):
        if name == indexes.snapshot_name:
            ctx.now_ms = max(ctx.now_ms, scope.reading.at_ms)
            return None
        if indexes.snapshots.is_free(name):
            raise ReadAbandoned  # `LongRead` starts again on the snapshot.
        return Page(State.LOST)
    index = indexes.get(scope.number)
    if index is None or not index.is_complete or indexes.deferred:
        return Page(State.UNKNOWN if index is None else State.INDEXING)
    transactions = locking(ctx, scope, index)
    return Page(State.LOCKED, transactions=transactions) if transactions else None


def stamp_of(ctx: CommandContext, scope: Scope) -> Stamp | None:
    """Return the stamp of the state that a read has seen, if it needs one."""
    if scope.reading is None:
        return None
    tree, times = ctx.search_indexes[scope.number].terms, []
    for listing in (FAILED_FIELD_EXPIRY, FIELD_EXPIRY, EXPIRY):
        at = tree.rank(time_prefix(listing, ctx.now_ms + 1))
        if at < len(tree) and (entry := tree.span_keys(at, at + 1)[0]).startswith(listing):
            times.append(int.from_bytes(entry[FIELD_BYTES:NUMBER_PREFIX_BYTES]))
    return Stamp(ctx.search_indexes.last_change(scope.number), min(times, default=0), ctx.now_ms)


def search(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.SEARCH scope FT.SEARCH index query ...: return this shard's page."""
    scope = scope_of(ctx, args)
    if (page := obstacle(ctx, scope)) is not None:
        return encode_reply(page)
    index, effort = ctx.search_indexes[scope.number], Effort(ctx)
    try:
        effort.spend(len(args[4]) + len(args))
        parsed = parse_search(index.definition, args[2:], ctx.rows.report_progress)
        visible = Visible(
            Selector(ctx, index, effort), scope.skipped_prefixes, parsed.is_ranked or parsed.with_scores
        )
        if scope.wants_statistics:
            page = Page(State.READY, statistics=Census(visible).statistics(parsed))
        else:
            page = ShardSearch(visible, parsed, scope.statistics).page(scope.window)
        page.stamp = stamp_of(ctx, scope)
        return encode_reply(page)
    finally:
        effort.charge()


def count(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.INDEXINFO scope: return this shard's counts."""
    scope = scope_of(ctx, args)
    if (index := ctx.search_indexes.get(scope.number)) is None:
        return encode_reply(Counts(State.UNKNOWN))
    if transactions := locking(ctx, scope, index):
        return encode_reply(Counts(State.LOCKED, transactions=transactions))
    effort, failed = Effort(ctx), index.failed
    visible = Visible(Selector(ctx, index, effort), scope.skipped_prefixes)
    visible.oversized = []  # They count as failures, and FT.INFO must work whatever their size.
    skipped = [positions_of(failed, prefix, effort) for prefix in visible.skipped_prefixes]
    examples = keys_in(tails(failed, 0, MAX_EXAMINED_FAILURES, 0, effort))
    fields = index.definition.fields
    ranking_start, ranking_stop = visible.selector.positions(RANKING_SPAN)
    counts = Counts(
        State.READY if index.is_complete and not ctx.search_indexes.deferred else State.INDEXING,
        len(visible.matching(EVERYTHING)),
        len(index.terms) + len(index.words or ()) - (ranking_stop - ranking_start),
        len(failed) - sum(stop - start for start, stop in skipped),
        next((key for key in examples if visible.value(key) is not None), None),
        index.progress,
        index.content_bytes,
        sum(
            len(index.vectors[at]) * each.vectors.size_bytes for at, each in enumerate(fields) if each.vectors
        ),
    )
    effort.charge()
    return encode_reply(counts)


# fmt: off
COMMANDS = (
    command(
        "COMITY.SEARCH scope name index query [option ...]", -5, "readonly internal reads_any_key", search,
        "comity", "7.0.0", "Return the first hits of a search in a group", min_format=WITH_SEARCH,
    ),
    command(
        "COMITY.INDEXINFO scope", 2, "readonly internal reads_any_key", count, "comity", "7.0.0",
        "Return the size of a search index in a group", min_format=WITH_SEARCH,
    ),
)
# fmt: on
