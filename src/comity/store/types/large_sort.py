"""Sorts millions of items in short steps.

One call of `sorted` on so many would hold the interpreter's lock for seconds, and miss the processor's cache
at nearly every comparison.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from heapq import nlargest, nsmallest
from itertools import chain, islice
from typing import Any, TypeVar

Item = TypeVar("Item", bound=Any)

RUN_ITEMS = 16_384
"""About this many items are sorted in one step."""
SAMPLES_PER_RUN = 64
MIN_SELECTION_RATIO = 32
"""A heap selects one in this many items faster than a sort."""


def first_sorted(items: Iterable[Item], count: int, total: int, reverse: bool = False) -> Iterable[Item]:
    """Return the first `count` in sort order of at most `total` items. If those are few, hold no others."""
    if count * MIN_SELECTION_RATIO <= total:
        return nlargest(count, items) if reverse else nsmallest(count, items)
    # The caller gets each piece while its items are still in the processor's cache.
    ascending = chain.from_iterable(_sorted_pieces(list(items)))
    return islice(reversed(list(ascending)) if reverse else ascending, min(count, total))


def large_sorted(items: list[Item]) -> list[Item]:
    """Return `sorted(items)`."""
    return sorted(items) if len(items) <= RUN_ITEMS else list(chain.from_iterable(_sorted_pieces(items)))


def _sorted_pieces(items: list[Item]) -> Iterator[list[Item]]:
    """Yield `sorted(items)` in pieces: sort runs, cut them all at the same pivots, and merge the parts."""
    runs = [sorted(items[at : at + RUN_ITEMS]) for at in range(0, len(items), RUN_ITEMS)]
    step = max(1, RUN_ITEMS // SAMPLES_PER_RUN)
    # Each run is sampled at other ranks, or the samples of similar runs would cluster.
    samples = sorted([item for at, run in enumerate(runs) for item in run[at % step :: step]])
    starts = [0] * len(runs)
    for pivot in (*samples[SAMPLES_PER_RUN::SAMPLES_PER_RUN], None):
        piece: list[Item] = []
        for at, run in enumerate(runs):
            stop = len(run) if pivot is None else bisect_left(run, pivot, starts[at])
            piece += run[starts[at] : stop]
            starts[at] = stop
        piece.sort()
        yield piece
