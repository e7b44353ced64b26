"""Unions, intersections and differences of sets and sorted sets, and the limits on their work.

An intersection or difference iterates over one input and looks each of its members up in the others, so the
sizes of the others do not matter. Log entries before format 8 are still limited by the sizes of all inputs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from comity.formats.versions import WITH_ENTRY_FORMATS
from comity.store.state.context import CommandContext
from comity.store.types.elements import LOOKUPS_PER_VISIT, charge_combination, check_count
from comity.store.values.tree import Tree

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


def _members(tree: Tree | None) -> Iterator[bytes]:
    for keys, _ in () if tree is None else tree.spans():
        yield from keys


def _smallest_first(trees: Inputs) -> tuple[Tree | None, list[Tree]]:
    """Return the smallest input and the others. A missing key is the smallest."""
    present = sorted([tree for tree in trees if tree is not None], key=len)
    return (present[0], present[1:]) if len(present) == len(trees) else (None, [])


def intersection(ctx: CommandContext, trees: Inputs) -> list[bytes]:
    """Return the tree keys that are in all inputs, in tree order."""
    smallest, others = _smallest_first(trees)
    _charge_lookups(ctx, trees, 0 if smallest is None else len(smallest))
    return [key for key in _members(smallest) if all(key in tree for tree in others)]


def intersection_size(ctx: CommandContext, trees: Inputs, limit: int) -> int:
    """Count the members that are in all inputs, and stop at `limit` unless it is 0."""
    if not limit or ctx.format < WITH_ENTRY_FORMATS:
        size = len(intersection(ctx, trees))
        return min(size, limit or size)
    smallest, others = _smallest_first(trees)
    ctx.charge_visits(0)
    count = cost = 0
    try:
        for scanned, key in enumerate(_members(smallest), start=1):
            cost = _lookup_cost(ctx, scanned, len(trees))
            count += all(key in tree for tree in others)
            if count == limit:
                break
    finally:
        ctx.scanned_count += cost  # A scan that ends at the limit on work has done that work too.
    return count


def difference(ctx: CommandContext, trees: Inputs) -> list[bytes]:
    """Return the tree keys of the first input that are in no other, in tree order."""
    first, others = trees[0], [tree for tree in trees[1:] if tree is not None]
    _charge_lookups(ctx, trees, 0 if first is None else len(first))
    return [key for key in _members(first) if not any(key in tree for tree in others)]


def union(ctx: CommandContext, trees: Inputs) -> list[bytes]:
    """Return the tree keys that are in any input, in tree order."""
    charge_full_scan(ctx, trees)
    found: set[bytes] = set()
    for tree in trees:
        found.update(() if tree is None else tree.span_keys())
    return sorted(found)
