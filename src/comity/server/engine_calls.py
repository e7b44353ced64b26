"""Runs the node's blocking calls to external backends, such as PostgreSQL or etcd.

Each backend has its own threads, so one that hangs does not block the others.
"""

import threading
import time
from asyncio import TimerHandle
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.chores import Chore
from comity.protocols.engine.contract import PATIENCE_S, Engine, EngineError, Unavailable
from comity.server.backend_config import MAX_BACKEND_CONNECTIONS
from comity.server.backend_url import public_url
from comity.server.external import connect
from comity.server.host_loop import HostLoop

MAX_BACKENDS = 64
IDLE_TIMEOUT_S = 60.0
SLOW_CHORE_S = 1.0
"""If a chore takes longer, those behind it start at once, so that each group notices an outage in time."""


class EngineWorker:
    """The thread pool and connection for one external backend."""

    def __init__(
        self, driver: HostLoop, url: str, open_engine: Callable[[], Engine], max_threads: int
    ) -> None:
        self._max_threads = max_threads
        self.driver, self.url, self._open_engine = driver, url, open_engine
        self.pending_calls = self.thread_count = 0
        self.last_used_s = 0.0
        self._queue: SimpleQueue[tuple[float, EngineCall] | None] = SimpleQueue()
        self._engine: Engine | None = None
        self._connect_lock = threading.Lock()
        self._chores = deque[EngineCall]()
        """The first is running, and the others wait for it."""
        self._chore_timer: TimerHandle | None = None

    def submit(self, call: EngineCall) -> None:
        """Queue a call. A `Chore` first waits for the earlier ones."""
        if not isinstance(call.call, Chore):
            self._start(call)
            return
        self._chores.append(call)
        if len(self._chores) == 1:
            self._start_chore()

    def _start_chore(self) -> None:
        chore = self._chores[0]
        self._chore_timer = timer = self.driver.loop.call_later(SLOW_CHORE_S, self._start_all_chores)

        def end(then: Callable[[Any], None], result: object) -> None:
            timer.cancel()
            if self._chores and self._chores[0] is chore:
                self._chores.popleft()
                if self._chores:
                    self._start_chore()
            then(result)

        self._start(chore._replace(done=partial(end, chore.done), failed=partial(end, chore.failed)))

    def _start_all_chores(self) -> None:
        self._chores.popleft()
        while self._chores:
            self._start(self._chores.popleft())

    def _start(self, call: EngineCall) -> None:
        """Queue a call, and start another thread if all are busy and the limit allows it."""
        self.pending_calls += 1
        self.last_used_s = time.monotonic()
        self._queue.put((self.last_used_s, call))
        if self.thread_count < min(self.pending_calls, self._max_threads):
            self.thread_count += 1
            threading.Thread(target=self._work, name="comity-backend", daemon=True).start()

    def _work(self) -> None:
        while (found := self._queue.get()) is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self.driver.loop.call_soon_threadsafe(self._deliver, *self._call(*found))

    def _call(self, since_s: float, call: EngineCall) -> tuple[Callable[[Any], None], Any]:
        if time.monotonic() - since_s > PATIENCE_S:
            return call.failed, Unavailable("too many pending calls to the external backend")
        try:
            with self._connect_lock:
                engine = self._engine = self._engine or self._open_engine()
            if follow_format := getattr(engine, "follow_format", None):
                follow_format(self.driver.host.context.format)
            return call.done, call.call(engine)
        except EngineError as error:
            return call.failed, error
        except Exception as error:  # noqa: BLE001  # No driver bug or bad reply may stop the node.
            return call.failed, EngineError(f"the backend driver failed: {error!r}"[:500])

    def _deliver(self, then: Callable[[Any], None], result: Any) -> None:
        self.pending_calls -= 1
        if self.thread_count:
            self.driver.deliver(then, result)

    def close(self) -> None:
        """Stop the threads and close the backend. Pending calls get no callback."""
        if self._chore_timer is not None:
            self._chore_timer.cancel()
        for _ in range(self.thread_count):
            self._queue.put(None)
        self.thread_count = 0
        if self._engine is not None:
            self._engine.close()


class EngineCallPool:
    """Dispatches calls to one `EngineWorker` per backend URL, and closes idle workers.

    `own_url` is that of `--backend`. The node knows only its `public_url`, and so cannot reveal its secrets.
    `connections` limits the concurrent calls to each backend, of which each needs one connection.
    """

    def __init__(
        self, driver: HostLoop, own_url: str = "", connections: int = MAX_BACKEND_CONNECTIONS
    ) -> None:
        self.driver, self._connections = driver, connections
        self._trusted_urls = {public_url(own_url): own_url} if own_url else {}
        self._workers: dict[str, EngineWorker] = {}

    def submit(self, call: EngineCall) -> None:
        """Queue a call on its backend's worker. A call to a new backend fails once there are
        `MAX_BACKENDS`.
        """
        workers, loop = self._workers, self.driver.loop
        if call.url not in workers:
            if len(workers) >= MAX_BACKENDS:
                error = Unavailable(f"this node has reached its limit of {MAX_BACKENDS} external backends")
                loop.call_soon(lambda: self.driver.deliver(call.failed, error))
                return
            own_url = self._trusted_urls.get(call.url)
            open_engine = partial(connect, own_url or call.url, trusted=bool(own_url))
            workers[call.url] = EngineWorker(self.driver, call.url, open_engine, self._connections)
            loop.call_later(IDLE_TIMEOUT_S, self._close_if_idle, workers[call.url])
        workers[call.url].submit(call)

    def _close_if_idle(self, worker: EngineWorker) -> None:
        if worker.pending_calls or time.monotonic() - worker.last_used_s < IDLE_TIMEOUT_S / 2:
            self.driver.loop.call_later(IDLE_TIMEOUT_S, self._close_if_idle, worker)
        elif worker.thread_count:
            self._workers.pop(worker.url).close()

    def close(self) -> None:
        """Close all workers."""
        while self._workers:
            self._workers.popitem()[1].close()
