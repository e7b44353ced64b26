"""Executes a parsed search in one shard: orders its matches, and reads the content of some."""

from functools import cached_property
from itertools import chain

from comity.formats import resp
from comity.store.compat.replies import bulk
from comity.store.errors import LimitError
from comity.store.search import vectors
from comity.store.search.content import content_of
from comity.store.search.effort import LOOKUP
from comity.store.search.expressions.values import printed
from comity.store.search.key_sets import KeySet, Listed, keys_in, listed, lowest
from comity.store.search.ordering import FieldOrder, Hit, sort_key
from comity.store.search.pages import Page, State
from comity.store.search.query import Near, Nearest, Search
from comity.store.search.ranking.ranker import Ranker
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.results import is_reordered
from comity.store.search.selection import leaves_of
from comity.store.search.visibility import Visible

TOO_LARGE = b"ERR the results of one shard exceed %d bytes: use a lower LIMIT, RETURN or NOCONTENT"
VISIT_EFFORT = 2
"""The effort of returning one field, or of one step of a JSON path."""

_NULL = resp.null(2)


class ShardSearch:
    """One search of one shard."""

    def __init__(self, visible: Visible, search: Search, statistics: Statistics | None = None) -> None:
        self._statistics = statistics
        self._visible, self._selector, self._search = visible, visible.selector, search
        self._ctx, self._index = visible.selector.ctx, visible.selector.index
        self._effort = visible.selector.effort
        self._page_bytes = 0
        self._named_ranges = [
            leaf
            for leaf in (leaves_of(search.condition) if search.distance_names else ())
            if isinstance(leaf, Near) and leaf.distance_name
        ]

    def page(self, window: tuple[int, int] | None) -> Page:
        """Return the first hits, with content for the positions [start, stop) of `window`, or for all."""
        search = self._search
        matching = self._visible.matching(search.condition, search.only_keys)
        count = min(len(matching), search.offset + search.count if search.count else 0)
        page = Page(State.READY, len(matching))
        if search.nearest is not None:
            self._add_nearest(page, matching, search.nearest)
        elif count and (search.sort_by or search.is_ranked):
            hits = self._sorted(matching, count)
            page.sort_keys, page.keys = [order for order, _ in hits], [key for _, key in hits]
        elif count:
            page.keys = matching.first(count)
        if search.with_scores and search.count and page.keys:
            page.scores = list(map(self._ranker.score, page.keys))
        self._charge(0, sum(map(len, chain(page.keys, page.sort_keys))))
        if search.has_content and search.count:
            page.window_start, stop = window or (0, len(page.keys))
            self._add_contents(page, range(page.window_start, min(stop, len(page.keys))))
        return page

    def _charge(self, visits: int, size: int) -> None:
        """Count the values that were visited for a part of the page, and its bytes."""
        self._page_bytes += size
        if self._page_bytes > self._ctx.limits.answer_bytes:
            raise LimitError(TOO_LARGE % self._ctx.limits.answer_bytes)
        self._effort.spend(VISIT_EFFORT * visits)
        self._effort.spend_on_bytes(size)

    # -- order

    @cached_property
    def _ranker(self) -> Ranker:
        return Ranker(self._visible, self._search, self._statistics)

    def _order(self) -> FieldOrder | Ranker | None:
        """Return the order of the hits, unless it is by a distance."""
        if self._search.is_ranked:
            return self._ranker
        if self._search.sort_by in self._search.distance_names:
            return None
        names = [field.name for field in self._index.definition.fields]
        return FieldOrder(self._visible, names.index(self._search.sort_by), self._search.is_descending)

    def _sorted(self, keys: KeySet, count: int) -> list[Hit]:
        if (order := self._order()) is not None:
            return order.first(keys, count)
        distances = self._range_distances(self._search.sort_by, keys)
        self._effort.spend(len(keys))
        is_descending = self._search.is_descending
        hits = ((sort_key(distances.get(key), is_descending), key) for key in keys_in(keys.chunks()))
        return lowest(hits, count)

    def _range_distances(self, name: bytes, keys: KeySet) -> dict[bytes, float]:
        """Return the distances that a VECTOR_RANGE yields under a name, for the matches in its range."""
        near = next(each for each in self._named_ranges if each.distance_name == name)
        return self._visible.distances(near, keys)

    def _add_nearest(self, page: Page, matching: KeySet, nearest: Nearest) -> None:
        search, changed = self._search, self._visible.changed
        if self._selector.are_few(matching):
            allowed = {key: None for key in listed(matching, self._effort) if key not in changed}
            found = vectors.nearest(self._ctx, self._index, nearest, allowed)
        else:
            found = vectors.nearest(
                self._ctx, self._index, nearest, None, lambda key: key in changed or key not in matching
            )
        for key, now in changed.items():
            if (distance := self._visible.distance_of(nearest, now)) is not None:
                found.append((distance, key))
        found = sorted(found)[: nearest.count]
        page.total = len(found)
        if not is_reordered(search):
            del found[search.offset + search.count :]
        page.distances, page.keys = [distance for distance, _ in found], [key for _, key in found]
        if not is_reordered(search):
            return
        if (order := self._order()) is not None:
            page.sort_keys = list(map(order.sort_key_of, page.keys))
        else:
            distances = self.distances(search.sort_by, page, range(len(found)))
            page.sort_keys = [sort_key(distances.get(key), search.is_descending) for key in page.keys]

    # -- content

    def distances(self, name: bytes, page: Page, positions: range) -> dict[bytes, float]:
        """Return the distances with a name, for some hits."""
        nearest = self._search.nearest
        if nearest is not None and name == nearest.distance_name:
            return {page.keys[at]: page.distances[at] for at in positions}
        return self._range_distances(name, Listed(page.keys[at] for at in positions))

    def _add_contents(self, page: Page, positions: range) -> None:
        search, ctx = self._search, self._ctx
        if search.returned is None:
            names = {name: name for name in sorted(search.distance_names)}
        else:
            names = {
                item.name: item.source for item in search.returned if item.source in search.distance_names
            }
        distances = {source: self.distances(source, page, positions) for source in set(names.values())}
        self._effort.expect(LOOKUP * len(positions))
        for at in positions:
            key = page.keys[at]
            value = self._visible.value(key)
            assert value is not None
            fields: dict[bytes, bytes | None] = {
                name: printed(distances[source][key])
                for name, source in names.items()
                if key in distances[source]
            }
            self._charge(0, sum(map(len, fields)))
            for name, content in content_of(self._index.definition, search, value, ctx.now_ms, self._charge):
                fields.setdefault(name, content)
            encoded = [bulk(name) + (_NULL if each is None else bulk(each)) for name, each in fields.items()]
            page.contents.append((len(fields), b"".join(encoded)))
