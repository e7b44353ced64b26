"""The one reader for all watchers that are behind. It reads each part of the history once for many of them.

Each `Batch` is for the watchers that are at one revision or a little ahead. Those that are furthest behind go
first, and so collect the others on their way to the present.
"""

import asyncio
import heapq
import itertools
import time
from collections.abc import Iterable
from operator import attrgetter

from comity.etcd.watch.batch import WATCHERS_PER_PAGE, Batch
from comity.etcd.watch.history import RETRY_S, Changes, History, in_turns
from comity.etcd.watch.synced import SyncedReader
from comity.etcd.watch.watcher import Outlet, Watcher
from comity.etcd.wire.calls import CallError

NEAR_REVISIONS = 1000
MAX_BATCH_WATCHERS = 2000
FAIR_TURN = 4
"""One in this many batches starts at the watcher that has waited longest, wherever the others are."""
POLL_S = 0.05
GATHER_S = 0.1
"""How long a new watcher that is far behind waits for others. etcd's client resumes one after the other."""
MAX_BURST_S = 3.0
"""While such watchers keep arriving, a scan of the history waits for them, but only this long."""

_position = attrgetter("next_revision")


class _Queue:
    """Watchers that wait for a batch, in the order in which they began to."""

    def __init__(self) -> None:
        self.watchers: dict[Watcher, None] = {}
        self._is_filled = asyncio.Event()

    def add(self, watcher: Watcher) -> None:
        self.watchers[watcher] = None
        self._is_filled.set()

    async def wait(self) -> None:
        while not self.watchers:
            self._is_filled.clear()
            await self._is_filled.wait()

    def from_revision(self, first: int, reach: int) -> list[Watcher]:
        """Return the watchers for a batch: those at a revision, and those up to `reach` revisions ahead."""
        found = [each for each in self.watchers if first <= each.next_revision <= first + reach]
        return heapq.nsmallest(MAX_BATCH_WATCHERS, found, _position)


class UnsyncedReader:
    """Brings watchers up to the present, and then hands them to the synced reader.

    Each of its queues has one batch under way at a time, so no queue waits for another.
    """

    def __init__(self, history: History, synced: SyncedReader) -> None:
        self._history, self._synced = history, synced
        self._new = _Queue()
        """New ones that are far behind. One small batch is enough for a narrow range."""
        self._near, self._far = _Queue(), _Queue()
        """Those within `NEAR_REVISIONS` of the present, and the others."""
        self._held = _Queue()
        """Those whose next revision exceeds a page, or is a large deletion that is still being swept."""
        self._victims: dict[Outlet, _Queue] = {}
        """Those whose streams have no room. Nothing is read or kept for them."""
        self._places: dict[Watcher, _Queue | None] = {}
        """The queue of each member, or None while it is in a batch."""
        self._burst_began_s = self._burst_ends_s = 0.0

    def add(self, watcher: Watcher, *, is_new: bool = False) -> None:
        """Add a watcher that the synced reader cannot serve."""
        if not is_new or self._is_near(watcher):
            self._enqueue(watcher)
            return
        self._enqueue(watcher, self._new)
        if (now_s := time.monotonic()) > self._burst_ends_s:
            self._burst_began_s = now_s
        self._burst_ends_s = now_s + GATHER_S

    def discard(self, watcher: Watcher) -> None:
        """Remove a watcher if it is a member."""
        if (queue := self._places.pop(watcher, None)) is not None:
            del queue.watchers[watcher]
            if not queue.watchers and queue is self._victims.get(watcher.outlet):
                del self._victims[watcher.outlet]

    def resume(self, outlet: Outlet) -> None:
        """Serve the victims of a stream that has room again."""
        if victims := self._victims.pop(outlet, None):
            for watcher in victims.watchers:
                self._enqueue(watcher)

    async def run(self) -> None:
        """Serve all queues until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._run_new())
            for queue in (self._near, self._far, self._held):
                tasks.create_task(self._run_queue(queue))

    # Queues

    def _is_near(self, watcher: Watcher) -> bool:
        return self._history.known_revision - watcher.next_revision < NEAR_REVISIONS

    def _enqueue(self, watcher: Watcher, queue: _Queue | None = None) -> None:
        if not watcher.outlet.has_room:
            queue = self._victims.get(watcher.outlet) or self._victims.setdefault(watcher.outlet, _Queue())
        elif queue is None:
            queue = self._near if self._is_near(watcher) else self._far
        self._places[watcher] = queue
        queue.add(watcher)

    def _put_back(self, watchers: Iterable[Watcher], queue: _Queue | None = None) -> None:
        """Queue the watchers of a batch, apart from those that have been removed meanwhile."""
        for watcher in watchers:
            if watcher in self._places:
                self._enqueue(watcher, queue)

    def _is_in_burst(self) -> bool:
        return time.monotonic() < min(self._burst_ends_s, self._burst_began_s + MAX_BURST_S)

    async def _run_new(self) -> None:
        while True:
            await self._new.wait()
            if len(self._new.watchers) < WATCHERS_PER_PAGE:
                await asyncio.sleep(GATHER_S)
            await self._run_batch(self._new, list(itertools.islice(self._new.watchers, WATCHERS_PER_PAGE)))

    async def _run_queue(self, queue: _Queue) -> None:
        covered = 0  # By the last batch from the lowest revision. The next one will get about as far.
        for turn in itertools.count(1):
            await queue.wait()
            if queue is self._far and self._is_in_burst():
                await asyncio.sleep(GATHER_S)
            elif turn % FAIR_TURN:
                lowest = min(map(_position, queue.watchers))
                covered = await self._run_batch(queue, queue.from_revision(lowest, 2 * covered))
            else:
                longest_waiting = next(iter(queue.watchers))
                await self._run_batch(queue, queue.from_revision(longest_waiting.next_revision, 2 * covered))

    async def _run_batch(self, queue: _Queue, chosen: list[Watcher]) -> int:
        """Take watchers from a queue, serve them, and return how many revisions that has covered."""
        for watcher in chosen:
            del queue.watchers[watcher]
            self._places[watcher] = None
        self._put_back(each for each in chosen if not each.outlet.has_room)
        watchers = [each for each in chosen if each.outlet.has_room]
        return await self._serve(watchers, is_held=queue is self._held) if watchers else 0

    # Batches

    async def _serve(self, watchers: list[Watcher], *, is_held: bool) -> int:
        batch = Batch(self._history, watchers, takes_large=is_held)
        try:
            page = await batch.read()
        except CallError:
            await asyncio.sleep(RETRY_S)
            self._put_back(watchers)
            return 0
        if page.compacted:
            self._cancel_compacted(watchers, page)
        elif page.last >= batch.first or page.last == page.revision:
            await self._deliver(batch, page)
        elif is_held:
            await asyncio.sleep(POLL_S)
            self._put_back(watchers, self._held)
        else:
            await self._set_concerned_aside(batch)
        return max(0, page.last + 1 - batch.first)

    def _cancel_compacted(self, watchers: list[Watcher], page: Changes) -> None:
        for watcher in watchers:
            if watcher in self._places and watcher.next_revision < page.oldest:
                watcher.outlet.cancel_compacted(watcher, page.compacted)
        self._put_back(watchers)

    async def _deliver(self, batch: Batch, page: Changes) -> None:
        changes = await batch.changes_by_watcher(page)
        async for watchers in in_turns(batch.watchers):
            for watcher in filter(self._places.__contains__, watchers):
                if selected := watcher.select(changes.get(watcher, [])):
                    watcher.outlet.queue_events(watcher, selected)
                watcher.next_revision = max(watcher.next_revision, page.last + 1)
        unsynced = []
        for watcher in filter(self._places.__contains__, batch.watchers):
            if self._synced.join(watcher, page.revision):
                del self._places[watcher]
            else:
                unsynced.append(watcher)
        self._put_back(unsynced)
        self._synced.announce()
        if page.last < batch.first:  # They are current, but the synced reader is held up.
            await asyncio.sleep(POLL_S)

    async def _set_concerned_aside(self, batch: Batch) -> None:
        """Give the watchers of a large revision their own queue, so that the others continue."""
        watchers, ranges = batch.watchers, sorted({(each.start, each.end) for each in batch.watchers})
        if batch.concerned:
            self._put_back((each for each in watchers if each in batch.concerned), self._held)
            self._put_back(each for each in watchers if each not in batch.concerned)
        elif len(ranges) == 1:
            self._put_back(watchers, self._held)
        else:  # The map does not say which keys it has yet to sweep, so ask about each half.
            middle = ranges[len(ranges) // 2]
            await self._serve([each for each in watchers if (each.start, each.end) < middle], is_held=False)
            await self._serve([each for each in watchers if (each.start, each.end) >= middle], is_held=False)
