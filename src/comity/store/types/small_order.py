"""The order in which small hashes and sets are listed. It is that of Redis, on which programs rely.

Redis keeps a small collection in one array: by insertion, or ascending while a set has only had integers. Our
trees are in hash order, so `Value.order` records the insertions: the hash that begins each tree key, oldest
first. An insertion appends to it, and a removal leaves it alone. Readers ignore the hashes of missing
elements, and take the last of repeated ones.

The order is empty for a set of integers, for a large collection, and before format 10.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import chain, takewhile
from operator import itemgetter
from typing import Any

from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN
from comity.store.old_formats import WITH_INSERTION_ORDER
from comity.store.state.context import CommandContext
from comity.store.types.elements import HASH_BYTES, SMALL_COLLECTION_ELEMENTS, Span, small_span
from comity.store.values.field_ttl import UnexpiredFields
from comity.store.values.tree import Tree
from comity.store.values.value import Value

MAX_ADOPTED_ELEMENTS = 128
"""A collection without an order gets one at an insertion, unless it has more elements than this. Redis has
the same limit for a set of integers that gains another member.
"""
SPARE_HASHES = 8
"""An order is compacted when it has this many hashes more than twice the number of elements."""

_hash_of = itemgetter(slice(HASH_BYTES))
_member_of = itemgetter(slice(HASH_BYTES, None))
_hashes_in = re.compile(b".{%d}" % HASH_BYTES, re.DOTALL).findall
_looks_like_integer = re.compile(rb"0|-?[1-9][0-9]{0,18}").fullmatch


def _is_integer(place: bytes) -> bool:
    found = _looks_like_integer(place, HASH_BYTES)
    return found is not None and INTEGER_MIN <= int(found[0]) <= INTEGER_MAX


def _ascending(places: Iterable[bytes]) -> list[bytes]:
    return sorted(places, key=lambda place: int(_member_of(place)))


def compacted(order: bytes, places: list[bytes]) -> bytes:
    """Return an order with only the last hash of each of the tree keys `places`."""
    newest_first = dict.fromkeys(reversed(_hashes_in(order)))
    return b"".join(filter(set(map(_hash_of, places)).__contains__, reversed(newest_first)))


@lru_cache(maxsize=256)
def _arranger(order: bytes) -> Callable[[list[Any]], Sequence[Any]]:
    """Return a function that moves two or more items from hash order into a compact `order`."""
    hashes = _hashes_in(order)
    sorting = sorted(range(len(hashes)), key=hashes.__getitem__)
    return itemgetter(*sorted(range(len(hashes)), key=sorting.__getitem__))


# -- reading


def by_insertion(order: bytes, keys: list[bytes], values: list[Any]) -> Span:
    """Arrange all keys and values of a tree. They stay in hash order if two keys have the same hash."""
    if len(order) > HASH_BYTES * len(keys):
        order = compacted(order, keys)
    if len(keys) < 2 or len(order) != HASH_BYTES * len(keys):
        return keys, values
    arrange = _arranger(order)
    return [*arrange(keys)], values and [*arrange(values)]


def arranged(ctx: CommandContext, value: Value | None, whole: Span) -> Span:
    """Put all keys and values of a small hash or set into Redis's order."""
    if value is None:
        return whole
    if value.order:
        return by_insertion(value.order, *whole)
    return (integers_ascending(ctx, whole[0]), []) if value.kind.sorts_integers else whole


def listed(ctx: CommandContext, value: Value, tree: Tree | UnexpiredFields) -> Iterable[Span]:
    """Return the spans of `tree`, which has the elements of `value`, in the order of replies."""
    whole = small_span(tree)
    return tree.spans() if whole is None else (arranged(ctx, value, whole),)


def inserted(value: Value, tree: Tree | UnexpiredFields) -> Iterable[Span]:
    """Like `listed`, for a copy that is made by inserting the elements. Integers sort themselves then."""
    span = small_span(tree) if value.order else None
    return tree.spans() if span is None else (by_insertion(value.order, *span),)


# -- writing


def note_inserted(ctx: CommandContext, value: Value, places: Sequence[bytes]) -> None:
    """Record that the new tree keys `places` have just been inserted, in this order."""
    order, count = value.order, len(value.trees[0])
    if count > SMALL_COLLECTION_ELEMENTS:
        value.order = b""
    elif order:
        order += places[0][:HASH_BYTES] if len(places) == 1 else b"".join(map(_hash_of, places))
        is_wasteful = len(order) > HASH_BYTES * (2 * count + SPARE_HASHES)
        value.order = compacted(order, value.trees[0].span_keys()) if is_wasteful else order
    elif count - len(places) <= MAX_ADOPTED_ELEMENTS and ctx.format >= WITH_INSERTION_ORDER:
        if value.kind.sorts_integers and all(map(_is_integer, places)):
            return
        if count > len(places):
            new = set(places)
            places = [*(place for place in value.trees[0].span_keys() if place not in new), *places]
        value.order = b"".join(map(_hash_of, as_added(ctx, places) if value.kind.sorts_integers else places))


def with_order(ctx: CommandContext, value: Value, places: Sequence[bytes]) -> Value:
    """Give a newly filled collection the order of its tree keys `places`, unless it is a set of integers."""
    is_kept = len(places) <= SMALL_COLLECTION_ELEMENTS and ctx.format >= WITH_INSERTION_ORDER
    if is_kept and not (value.kind.sorts_integers and all(map(_is_integer, places))):
        value.order = b"".join(map(_hash_of, places))
    return value


def in_order_of(ctx: CommandContext, sources: Iterable[Value], found: list[bytes]) -> list[bytes]:
    """Return the tree keys of a small combination of sets in the order in which `sources` list them."""
    if ctx.format < WITH_INSERTION_ORDER:
        return found
    lists = (arranged(ctx, each, whole)[0] for each in sources if (whole := small_span(each.trees[0])))
    candidates = chain(*lists, found)
    return list(filter(set(found).__contains__, dict.fromkeys(candidates)))


def integers_ascending(ctx: CommandContext, places: list[bytes]) -> list[bytes]:
    """Sort the tree keys of a small set if all are integers."""
    is_small = len(places) <= SMALL_COLLECTION_ELEMENTS and ctx.format >= WITH_INSERTION_ORDER
    return _ascending(places) if is_small and all(map(_is_integer, places)) else places


def as_added(ctx: CommandContext, places: Sequence[bytes]) -> list[bytes]:
    """Return the order of a set to which `places` are added in turn: the leading integers sort themselves."""
    integers = integers_ascending(ctx, list(takewhile(_is_integer, places)))
    return [*integers, *places[len(integers) :]]
