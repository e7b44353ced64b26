"""One read of the history for many unsynced watchers."""

from comity.etcd.watch.bounds import bounds_of
from comity.etcd.watch.history import Change, Changes, History, match
from comity.etcd.watch.index import RangeIndex
from comity.etcd.watch.watcher import Watcher
from comity.units import MIB

WATCHERS_PER_PAGE = 64
"""A batch has one more page for this many watchers, or each of their responses would have few events. The map
also finds the changes of this many narrow ranges by name, without a scan of the history.
"""
BATCH_BYTES = 4 * MIB
"""A batch takes no further page once its changes have this size."""


class Batch:
    """Some pages of the changes in the watchers' ranges, from the lowest of their next revisions on.

    A revision that exceeds a page, and has changes for a watcher, ends the batch unless it `takes_large`.
    """

    def __init__(self, history: History, watchers: list[Watcher], *, takes_large: bool) -> None:
        self.watchers = watchers
        self.first = min(each.next_revision for each in watchers)
        self.concerned: set[Watcher] = set()
        """Watchers with changes in the large revision that has ended the batch, if one has."""
        self._history, self._takes_large = history, takes_large
        self._index: RangeIndex[Watcher] = RangeIndex()
        for watcher in watchers:
            self._index.add(watcher.start, watcher.end, watcher)

    async def read(self) -> Changes:
        """Return the pages as one. Raise `CallError`."""
        bounds = bounds_of({(each.start, each.end) for each in self.watchers})
        with_previous = any(each.wants_previous for each in self.watchers)
        whole, size = Changes([], self.first - 1, 0), 0
        for _ in range(1 + len(self.watchers) // WATCHERS_PER_PAGE):
            page = await self._history.read(whole.last + 1, bounds, with_previous, self._thin)
            if page.last <= whole.last:
                return whole if whole.last >= self.first else page
            whole = page._replace(changes=whole.changes + page.changes)
            size += sum([change.size for change in page.changes])
            if page.last == page.revision or size >= BATCH_BYTES:
                break
        return whole

    async def changes_by_watcher(self, page: Changes) -> dict[Watcher, list[Change]]:
        """Return the changes in each watcher's range."""
        return await match(self._index, page.changes)

    def _thin(self, changes: list[Change]) -> list[Change] | None:
        kept = []
        for change in changes:
            watchers = [
                each for each in self._index.find(change.key) if each.next_revision <= change.revision
            ]
            if watchers:
                kept.append(change)
                self.concerned.update(watchers)
        return kept if self._takes_large or not kept else None
