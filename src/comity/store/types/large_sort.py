"""Sorts millions of items in short steps.

One call of `sorted` on so many would hold the interpreter's lock for seconds, and miss the processor's cache
at nearly every comparison.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from heapq import nlargest, nsmallest
from itertools import chain, islice
from operator import itemgetter
from typing import Any

from comity.store.values.packing import Packer

RUN_ITEMS = 16_384
"""About this many items are sorted in one step."""
SAMPLES_PER_RUN = 256
"""A run is cut into this many blocks, whose first items decide when they are merged."""
MIN_SELECTION_RATIO = 32
"""A heap selects one in this many items faster than a sort."""


def first_sorted[Item: Any](
    items: Iterable[Item], count: int, total: int, reverse: bool = False, packer: Packer[Item] | None = None
) -> Iterable[Item]:
    """Return the first `count` in sort order of at most `total` items. If those are few, hold no others.
    Otherwise the items wait in the form that `packer` gives them.
    """
    if count * MIN_SELECTION_RATIO <= total:
        return nlargest(count, items) if reverse else nsmallest(count, items)
    if total <= RUN_ITEMS:
        return sorted(items, reverse=reverse)[:count]
    return islice(_in_order(items, reverse, packer), min(count, total))


def large_sorted[Item: Any](items: list[Item]) -> list[Item]:
    """Return `sorted(items)`."""
    return sorted(items) if len(items) <= RUN_ITEMS else list(_in_order(items))


def _in_order[Item: Any](
    items: Iterable[Item], reverse: bool = False, packer: Packer[Item] | None = None
) -> Iterator[Item]:
    """Read all items, and return them in order: sort runs, cut them into blocks, and merge the blocks."""
    rest, size = iter(items), max(1, RUN_ITEMS // SAMPLES_PER_RUN)
    blocks: list[tuple[Item, Any]] = []
    while run := sorted(islice(rest, RUN_ITEMS)):
        for at in range(0, len(run), size):
            block = run[at : at + size]
            blocks.append((block[-1 if reverse else 0], packer.pack(block) if packer else block))
    blocks.sort(key=itemgetter(0), reverse=not reverse)
    # The caller gets each piece while its items are still in the processor's cache.
    return chain.from_iterable(_merged_pieces(blocks, reverse, packer))


def _merged_pieces[Item: Any](
    blocks: list[tuple[Item, Any]], reverse: bool, packer: Packer[Item] | None
) -> Iterator[list[Item]]:
    """Use up the (first item, block) pairs, which are in the opposite order, and yield their items in pieces.

    Whatever does not come after the next block's first item is final, so a step leaves over at most one block
    of each run.
    """
    merged: list[Item] = []
    while blocks:
        for _ in range(min(SAMPLES_PER_RUN, len(blocks))):
            _, chunk = blocks.pop()
            merged += packer.unpack(chunk) if packer else chunk
        merged.sort()
        if reverse:
            cut = bisect_left(merged, blocks[-1][0]) if blocks else 0
            piece, merged = merged[cut:][::-1], merged[:cut]
        else:
            cut = bisect_right(merged, blocks[-1][0]) if blocks else len(merged)
            piece, merged = merged[:cut], merged[cut:]
        yield piece
