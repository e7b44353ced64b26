"""The one reader that follows the map for all watchers that are current."""

import asyncio
import time
from collections.abc import Callable

from comity.etcd.watch.history import RETRY_S, Change, Changes, History, in_turns, match
from comity.etcd.watch.index import RangeIndex
from comity.etcd.watch.watcher import Watcher
from comity.etcd.wire.calls import CallError

PATIENCE_S = 0.1
"""How long one large revision may delay the later events of watchers that it does not concern."""


class SyncedReader:
    """Offers each change to the watchers that have joined. It reads nothing while there are none.

    A watcher that cannot be served from a page is offered no changes, and must leave and become unsynced.
    """

    def __init__(self, history: History) -> None:
        self.served_revision = 0
        """Every member has been offered its changes up to this revision."""
        self.taken_revision = 0
        """The end of the page that is being matched, or else `served_revision`."""
        self.is_held_up = False
        """Whether the reader is busy with a large revision. Watchers that are past it are unsynced."""
        self.on_advance: dict[Callable[[], None], None] = {}
        """What to call whenever watchers have advanced."""
        self._history = history
        self._members: dict[Watcher, None] = {}
        self._index: RangeIndex[Watcher] = RangeIndex()
        self._wanting_previous = 0
        self._is_needed = asyncio.Event()
        self._advanced_s = 0.0
        self._concerned: set[Watcher] = set()
        """The members with changes in the parts of a large revision that have been read."""

    def __contains__(self, watcher: Watcher) -> bool:
        return watcher in self._members

    def join(self, watcher: Watcher, revision: int) -> bool:
        """Add a watcher unless it is behind, and say whether it was added. The map has reached `revision`."""
        if not self._is_needed.is_set():
            if watcher.next_revision <= revision:
                return False
            self.taken_revision = revision
            self._advance_to(revision)
            self._is_needed.set()
        elif watcher.next_revision <= self.taken_revision:
            return False
        if self.is_held_up and watcher.next_revision > self.served_revision + 1:
            return False
        self._members[watcher] = None
        self._index.add(watcher.start, watcher.end, watcher)
        self._wanting_previous += watcher.wants_previous
        return True

    def leave(self, watcher: Watcher) -> None:
        """Remove a member, and record in it where it has to go on."""
        watcher.next_revision = self.position(watcher) + 1
        del self._members[watcher]
        self._index.remove(watcher.start, watcher.end, watcher)
        self._wanting_previous -= watcher.wants_previous

    def position(self, watcher: Watcher) -> int:
        """Return the revision up to which any watcher's events have been queued."""
        return max(watcher.next_revision - 1, self.served_revision if watcher in self._members else 0)

    async def run(self) -> None:
        """Follow the map until cancelled."""
        while True:
            if not self._members and not self.is_held_up:
                self._is_needed.clear()
                await self._is_needed.wait()
            with_previous = self._wanting_previous > 0
            try:
                page = await self._history.follow(self.served_revision + 1, with_previous, self._keep_watched)
            except CallError:
                await asyncio.sleep(RETRY_S)
                continue
            if page.compacted:
                self._skip_to(page.oldest)
            elif page.last <= self.served_revision < page.revision:  # A large deletion is being swept.
                self._release_others()
                await asyncio.sleep(RETRY_S)
            else:
                await self._serve(page, with_previous)
            self.announce()

    def announce(self) -> None:
        """Call `on_advance`."""
        for callback in list(self.on_advance):
            callback()

    def _keep_watched(self, changes: list[Change]) -> list[Change]:
        """Thin out a part of a large revision, which no watcher that joins later can then get from here."""
        self.taken_revision = self.served_revision + 1
        kept = []
        for change in changes:
            if watchers := self._index.find(change.key):
                kept.append(change)
                self._concerned.update(watchers)
        self._release_others()
        return kept

    def _release_others(self) -> None:
        is_late = time.monotonic() - self._advanced_s >= PATIENCE_S
        if is_late and not self.is_held_up and self._history.known_revision > self.served_revision + 1:
            self.is_held_up = True
            for watcher in [each for each in self._members if each not in self._concerned]:
                watcher.outlet.offer(watcher, [])

    def _advance_to(self, revision: int) -> None:
        self.served_revision, self.is_held_up, self._advanced_s = revision, False, time.monotonic()
        self._concerned.clear()

    def _skip_to(self, revision: int) -> None:
        for watcher in [each for each in self._members if each.next_revision < revision]:
            watcher.outlet.offer(watcher, [])
        self.taken_revision = revision - 1
        self._advance_to(revision - 1)

    async def _serve(self, page: Changes, with_previous: bool) -> None:
        self.taken_revision = max(self.taken_revision, page.last)
        matches = await match(self._index, page.changes)
        async for watchers in in_turns(list(matches)):
            for watcher in watchers:
                if watcher in self._members and (changes := watcher.select(matches[watcher])):
                    watcher.outlet.offer(
                        watcher, changes if with_previous or not watcher.wants_previous else []
                    )
        self._advance_to(max(self.served_revision, page.last))
