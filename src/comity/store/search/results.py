"""Merges the shards' pages into the reply to FT.SEARCH.

Hits have a total order, so the reply does not depend on how the keys are divided among shards. Any shard may
have all of the first `offset + count` hits, and must name that many. To send their content as well would make
a deep page as large as all pages before it. So a shard sends content only for a window of its hits. The node
learns the right windows from a first round without content, and merges only the pages of its last round.
"""

from collections.abc import Sequence

from comity.formats import resp
from comity.store.compat.replies import translate_nulls
from comity.store.search.info import info_reply
from comity.store.search.pages import Page
from comity.store.search.query import Search
from comity.store.state.index_definition import Definition
from comity.store.types.elements import format_double

__all__ = ["first_window", "info_reply", "merge", "missing_windows", "results_map"]

MAX_WASTED_CONTENTS = 100
"""Up to this offset, the content of the skipped hits costs less than a second round."""
WINDOW_MARGIN = 16
"""A window is wider by this many hits on each side, because writes between the rounds move the hits."""

Place = tuple[int, int]
"""The number of a page, and a position among its hits."""


def is_reordered(search: Search) -> bool:
    """Return whether the hits of a KNN query are returned in another order than nearest first."""
    nearest = search.nearest
    return nearest is not None and (
        search.is_ranked
        or search.sort_by not in (b"", nearest.distance_name)
        or (search.is_descending and bool(search.sort_by))
    )


def first_window(search: Search, shard_count: int) -> range | None:
    """Return the positions of the hits whose content each shard should send in the first round."""
    if is_reordered(search):
        return None
    if shard_count == 1:
        return range(search.offset, search.offset + search.count)
    return None if search.offset <= MAX_WASTED_CONTENTS else range(0)


def missing_windows(search: Search, pages: Sequence[Page]) -> list[range] | None:
    """Return None if the pages have all the content that the reply needs, or else a window for each."""
    if not search.has_content:
        return None
    places = _chosen(search, pages)
    if all(0 <= at - pages[page].window_start < len(pages[page].contents) for page, at in places):
        return None
    used: list[list[int]] = [[] for _ in pages]
    for page, at in places:
        used[page].append(at)
    starts = _positions_after(pages, search.offset)
    return [
        range(max(0, min(own, default=start) - WINDOW_MARGIN), max(own, default=start) + 1 + WINDOW_MARGIN)
        for own, start in zip(used, starts, strict=True)
    ]


def merge(definition: Definition, search: Search, pages: Sequence[Page], protocol: int) -> bytes:
    """Return the reply to FT.SEARCH. The pages must be ready, and lack no window."""
    total = sum(page.total for page in pages)
    if search.nearest is not None:
        total = min(total, search.nearest.count)
    hits = [_hit(pages[page], at, search, protocol) for page, at in _chosen(search, pages)]
    if protocol == 2:
        return b"".join(
            [
                b"*%d\r\n:%d\r\n" % (1 + len(hits) * (1 + search.with_scores + search.has_content), total),
                *hits,
            ]
        )
    return results_map(len(hits), hits, total)


def results_map(count: int, encoded: Sequence[bytes | bytearray], total: int) -> bytes:
    """Return the RESP3 reply that has `count` results."""
    return b"".join(
        [
            b"%%5\r\n+attributes\r\n*0\r\n+format\r\n+STRING\r\n+results\r\n*%d\r\n" % count,
            *encoded,
            b"+total_results\r\n:%d\r\n+warning\r\n*0\r\n" % total,
        ]
    )


def _hit(page: Page, at: int, search: Search, protocol: int) -> bytes:
    key = resp.bulk(page.keys[at])
    if search.with_scores:
        score = format_double(page.scores[at])
        key += resp.bulk(score) if protocol == 2 else b"+score\r\n,%b\r\n" % score
    size = 2 + search.with_scores + search.has_content
    if not search.has_content:
        return key if protocol == 2 else b"%%%d\r\n+id\r\n%b+values\r\n*0\r\n" % (size, key)
    assert at >= page.window_start
    count, fields = page.contents[at - page.window_start]
    if protocol == 2:
        return b"%b*%d\r\n%b" % (key, 2 * count, fields)
    if resp.null(2) in fields:
        fields = translate_nulls(fields, protocol)
    return b"%%%d\r\n+id\r\n%b+extra_attributes\r\n%%%d\r\n%b+values\r\n*0\r\n" % (size, key, count, fields)


def _chosen(search: Search, pages: Sequence[Page]) -> list[Place]:
    """Return the hits of the reply, in order."""
    start, stop = search.offset, search.offset + search.count
    if search.nearest is None:
        return _between(pages, start, stop)
    places = _between(pages, 0, search.nearest.count)
    if search.is_ranked:  # Among equal scores, the nearest stays first.
        places.sort(key=lambda place: pages[place[0]].sort_keys[place[1]])
    elif is_reordered(search):
        places.sort(key=lambda place: (pages[place[0]].sort_keys[place[1]], pages[place[0]].keys[place[1]]))
    return places[start:stop]


def _between(pages: Sequence[Page], start: int, stop: int) -> list[Place]:
    """Return the hits at the positions [start, stop) of the merged pages."""
    bounds = zip(pages, _positions_after(pages, start), _positions_after(pages, stop), strict=True)
    hits = [
        (_order(page, at), number, at)
        for number, (page, first, end) in enumerate(bounds)
        for at in range(first, end)
    ]
    return [(number, at) for _, number, at in sorted(hits)]


def _positions_after(pages: Sequence[Page], count: int) -> list[int]:
    """Return how many of the first `count` merged hits each page has, without visiting them all.

    If each of n pages offers its next `count // n` hits, the offer that ends lowest is among the first.
    """
    positions = [0] * len(pages)
    while count and (unfinished := [n for n, page in enumerate(pages) if positions[n] < len(page.keys)]):
        step = max(1, count // len(unfinished))
        ends = {n: min(positions[n] + step, len(pages[n].keys)) for n in unfinished}
        _, lowest = min((_order(pages[n], end - 1), n) for n, end in ends.items())
        count -= ends[lowest] - positions[lowest]
        positions[lowest] = ends[lowest]
    return positions


def _order(page: Page, at: int) -> tuple[float, bytes, bytes]:
    if page.distances:
        return page.distances[at], b"", page.keys[at]
    return 0.0, page.sort_keys[at] if page.sort_keys else b"", page.keys[at]
