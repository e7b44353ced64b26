"""Commands that read one sorted set."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.formats.versions import WITH_COLLECTIONS
from comity.store.command import METADATA_ACCESS, ONE_KEY, READ_ACCESS, TWO_KEYS, command
from comity.store.compat.arguments import integer, recurring_integer, syntax_error
from comity.store.compat.replies import ZERO, bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import format_double, member_key, random_positions, scan_elements
from comity.store.types.lists.commands import clamp_index_range
from comity.store.types.sorted_sets import drafts
from comity.store.types.sorted_sets.order import (
    Scored,
    check_lex_bounds,
    decode_scored_members,
    lex_range_to_ranks,
    members_reply,
    parse_score_bounds,
    places_in_rank_range,
    places_reply,
    score_range_to_ranks,
    score_reply,
    sortable_score,
    sorted_set,
    tree_contents,
)
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.value import SORTED_SET, new_value


def zcard(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZCARD: count the members of a sorted set."""
    value = ctx.value(args[1], SORTED_SET)
    return ZERO if value is None else b":%d\r\n" % len(value.trees[0])


def zscore(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZSCORE: return the score of a member."""
    found = sorted_set(ctx, args[1])
    score = None if found is None else found[0].get(member_key(args[2]))
    return ctx.null if score is None else score_reply(ctx, score)


def zmscore(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZMSCORE: return the scores of several members."""
    found = sorted_set(ctx, args[1])
    scores = [None if found is None else found[0].get(member_key(member)) for member in args[2:]]
    return array([ctx.null if score is None else score_reply(ctx, score) for score in scores])


def _rank(ctx: CommandContext, args: list[bytes], reverse: bool) -> bytes:
    with_score = len(args) == 4 and args[3].upper() == b"WITHSCORE"
    if len(args) > 4 or (len(args) == 4 and not with_score):
        raise syntax_error()
    found = sorted_set(ctx, args[1])
    score = None if found is None else found[0].get(member_key(args[2]))
    if found is None or score is None:
        return ctx.null_array if with_score else ctx.null
    rank = found[1].rank(sortable_score(score) + args[2])
    reply = number(len(found[1]) - 1 - rank if reverse else rank)
    return array([reply, score_reply(ctx, score)]) if with_score else reply


def zrank(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZRANK: return the rank of a member, by ascending score."""
    return _rank(ctx, args, reverse=False)


def zrevrank(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZREVRANK: return the rank of a member, by descending score."""
    return _rank(ctx, args, reverse=True)


def zcount(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZCOUNT: count the members between two scores."""
    bounds = parse_score_bounds(ctx, args[2], args[3])
    found = sorted_set(ctx, args[1])
    start, stop = (0, 0) if found is None else score_range_to_ranks(found[1], bounds)
    return number(stop - start)


def zlexcount(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZLEXCOUNT: count the members in a lexicographical range."""
    check_lex_bounds(args[2], args[3])
    found = sorted_set(ctx, args[1])
    start, stop = (0, 0) if found is None else lex_range_to_ranks(found[1], args[2], args[3])
    return number(stop - start)


# -- ranges, all of which are converted to a pair of ranks

_BY_RANK, _BY_SCORE, _BY_LEX = b"", b"BYSCORE", b"BYLEX"
"""What the bounds of a range are."""

_MAX_CACHED_OPTION_WORDS = 8


class _RangeOptions(NamedTuple):
    """The options of a range query."""

    by: bytes = _BY_RANK
    reverse: bool = False
    with_scores: bool = False
    limit: tuple[int, int] | None = None
    """The offset and the count."""


def _parse_range_options(defaults: _RangeOptions, allowed: frozenset[bytes], *words: bytes) -> _RangeOptions:
    """Parse the options of a command that has these `defaults` and accepts the options in `allowed`."""
    by, reverse, with_scores, limit = defaults
    remaining = iter(words)
    for word in remaining:
        name = word.upper()
        if name not in allowed:
            raise syntax_error()
        if name == b"LIMIT":
            offset, count = next(remaining, None), next(remaining, None)
            if offset is None or count is None:
                raise syntax_error()
            limit = integer(offset), integer(count)
        elif name == b"REV":
            reverse = True
        elif name == b"WITHSCORES":
            with_scores = True
        else:
            by = name if name == _BY_SCORE else _BY_LEX
    if limit and by == _BY_RANK:
        if limit[1] != -1:
            raise CommandError(
                b"ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
            )
        limit = None
    if with_scores and by == _BY_LEX:
        raise CommandError(b"ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    return _RangeOptions(by, reverse, with_scores, limit)


_recurring_range_options = lru_cache(maxsize=128)(_parse_range_options)


def query_range(
    ctx: CommandContext, args: list[bytes], at: int, defaults: _RangeOptions, allowed: frozenset[bytes]
) -> tuple[list[bytes], bool]:
    """Run a range query on the key at index `at`, and return (score-ordered keys, whether to add scores)."""
    key, first, last, *words = args[at:]
    parse = _recurring_range_options if len(words) <= _MAX_CACHED_OPTION_WORDS else _parse_range_options
    by, reverse, with_scores, limit = parse(defaults, allowed, *words)
    if by == _BY_RANK:
        indexes = recurring_integer(first), recurring_integer(last)
    else:
        if reverse:
            first, last = last, first
        if by == _BY_SCORE:
            bounds = parse_score_bounds(ctx, first, last)
        else:
            check_lex_bounds(first, last)
    value = ctx.value(key, SORTED_SET)
    if value is None:
        return [], with_scores
    order = value.trees[1]
    if by == _BY_RANK:
        size = len(order)
        start, stop = clamp_index_range(size, *indexes)
        if reverse:
            start, stop = size - stop, size - start
    elif by == _BY_SCORE:
        start, stop = score_range_to_ranks(order, bounds)
    else:
        start, stop = lex_range_to_ranks(order, first, last)
    if limit:
        offset, count = limit
        if offset < 0:
            return [], with_scores
        wanted = stop - start - offset if count < 0 else min(count, stop - start - offset)
        start, stop = (
            (stop - offset - wanted, stop - offset) if reverse else (start + offset, start + offset + wanted)
        )
    if stop <= start:
        return [], with_scores
    places = places_in_rank_range(order, start, stop)
    return places[::-1] if reverse else places, with_scores


_RANK_RANGE_OPTIONS = frozenset({b"WITHSCORES"})
_SCORE_RANGE_OPTIONS = frozenset({b"WITHSCORES", b"LIMIT"})
_LEX_RANGE_OPTIONS = frozenset({b"LIMIT"})
_ZRANGESTORE_OPTIONS = frozenset({b"BYSCORE", b"BYLEX", b"REV", b"LIMIT"})
_ZRANGE_OPTIONS = _ZRANGESTORE_OPTIONS | _RANK_RANGE_OPTIONS
_REVERSED = frozenset({b"REVERSED"})
"""A word that ZREVRANGE and similar commands have always accepted. It acts as BYLEX."""

_RANKS, _SCORES, _MEMBERS = map(_RangeOptions, (_BY_RANK, _BY_SCORE, _BY_LEX))
_RANKS_REVERSED, _SCORES_REVERSED, _MEMBERS_REVERSED = (
    each._replace(reverse=True) for each in (_RANKS, _SCORES, _MEMBERS)
)


def zrange(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZRANGE: return a range of members by rank, score or lexicographical order."""
    return places_reply(ctx, *query_range(ctx, args, 1, _RANKS, _ZRANGE_OPTIONS))


def zrevrange(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZREVRANGE: deprecated form of ZRANGE with REV."""
    return places_reply(ctx, *query_range(ctx, args, 1, _RANKS_REVERSED, _RANK_RANGE_OPTIONS | _REVERSED))


def zrangebyscore(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZRANGEBYSCORE: deprecated form of ZRANGE with BYSCORE."""
    return places_reply(ctx, *query_range(ctx, args, 1, _SCORES, _SCORE_RANGE_OPTIONS))


def zrevrangebyscore(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZREVRANGEBYSCORE: deprecated form of ZRANGE with BYSCORE and REV."""
    return places_reply(ctx, *query_range(ctx, args, 1, _SCORES_REVERSED, _SCORE_RANGE_OPTIONS | _REVERSED))


def zrangebylex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZRANGEBYLEX: deprecated form of ZRANGE with BYLEX."""
    return places_reply(ctx, *query_range(ctx, args, 1, _MEMBERS, _LEX_RANGE_OPTIONS))


def zrevrangebylex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZREVRANGEBYLEX: deprecated form of ZRANGE with BYLEX and REV."""
    return places_reply(ctx, *query_range(ctx, args, 1, _MEMBERS_REVERSED, _LEX_RANGE_OPTIONS | _REVERSED))


def zrangestore(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZRANGESTORE: store a range of members."""
    places, _ = query_range(ctx, args, 2, _RANKS, _ZRANGESTORE_OPTIONS)
    found = decode_scored_members(places)
    return store(ctx, args[1], found)


def store(ctx: CommandContext, key: bytes, found: list[Scored]) -> bytes:
    """Replace `key` with a sorted set of these members, and return their number as the reply."""
    ctx.charge_visits(len(found))
    ctx.charge_bytes(2 * sum(len(member) + ENTRY_BYTES for member, _ in found))
    ctx.delete(key)
    if found:
        ctx.put(key, new_value(SORTED_SET, ctx.rows).fill(*tree_contents(found)))
    return number(len(found))


def zrandmember(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZRANDMEMBER: return random members of a sorted set."""
    with_scores = len(args) == 4 and args[3].upper() == b"WITHSCORES"
    if len(args) > 4 or (len(args) == 4 and not with_scores):
        raise syntax_error()
    count = integer(args[2]) if len(args) > 2 else -1
    trees = sorted_set(ctx, args[1])
    if trees is None or not count:
        return ctx.null if len(args) == 2 else b"*0\r\n"
    order = trees[1]
    found = decode_scored_members([order.at(place)[0] for place in random_positions(ctx, order, count)])
    return bulk(found[0][0]) if len(args) == 2 else members_reply(ctx, found, with_scores)


def zscan(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZSCAN: iterate over the members of a sorted set."""
    trees = sorted_set(ctx, args[1])
    following, found, valued = scan_elements(ctx, args, None if trees is None else trees[0])
    parts = []
    for member, score in found:
        parts += [bulk(member), bulk(format_double(score))] if valued else [bulk(member)]  # type: ignore[arg-type]
    return array([bulk(following), array(parts)])


# fmt: off
_LOOKUP_COMPLEXITY = "O(log N) in the size of the set"
_RANGE_COMPLEXITY = "O(log N + M), M the members listed"
_STORE_ACCESS = ("OW update", "RO access")
COMMANDS = (
    command(
        "ZCARD key", 2, "readonly fast", zcard, "sorted-set", "1.2.0", "Count the members of a sorted set",
        key=ONE_KEY, access=METADATA_ACCESS, min_format=WITH_COLLECTIONS, script=drafts.ZCARD,
    ),
    command(
        "ZSCORE key member", 3, "readonly fast", zscore, "sorted-set", "1.2.0",
        "Return the score of a member", key=ONE_KEY, access=READ_ACCESS, complexity=_LOOKUP_COMPLEXITY,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZMSCORE key member...", -3, "readonly fast", zmscore, "sorted-set", "6.2.0",
        "Return the scores of several members", key=ONE_KEY, access=READ_ACCESS,
        complexity=_LOOKUP_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZRANK key member [WITHSCORE]", -3, "readonly fast", zrank, "sorted-set", "2.0.0",
        "Return the rank of a member, by ascending score", key=ONE_KEY, access=READ_ACCESS,
        complexity=_LOOKUP_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZREVRANK key member [WITHSCORE]", -3, "readonly fast", zrevrank, "sorted-set", "2.0.0",
        "Return the rank of a member, by descending score", key=ONE_KEY, access=READ_ACCESS,
        complexity=_LOOKUP_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZCOUNT key min max", 4, "readonly fast", zcount, "sorted-set", "2.0.0",
        "Count the members between two scores", key=ONE_KEY, access=READ_ACCESS,
        complexity=_LOOKUP_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZLEXCOUNT key min max", 4, "readonly fast", zlexcount, "sorted-set", "2.8.9",
        "Count the members in a lexicographical range", key=ONE_KEY, access=READ_ACCESS,
        complexity=_LOOKUP_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZRANGE key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", -4, "readonly",
        zrange, "sorted-set", "1.2.0", "Return a range of members by rank, score or lexicographical order",
        key=ONE_KEY, access=READ_ACCESS, complexity=_RANGE_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZREVRANGE key start stop [WITHSCORES]", -4, "readonly", zrevrange, "sorted-set", "1.2.0",
        "Deprecated form of ZRANGE with REV", key=ONE_KEY, access=READ_ACCESS, complexity=_RANGE_COMPLEXITY,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]", -4, "readonly", zrangebyscore,
        "sorted-set", "1.0.5", "Deprecated form of ZRANGE with BYSCORE", key=ONE_KEY, access=READ_ACCESS,
        complexity=_RANGE_COMPLEXITY, min_format=WITH_COLLECTIONS, script=drafts.ZRANGEBYSCORE,
    ),
    command(
        "ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]", -4, "readonly", zrevrangebyscore,
        "sorted-set", "2.2.0", "Deprecated form of ZRANGE with BYSCORE and REV", key=ONE_KEY,
        access=READ_ACCESS, complexity=_RANGE_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZRANGEBYLEX key min max [LIMIT offset count]", -4, "readonly", zrangebylex, "sorted-set", "2.8.9",
        "Deprecated form of ZRANGE with BYLEX", key=ONE_KEY, access=READ_ACCESS, complexity=_RANGE_COMPLEXITY,
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZREVRANGEBYLEX key max min [LIMIT offset count]", -4, "readonly", zrevrangebylex, "sorted-set",
        "2.8.9", "Deprecated form of ZRANGE with BYLEX and REV", key=ONE_KEY, access=READ_ACCESS,
        complexity=_RANGE_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZRANGESTORE destination source min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]", -5,
        "write denyoom", zrangestore, "sorted-set", "6.2.0", "Store a range of members", key=TWO_KEYS,
        access=_STORE_ACCESS, complexity=_RANGE_COMPLEXITY, min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZRANDMEMBER key [count [WITHSCORES]]", -2, "readonly unpredictable", zrandmember, "sorted-set",
        "6.2.0", "Return random members of a sorted set", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in the count", tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
    command(
        "ZSCAN key cursor [MATCH pattern] [COUNT count] [NOSCORES]", -3, "readonly unpredictable", zscan,
        "sorted-set", "2.8.0", "Iterate over the members of a sorted set", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in COUNT", tips="nondeterministic_output", min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
