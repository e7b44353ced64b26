"""Union, intersection and difference of sorted sets."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial, reduce
from math import isnan, nan

from comity.formats.resp import integer as number
from comity.store.command import READ_ACCESS, command
from comity.store.compat.arguments import integer, syntax_error
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError
from comity.store.old_formats import (
    WITH_COLLECTIONS,
    WITH_CORRECTED_REPLIES,
    WITH_ENTRY_FORMATS,
    WITH_LARGE_COLLECTIONS,
    WITH_REDIS_8_COMMANDS,
)
from comity.store.state.context import WRONG_TYPE, CommandContext
from comity.store.types.elements import HASH_BYTES, check_bytes, parse_score
from comity.store.types.large_sort import large_sorted
from comity.store.types.set_algebra import (
    STEP_MEMBERS,
    Inputs,
    aligned_spans,
    charge_full_scan,
    collect,
    difference,
    intersection,
    intersection_size,
)
from comity.store.types.sets.commands import parse_limit_option
from comity.store.types.sorted_sets.order import Contents, places_reply, sortable_score
from comity.store.types.sorted_sets.reads import store_contents
from comity.store.values.tree import Tree
from comity.store.values.value import SET, SORTED_SET, Value

Scores = tuple[list[bytes], list[float]]
"""The sorted keys of a member tree, and their scores."""
Aggregate = Callable[[float, float], float]
Combine = Callable[[CommandContext, Inputs, list[float], Aggregate], Scores]


def _sum(left: float, right: float) -> float:
    total = left + right
    return total if total == total else 0.0  # noqa: PLR0124  # Redis defines inf + -inf as 0.


def _count(left: float, right: float) -> float:
    """Add the weights of the inputs that have a member. With this aggregate, every score counts as 1."""
    return _sum(left, right)


_AGGREGATES: Mapping[bytes, Aggregate] = {b"SUM": _sum, b"MIN": min, b"MAX": max, b"COUNT": _count}


def _weighted(scores: Iterable[float | None], weight: float, undefined: float = 0.0) -> list[float]:
    """Return each score times a weight, and `undefined` for infinity times 0. A member of a plain set has no
    score, which counts as 1.
    """
    weighted = [(1.0 if score is None else score) * weight for score in scores]
    return [undefined if isnan(score) else score for score in weighted] if isnan(sum(weighted)) else weighted


def _scores(tree: Tree, places: list[bytes], weight: float, undefined: float = 0.0) -> list[float]:
    """Return the weighted scores of members of an input, given their sorted tree keys."""
    scores: list[float] = []
    for at in range(0, len(places), STEP_MEMBERS):
        some = places[at : at + STEP_MEMBERS]
        scores += _weighted(map((tree.lookup(some) if tree.has_values else {}).get, some), weight, undefined)
    return scores


def _check_bytes(ctx: CommandContext, trees: Inputs) -> None:
    for tree in trees:
        check_bytes(ctx, [] if tree is None else tree.span_keys())


def _check_bytes_before_format_8(ctx: CommandContext, trees: Inputs) -> None:
    """Apply the limit on the bytes of each input to an entry that was logged before format 8."""
    if ctx.format < WITH_ENTRY_FORMATS:
        _check_bytes(ctx, trees)


def _union(ctx: CommandContext, trees: Inputs, weights: list[float], aggregate: Aggregate) -> Scores:
    charge_full_scan(ctx, trees)
    if ctx.format < WITH_LARGE_COLLECTIONS:
        _check_bytes(ctx, trees)
    inputs = [(tree, weight) for tree, weight in zip(trees, weights, strict=True) if tree is not None]
    scores: list[float] = []

    def merged(spans: list[tuple[int, int]]) -> list[bytes]:
        found: dict[bytes, float] = {}
        for (tree, weight), span in zip(inputs, spans, strict=True):
            places = tree.span_keys(*span)
            given = tree.span_values(*span) if tree.has_values else [None] * len(places)
            weighted = [weight] * len(places) if aggregate is _count else _weighted(given, weight)
            new = dict(zip(places, weighted, strict=True))
            found |= new | {place: aggregate(found[place], new[place]) for place in found.keys() & new.keys()}
        places = sorted(found)
        scores.extend(map(found.__getitem__, places))
        return places

    return collect(ctx, map(merged, aligned_spans([tree for tree, _ in inputs]))), scores


def _intersection(ctx: CommandContext, trees: Inputs, weights: list[float], aggregate: Aggregate) -> Scores:
    places = intersection(ctx, trees)
    _check_bytes_before_format_8(ctx, trees)
    check_bytes(ctx, places)
    if aggregate is _count or not places:
        return places, [reduce(_sum, weights)] * len(places)
    # As in Redis, infinity times 0 is 0 in the first input. Later, it zeroes a sum; MIN and MAX skip it.
    undefined = nan if ctx.format >= WITH_CORRECTED_REPLIES else 0.0
    inputs = (
        _scores(tree, places, weights[at], undefined if at else 0.0) for at, tree in enumerate(trees) if tree
    )
    return places, reduce(lambda left, right: list(map(aggregate, left, right)), inputs)


def _difference(ctx: CommandContext, trees: Inputs, weights: list[float], aggregate: Aggregate) -> Scores:
    first, places = trees[0], difference(ctx, trees)
    _check_bytes_before_format_8(ctx, trees)
    return places, [] if first is None else _scores(first, check_bytes(ctx, places), 1.0)


def _input_tree(ctx: CommandContext, key: bytes) -> Tree | None:
    """Return the member tree of a sorted set or a set, or None if the key does not exist."""
    cell = ctx.cell(key)
    if cell is None:
        return None
    if cell[VALUE].__class__ is not Value or cell[VALUE].kind not in (SET, SORTED_SET):
        raise CommandError(WRONG_TYPE)
    value: Value = cell[VALUE]
    return value.trees[0]


def _split_numkeys(args: list[bytes], at: int) -> tuple[list[bytes], list[bytes]]:
    count = integer(args[at])
    if count < 1:
        raise CommandError(b"ERR at least 1 input key is needed for '%b' command" % args[0].lower())
    if count > len(args) - at - 1:
        raise syntax_error()
    return args[at + 1 : at + 1 + count], args[at + 1 + count :]


def _combined(ctx: CommandContext, args: list[bytes], at: int, combine: Combine) -> tuple[Contents, bool]:
    """Parse a command with numkeys at index `at`, and return (sorted result, whether WITHSCORES was
    given).
    """
    keys, options = _split_numkeys(args, at)
    sources = [_input_tree(ctx, key) for key in keys]
    weights, aggregate, with_scores = [1.0] * len(keys), _AGGREGATES[b"SUM"], False
    place = 0
    while place < len(options):
        name = options[place].upper()
        place += 1
        if name == b"WEIGHTS" and combine is not _difference and len(options) - place >= len(keys):
            weights = [
                parse_score(ctx, text, b"ERR weight value is not a float")
                for text in options[place : place + len(keys)]
            ]
            place += len(keys)
        elif name == b"AGGREGATE" and combine is not _difference and place < len(options):
            if options[place].upper() not in _AGGREGATES:
                raise syntax_error()
            aggregate = _AGGREGATES[options[place].upper()]
            if aggregate is _count and ctx.format < WITH_REDIS_8_COMMANDS:
                raise syntax_error()
            place += 1
        elif name == b"WITHSCORES" and at == 1:
            with_scores = True
        else:
            raise syntax_error()
    if combine is not _difference and ctx.format >= WITH_CORRECTED_REPLIES:
        # The order of additions decides the rounding. Redis starts with the smallest input.
        inputs = sorted(zip(sources, weights, strict=True), key=lambda pair: len(pair[0] or ()))
        sources, weights = [tree for tree, _ in inputs], [weight for _, weight in inputs]
    places, scores = combine(ctx, sources, weights, aggregate)
    order = [sortable_score(score) + place[HASH_BYTES:] for place, score in zip(places, scores, strict=True)]
    return ((places, scores), (large_sorted(order), [])), with_scores


def _reply(combine: Combine, ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZUNION, ZINTER and ZDIFF: return a combination of sorted sets."""
    (_, (order, _)), with_scores = _combined(ctx, args, 1, combine)
    return places_reply(ctx, order, with_scores)


def _store(combine: Combine, ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZUNIONSTORE, ZINTERSTORE and ZDIFFSTORE: store a combination of sorted sets."""
    return store_contents(ctx, args[1], _combined(ctx, args, 2, combine)[0])


def zintercard(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ZINTERCARD: count the members of the intersection of sorted sets."""
    keys, options = _split_numkeys(args, 1)
    trees = [_input_tree(ctx, key) for key in keys]
    size = intersection_size(ctx, trees, parse_limit_option(options))
    _check_bytes_before_format_8(ctx, trees)
    return number(size)


# fmt: off
_SLOW_ON_LARGE_SETS = "the sorted sets are large"
_UNION_COMPLEXITY = "O(N log N) in the members of all inputs"
_INTERSECTION_COMPLEXITY = "O(N*M + R log R), N members of the smallest of M sets, R of the result"
_DIFFERENCE_COMPLEXITY = "O(N*M + R log R), N members of the first of M sets, R of the result"
_WEIGHTED_KEYS = "numkeys key... [WEIGHTS weight...] [AGGREGATE SUM|MIN|MAX|COUNT]"
_COMBINATIONS = (
    ("ZUNION", _WEIGHTED_KEYS, _union, "union", _UNION_COMPLEXITY, "2.0.0"),
    ("ZINTER", _WEIGHTED_KEYS, _intersection, "intersection", _INTERSECTION_COMPLEXITY, "2.0.0"),
    ("ZDIFF", "numkeys key...", _difference, "difference", _DIFFERENCE_COMPLEXITY, "6.2.0"),
)
COMMANDS = (
    *(command(
        f"{name} {inputs} [WITHSCORES]", -3, "readonly movablekeys", partial(_reply, combine), "sorted-set",
        "6.2.0", f"Return the {noun} of sorted sets", numkeys_at=1, access=READ_ACCESS, complexity=complexity,
        slow_on=_SLOW_ON_LARGE_SETS, min_format=WITH_COLLECTIONS,
    ) for name, inputs, combine, noun, complexity, _ in _COMBINATIONS),
    *(command(
        f"{name}STORE destination {inputs}", -4, "write denyoom movablekeys", partial(_store, combine),
        "sorted-set", since, f"Store the {noun} of sorted sets", key=(1, -1, 1), numkeys_at=2,
        access=("OW update", "RO access"), complexity=complexity, slow_on=_SLOW_ON_LARGE_SETS,
        min_format=WITH_COLLECTIONS,
    ) for name, inputs, combine, noun, complexity, since in _COMBINATIONS),
    command(
        "ZINTERCARD numkeys key... [LIMIT limit]", -3, "readonly movablekeys", zintercard, "sorted-set",
        "7.0.0", "Count the members of the intersection of sorted sets", numkeys_at=1, access=READ_ACCESS,
        complexity=_INTERSECTION_COMPLEXITY, slow_on=_SLOW_ON_LARGE_SETS, min_format=WITH_COLLECTIONS,
    ),
)
# fmt: on
