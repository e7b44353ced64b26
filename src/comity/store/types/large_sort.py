"""Sorts millions of items in short steps.

One call of `sorted` on so many would hold the interpreter's lock for seconds, and miss the processor's cache
at nearly every comparison.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from heapq import nlargest, nsmallest
from typing import Any, TypeVar

Item = TypeVar("Item", bound=Any)

RUN_ITEMS = 16_384
"""About this many items are sorted in one step."""
SAMPLES_PER_RUN = 64
MIN_SELECTION_RATIO = 32
"""A heap selects one in this many items faster than a sort."""


def first_sorted(items: Iterable[Item], count: int, total: int, reverse: bool = False) -> list[Item]:
    """Return the first `count` in sort order of about `total` items. If those are few, hold no others."""
    if count * MIN_SELECTION_RATIO <= total:
        return nlargest(count, items) if reverse else nsmallest(count, items)
    result = large_sorted(list(items))
    if reverse:
        result.reverse()
    del result[count:]  # A copy would touch every item, and so miss the processor's cache.
    return result


def large_sorted(items: list[Item]) -> list[Item]:
    """Return `sorted(items)`: sort runs, cut them all at the same pivots, and merge the pieces."""
    if len(items) <= RUN_ITEMS:
        return sorted(items)
    runs = [sorted(items[at : at + RUN_ITEMS]) for at in range(0, len(items), RUN_ITEMS)]
    step = max(1, RUN_ITEMS // SAMPLES_PER_RUN)
    # Each run is sampled at other ranks, or the samples of similar runs would cluster.
    samples = sorted([item for at, run in enumerate(runs) for item in run[at % step :: step]])
    starts = [0] * len(runs)
    result: list[Item] = []
    for pivot in (*samples[SAMPLES_PER_RUN::SAMPLES_PER_RUN], None):
        piece: list[Item] = []
        for at, run in enumerate(runs):
            stop = len(run) if pivot is None else bisect_left(run, pivot, starts[at])
            piece += run[starts[at] : stop]
            starts[at] = stop
        piece.sort()
        result += piece
    return result
