"""Runs the node's calls to external backends. Each backend has its own threads, so a hung one blocks no
other.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.contract import PATIENCE_S, Engine, EngineError, Unavailable
from comity.server.external import connect
from comity.server.host_loop import HostLoop

THREADS = 8
MOST_ENGINES = 64
IDLE_S = 60.0


class EngineWorker:
    """The thread pool and connection for one external backend."""

    def __init__(self, shell: HostLoop, url: str) -> None:
        self.shell, self.url = shell, url
        self.waiting = self.threads = 0
        self.used_s = 0.0
        self._queue: SimpleQueue[tuple[float, EngineCall] | None] = SimpleQueue()
        self._engine: Engine | None = None
        self._connecting = threading.Lock()

    def submit(self, errand: EngineCall) -> None:
        """Queue a call, and start another thread if all are busy."""
        self.waiting += 1
        self.used_s = time.monotonic()
        self._queue.put((self.used_s, errand))
        if self.threads < min(self.waiting, THREADS):
            self.threads += 1
            threading.Thread(target=self._work, name="comity-errands", daemon=True).start()

    def _work(self) -> None:
        while (found := self._queue.get()) is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self.shell.loop.call_soon_threadsafe(self._tell, *self._call(*found))

    def _call(self, since_s: float, errand: EngineCall) -> tuple[Callable[[Any], None], Any]:
        if time.monotonic() - since_s > PATIENCE_S:
            return errand.failed, Unavailable("too many pending calls to the external backend")
        try:
            with self._connecting:
                engine = self._engine = self._engine or connect(self.url)
            return errand.done, errand.call(engine)
        except EngineError as error:
            return errand.failed, error
        except Exception as error:  # noqa: BLE001  # No driver bug or bad reply may stop the node.
            return errand.failed, EngineError(f"the backend driver failed: {error!r}"[:500])

    def _tell(self, then: Callable[[Any], None], result: Any) -> None:
        self.waiting -= 1
        if self.threads:
            self.shell.tell(then, result)

    def close(self) -> None:
        """Stop the threads and close the backend. Pending calls get no callback."""
        for _ in range(self.threads):
            self._queue.put(None)
        self.threads = 0
        if self._engine is not None:
            self._engine.close()


class EngineCallPool:
    """Dispatches calls to one `EngineWorker` per backend URL, and closes idle workers."""

    def __init__(self, shell: HostLoop) -> None:
        self.shell = shell
        self._lines: dict[str, EngineWorker] = {}

    def submit(self, errand: EngineCall) -> None:
        """Queue a call on its backend's worker, creating the worker if necessary."""
        lines, loop = self._lines, self.shell.loop
        if errand.url not in lines:
            if len(lines) >= MOST_ENGINES:
                error = Unavailable(f"this node has reached its limit of {MOST_ENGINES} external backends")
                loop.call_soon(lambda: self.shell.tell(errand.failed, error))
                return
            lines[errand.url] = EngineWorker(self.shell, errand.url)
            loop.call_later(IDLE_S, self._look_at, lines[errand.url])
        lines[errand.url].submit(errand)

    def _look_at(self, line: EngineWorker) -> None:
        if line.waiting or time.monotonic() - line.used_s < IDLE_S / 2:
            self.shell.loop.call_later(IDLE_S, self._look_at, line)
        elif line.threads:
            self._lines.pop(line.url).close()

    def close(self) -> None:
        """Close all workers."""
        while self._lines:
            self._lines.popitem()[1].close()
