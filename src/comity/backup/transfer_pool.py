"""The threads on which a task sends several requests to a target at once."""

import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from queue import SimpleQueue

CONCURRENCY = 8
"""The number of objects that one task fetches at once."""


_this_thread = threading.local()


def is_abandoned() -> bool:
    """Return whether this thread belongs to a pool that has been shut down."""
    abandoned = getattr(_this_thread, "abandoned", None)
    return abandoned is not None and abandoned.is_set()


def fulfil[T](future: Future[T], work: Callable[[], T]) -> None:
    """Call `work`, and give its result or exception to `future`."""
    try:
        future.set_result(work())
    except BaseException as error:  # noqa: BLE001  # The thread that waits for the future raises it.
        future.set_exception(error)


class TransferPool(Executor):
    """Runs up to `CONCURRENCY` tasks that use a target.

    Unlike `ThreadPoolExecutor`, it abandons its unfinished tasks when its block ends, and does not keep the
    process alive. Ctrl-C and errors thus take effect at once, even during an outage.
    """

    def __init__(self) -> None:
        self._tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._abandoned = threading.Event()

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a task."""
        future: Future[T] = Future()

        def task() -> None:
            if future.set_running_or_notify_cancel():
                fulfil(future, lambda: fn(*args, **kwargs))

        self._tasks.put(task)
        if len(self._threads) < CONCURRENCY:
            thread = threading.Thread(target=self._work, name="comity-transfer", daemon=True)
            thread.start()
            self._threads.append(thread)
        return future

    def _work(self) -> None:
        _this_thread.abandoned = self._abandoned
        while (task := self._tasks.get()) and not self._abandoned.is_set():
            task()
            del task  # An idle thread must not keep an object in memory.

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Abandon the unfinished tasks."""
        self._abandoned.set()
        for _ in self._threads:
            self._tasks.put(None)
        if wait and not sys.is_finalizing():  # By then, daemon threads no longer run.
            for thread in self._threads:
                with suppress(RuntimeError):  # The garbage collector can end the block on this very thread.
                    thread.join()
