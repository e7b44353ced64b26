"""A worker thread that runs blocking tasks in order and reports back on the event loop."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue

from comity.system.calls import thread_cpu_clock
from comity.system.forks import has_green_threads

Work = Callable[[], object]
Done = Callable[[BaseException | None], None]
"""The callback after a task. It receives the task's exception, or None."""


class Worker:
    """Runs tasks one at a time, in order, on its own thread.

    After each task, `done` is called on the loop with the exception or None. The thread is a daemon, so a
    hung disk cannot prevent the process from exiting.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._queue: SimpleQueue[tuple[Work, Done] | None] = SimpleQueue()
        self._task_count = 0
        self._running_task: int | None = None
        self._cpu_ns: Callable[[], int] = lambda: 0
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()
        self.pending_tasks = 0
        """The number of submitted tasks whose `done` has not been called yet."""

    def submit(self, work: Work, done: Done) -> None:
        """Queue a task. Call this only on the loop's thread."""
        self.pending_tasks += 1
        self._queue.put((work, done))

    def progress(self) -> tuple[int | None, int]:
        """Return the number of the running task or None, and the thread's CPU time. Any thread may ask."""
        return self._running_task, self._cpu_ns()

    def stop(self, timeout_s: float) -> bool:
        """Finish the queued tasks and stop the thread. Return False on timeout."""
        self._queue.put(None)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        self._cpu_ns = thread_cpu_clock()
        while True:
            task = self._queue.get()
            if task is None:
                return
            work, done = task
            error: BaseException | None = None
            self._running_task = self._task_count = self._task_count + 1
            try:
                work()
            except BaseException as raised:  # noqa: BLE001  # The `done` callback decides what to do.
                error = raised
            self._running_task = None
            try:
                self._loop.call_soon_threadsafe(self._on_task_finished, done, error)
            except RuntimeError:
                return  # The loop is closed.
            del task, work, done, error  # An idle thread must not keep a large write in memory.

    def _on_task_finished(self, done: Done, error: BaseException | None) -> None:
        self.pending_tasks -= 1
        done(error)


class WorkerPool:
    """Runs all its tasks at once, each on a worker that is idle or new. The caller limits their number."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, name: str, on_started: Callable[[Worker], None]
    ) -> None:
        self._loop, self._name, self._on_started = loop, name, on_started
        self._workers: list[Worker] = []
        self._waiting: deque[tuple[Work, Done]] = deque()

    def submit(self, work: Work, done: Done) -> None:
        """Start a task. Call this only on the loop's thread."""
        if worker := self._idle_worker():
            worker.submit(work, done)
            return
        if not self._waiting:
            self._loop.call_soon(self._grow)
        self._waiting.append((work, done))

    def _idle_worker(self) -> Worker | None:
        return next((worker for worker in self._workers if not worker.pending_tasks), None)

    def _grow(self) -> None:
        """Start one waiting task in each iteration of the loop, which waits until a new thread has run."""
        if not self._waiting:
            return
        if (worker := self._idle_worker()) is None:
            worker = Worker(self._loop, self._name)
            self._workers.append(worker)
            self._on_started(worker)
        worker.submit(*self._waiting.popleft())
        if self._waiting:
            self._loop.call_soon(self._grow)

    def stop(self, timeout_s: float) -> bool:
        """Finish the running tasks and stop the threads. Return False as soon as one of them times out."""
        self._waiting.clear()
        return all(worker.stop(timeout_s) for worker in self._workers)


def can_use_threads() -> bool:
    """Return False if gevent has replaced threads, or their queues, as it does even with `thread=False`."""
    return not has_green_threads() and not SimpleQueue.__module__.startswith("gevent")
