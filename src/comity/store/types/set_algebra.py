"""Unions, intersections and differences of sets and sorted sets, and the limits on their work.

An intersection or difference iterates over one input and looks each of its members up in the others, so the
sizes of the others do not matter. Log entries before format 8 are still limited by the sizes of all inputs.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, filterfalse

from comity.store.errors import LimitError
from comity.store.old_formats import WITH_ENTRY_FORMATS, WITH_LARGE_COLLECTIONS
from comity.store.state.context import CommandContext
from comity.store.types.elements import LOOKUPS_PER_VISIT, TOO_LONG, charge_combination, check_count
from comity.store.values.tree import Tree

STEP_MEMBERS = 4096
"""The inputs are combined about this many members at a time."""

Inputs = Sequence[Tree | None]
"""The member trees of the keys of a command, with None for a key that does not exist."""


def charge_full_scan(ctx: CommandContext, trees: Inputs) -> None:
    """Count the work of reading every input in full. Raises `CommandError` if it exceeds a limit."""
    charge_combination([len(tree) for tree in trees if tree is not None], ctx)


def _lookup_cost(ctx: CommandContext, members: int, inputs: int) -> int:
    return check_count(ctx, members) + check_count(ctx, members * inputs // LOOKUPS_PER_VISIT)


def _charge_lookups(ctx: CommandContext, trees: Inputs, members: int) -> None:
    """Count the work of looking up `members` members in all inputs."""
    if ctx.format < WITH_ENTRY_FORMATS:
        charge_full_scan(ctx, trees)
    else:
        ctx.charge_visits(_lookup_cost(ctx, members, sum([tree is not None for tree in trees])))


def _steps(tree: Tree | None) -> Iterator[list[bytes]]:
    """Yield the keys of an input, `STEP_MEMBERS` at a time."""
    if tree is not None:
        yield from (tree.span_keys(at, at + STEP_MEMBERS) for at in range(0, len(tree), STEP_MEMBERS))


def collect(ctx: CommandContext, steps: Iterable[list[bytes]]) -> list[bytes]:
    """Concatenate the steps of a result. From format 10 on, raise `CommandError` once it is too large."""
    found: list[bytes] = []
    room = ctx.limits.written_bytes
    for keys in steps:
        found += keys
        room -= sum(map(len, keys))
        if room < 0 and ctx.format >= WITH_LARGE_COLLECTIONS:
            raise LimitError(TOO_LONG % ctx.limits.written_bytes)
    return found


def _common(keys: list[bytes], others: list[Tree]) -> list[bytes]:
    for tree in others:
        keys = list(filter(tree.lookup(keys).__contains__, keys))
    return keys


def _smallest_first(trees: Inputs) -> tuple[Tree | None, list[Tree]]:
    """Return the smallest input and the others. A missing key is the smallest."""
    present = sorted([tree for tree in trees if tree is not None], key=len)
    return (present[0], present[1:]) if len(present) == len(trees) else (None, [])


def intersection(ctx: CommandContext, trees: Inputs) -> list[bytes]:
    """Return the tree keys that are in all inputs, in tree order."""
    smallest, others = _smallest_first(trees)
    _charge_lookups(ctx, trees, 0 if smallest is None else len(smallest))
    return collect(ctx, (_common(keys, others) for keys in _steps(smallest)))


def intersection_size(ctx: CommandContext, trees: Inputs, limit: int) -> int:
    """Count the members that are in all inputs, and stop at `limit` unless it is 0."""
    smallest, others = _smallest_first(trees)
    if not limit or ctx.format < WITH_ENTRY_FORMATS:
        _charge_lookups(ctx, trees, 0 if smallest is None else len(smallest))
        size = sum([len(_common(keys, others)) for keys in _steps(smallest)])
        return min(size, limit or size)
    ctx.charge_visits(0)
    # The most members that `_lookup_cost` accepts.
    allowed = min(ctx.max_elements, (LOOKUPS_PER_VISIT * (ctx.max_elements + 1) - 1) // len(trees))
    count = scanned = 0
    while smallest is not None and scanned < len(smallest) and count < limit:
        if scanned == allowed:
            ctx.scanned_count += _lookup_cost(ctx, scanned, len(trees))  # That work was done too.
            _lookup_cost(ctx, scanned + 1, len(trees))
        stop = min(scanned + min(limit + scanned, STEP_MEMBERS), len(smallest), allowed)
        keys = smallest.span_keys(scanned, stop)
        common = _common(keys, others)[: limit - count]
        count += len(common)
        scanned = scanned + keys.index(common[-1]) + 1 if count == limit else stop
    ctx.scanned_count += _lookup_cost(ctx, scanned, len(trees))
    return count


def difference(ctx: CommandContext, trees: Inputs) -> list[bytes]:
    """Return the tree keys of the first input that are in no other, in tree order."""
    first, others = trees[0], [tree for tree in trees[1:] if tree is not None]
    _charge_lookups(ctx, trees, 0 if first is None else len(first))

    def remaining(keys: list[bytes]) -> list[bytes]:
        for tree in others:
            keys = list(filterfalse(tree.lookup(keys).__contains__, keys))
        return keys

    return collect(ctx, map(remaining, _steps(first)))


def aligned_spans(trees: Sequence[Tree]) -> Iterator[list[tuple[int, int]]]:
    """Divide the keys into ascending ranges, and yield for each the positions [start, stop) in every tree."""
    starts = [0] * len(trees)
    if trees:
        largest = max(trees, key=len)
        for position in range(STEP_MEMBERS, len(largest), STEP_MEMBERS):
            bound = largest.at(position)[0]
            stops = [tree.rank(bound) for tree in trees]
            yield list(zip(starts, stops, strict=True))
            starts = stops
        yield list(zip(starts, map(len, trees), strict=True))


def union(ctx: CommandContext, trees: Inputs) -> list[bytes]:
    """Return the tree keys that are in any input, in tree order."""
    charge_full_scan(ctx, trees)
    present = [tree for tree in trees if tree is not None]

    def merged(spans: list[tuple[int, int]]) -> list[bytes]:
        parts = [tree.span_keys(*span) for tree, span in zip(present, spans, strict=True)]
        return parts[0] if len(parts) == 1 else sorted(dict.fromkeys(chain.from_iterable(parts)))

    return collect(ctx, map(merged, aligned_spans(present)))
