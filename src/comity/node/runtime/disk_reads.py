"""Shares the driver's reader threads among the requests and log entries that wait for records."""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from comity.node.runtime.turn import ReadTask
from comity.store.engines import EngineReader
from comity.store.engines.reader import Hold
from comity.store.state.write_back_cache import WriteBackCache

READER_THREADS = 32
MAX_THREADS_PER_FETCH = 24
"""One fetch leaves some threads idle, so that another client's read starts at once."""
MAX_TASK_RECORDS = 8
"""A thread reads the records of a task one by one, and then serves the next fetch."""


class Fetch:
    """The records that one piece of work reads from one group, in any number of rounds."""

    def __init__(self, reads: DiskReads, cache: WriteBackCache) -> None:
        self._reads, self.cache = reads, cache
        self.hold = Hold(cache.rows.reader)
        self.rounds = self.running_tasks = 0
        self.parts: deque[list[bytes]] = deque()
        """The engine keys of the tasks that have yet to start."""
        self.then: Callable[[], None] | None = None
        self.on_progress: Callable[[], None] | None = None
        """Called whenever records arrive, so that the requests that wait for them do not time out."""

    def start(self, keys: Iterable[bytes], then: Callable[[], None]) -> None:
        """Read these engine keys, and call `then` in a later turn unless the fetch is released first."""
        assert self.then is None, "the previous round has not ended"
        wanted = self.hold.expect(keys)
        size = min(MAX_TASK_RECORDS, 1 + len(wanted) // MAX_THREADS_PER_FETCH)
        self.parts = deque([wanted[at : at + size] for at in range(0, len(wanted) or 1, size)])
        self.rounds, self.then = self.rounds + 1, then
        self._reads.schedule(self)

    def release(self) -> None:
        """Free the records, and cancel the reads that have not started."""
        self.parts.clear()
        self.then = self.on_progress = None
        self.hold.release()
        self.cache.pinned.clear()


class DiskReads:
    """Gives free threads to a node's fetches in turn."""

    def __init__(self, offload: Callable[[ReadTask, Callable[[], None]], None]) -> None:
        self._offload = offload
        self._waiting: dict[Fetch, None] = {}
        self._running_tasks = 0

    def fetch(self, cache: WriteBackCache, earlier: Fetch | None = None) -> Fetch:
        """Return `earlier`, or a new fetch if there is none or a snapshot has replaced its cache."""
        if earlier is not None:
            if earlier.cache is cache:
                return earlier
            earlier.release()
        return Fetch(self, cache)

    def schedule(self, fetch: Fetch) -> None:
        """Put a fetch in line, and start tasks on all free threads."""
        waiting = self._waiting
        waiting[fetch] = None
        while waiting and self._running_tasks < READER_THREADS:
            fetch = next(iter(waiting))
            del waiting[fetch]
            if fetch.parts and fetch.running_tasks < MAX_THREADS_PER_FETCH:
                self._start_task(fetch, fetch.parts.popleft())
                waiting[fetch] = None

    def _start_task(self, fetch: Fetch, keys: list[bytes]) -> None:
        self._running_tasks += 1
        fetch.running_tasks += 1
        records: list[bytes | None] = []
        task = ReadTask(partial(_read, fetch.cache.engine, keys, records))
        self._offload(task, partial(self._on_read, fetch, keys, records))

    def _on_read(self, fetch: Fetch, keys: list[bytes], records: list[bytes | None]) -> None:
        self._running_tasks -= 1
        fetch.running_tasks -= 1
        if len(records) < len(keys):
            # Unless the engine was only being reopened, this raises the error, which starts a repair.
            records = fetch.cache.engine.get_many(keys)
        fetch.hold.fill(keys, records)
        self.schedule(fetch)
        if fetch.on_progress is not None:
            fetch.on_progress()
        if not (fetch.parts or fetch.running_tasks) and (then := fetch.then):
            fetch.then = None
            then()


def _read(engine: EngineReader, keys: list[bytes], records: list[bytes | None]) -> None:
    with suppress(Exception):
        records += engine.get_many(keys)
