"""A fault-tolerant parallel map over local processes or a Dask or Ray cluster.

A worker may die at any time (OOM kill, machine failure, signal). Its tasks are retried a few times, and other
results are unaffected. joblib does not offer this: one dead process fails every call in its pool, and its Ray
backend returns no result until all calls have finished.
"""

import os
import re
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, wait
from functools import partial
from typing import Any

from comity.workers.contract import BackendMissing, Declined, Notify, Unfinished, Workers, silent
from comity.workers.on_dask import Dask
from comity.workers.pools import LocalWorkers, Ray

__all__ = [
    "BACKENDS",
    "BackendMissing",
    "Notify",
    "Unfinished",
    "Workers",
    "backend_at",
    "silent",
    "spread",
    "spread_over",
    "workers_of",
]

BACKENDS = ("loky", "dask", "ray")
MAX_ATTEMPTS = 3
"""Maximum attempts for a task whose worker keeps dying."""
WORKER_TIMEOUT_S = 60.0
"""How long to wait for a worker when a cluster has none."""
POLL_INTERVAL_S = 1.0
"""Interval at which the workers' capacity is polled."""
MAX_BATCH = 1_000
"""The default limit on the tasks in one call to a worker."""
DURATION_WINDOW_TASKS = 100
"""Number of recent task durations used to size the next batch."""


def spread[Task, Found](
    function: Callable[[Task], Found],
    tasks: Sequence[Task],
    *,
    jobs: int,
    backend: str = "loky",
    notify: Notify = silent,
    worker_timeout_s: float = WORKER_TIMEOUT_S,
    packages: tuple[str, ...] = (),
) -> Iterator[Found]:
    """Start workers, yield `function`'s result for every task in completion order, and shut the workers down.

    `jobs` is the number of local processes. Closing the iterator cancels all calls. Raises `BackendMissing`
    if the backend is unavailable, and `Unfinished` at the end if some tasks have no result. A Dask worker
    is used only if it has the same source of comity and of `packages`.
    """
    workers = workers_of(backend, jobs, notify, packages)
    try:
        yield from spread_over(workers, function, tasks, notify=notify, worker_timeout_s=worker_timeout_s)
    finally:
        workers.close()


def spread_over[Found, Task](
    workers: Workers,
    function: Callable[[Any], Found],
    tasks: Sequence[Task],
    *,
    notify: Notify = silent,
    worker_timeout_s: float = WORKER_TIMEOUT_S,
    largest_batch: int = MAX_BATCH,
    load: Callable[[Task], Any] = lambda task: task,
) -> Iterator[Found]:
    """Yield `function`'s result for every task, in completion order.

    Tasks are sent in batches that take about `Workers.batch_s`. `load` converts a task to the function's
    argument just before it is sent, so that large arguments are not all in memory at once. `notify` receives
    a message when a worker dies or none is left.

    After the last result, raises `Unfinished` if a task raised, if its worker died `MAX_ATTEMPTS` times, or
    if no worker was available for `worker_timeout_s`.
    """
    monitor = _CapacityMonitor(workers, notify, worker_timeout_s)
    waiting = deque(range(len(tasks)))
    calls: dict[Future[list[tuple[Any, str, float]]], list[int]] = {}
    deaths: Counter[int] = Counter()
    times: deque[float] = deque(maxlen=DURATION_WINDOW_TASKS)
    lost: dict[int, str] = {}
    run = partial(_run_batch, function, 2 * workers.batch_s)
    while waiting or calls:
        under_way = [place for batch in calls.values() for place in batch]
        room = monitor.capacity(len(waiting) + len(under_way))
        if monitor.given_up:
            lost |= dict.fromkeys(
                [*waiting, *under_way], f"no worker was available for {worker_timeout_s:g} s"
            )
            break
        while waiting and len(calls) < room:
            fitting = int(workers.batch_s * len(times) / (sum(times) or 1))
            # Shrink the batches towards the end, so that all workers finish together.
            size = min(fitting, largest_batch, len(waiting) // (2 * room))
            batch = [waiting.popleft()]
            # A task whose worker died is retried alone, because it may have been the cause.
            while len(batch) < size and not deaths[batch[0]] and not deaths[waiting[0]]:
                batch.append(waiting.popleft())
            calls[workers.submit(run, [load(tasks[place]) for place in batch])] = batch
        if not calls:
            time.sleep(POLL_INTERVAL_S)
        for call in wait(calls, timeout=POLL_INTERVAL_S, return_when=FIRST_COMPLETED).done:
            batch = calls.pop(call)
            error = _error_of(call)
            if error is None:
                waiting.extendleft(reversed(batch[len(call.result()) :]))
                for place, (found, raised, seconds) in zip(batch, call.result(), strict=False):
                    times.append(seconds)
                    if raised:
                        lost[place] = raised
                    else:
                        yield found
            elif isinstance(error, Declined):
                waiting.extendleft(reversed(batch))
            elif not isinstance(error, (CancelledError, *workers.died)):
                lost |= dict.fromkeys(batch, "".join(traceback.format_exception(error)).strip())
            else:
                deaths.update(batch)
                if deaths[batch[0]] == MAX_ATTEMPTS:
                    lost[batch[0]] = f"its worker died {MAX_ATTEMPTS} times{_exit_cause(error)}"
                else:
                    waiting.extendleft(reversed(batch))
                    notify(f"a worker died{_exit_cause(error)}; retrying its tasks")
    if lost:
        raise Unfinished([(tasks[place], why) for place, why in sorted(lost.items())])


def _run_batch(
    function: Callable[[Any], Any], longest_s: float, batch: list[Any]
) -> list[tuple[Any, str, float]]:
    """Run tasks in order and return (result, traceback or "", seconds) for each one that ran.

    The first task always runs. No further task starts after `longest_s`.
    """
    done: list[tuple[Any, str, float]] = []
    deadline = time.monotonic() + longest_s
    for task in batch:
        before = time.monotonic()
        if done and before > deadline:
            break
        try:
            found, raised = function(task), ""
        except Exception:  # noqa: BLE001  # Report the failure without losing the rest of the batch.
            found, raised = None, traceback.format_exc().strip()
        done.append((found, raised, time.monotonic() - before))
    return done


def _error_of(call: Future[Any]) -> BaseException | None:
    return CancelledError() if call.cancelled() else call.exception()


def _exit_cause(error: BaseException) -> str:
    """Return the signal or exit code named in a worker's error as " (SIGKILL)", or "" if there is none."""
    found = re.search(r"SIG[A-Z]+|EXIT\(\d+\)", str(error))
    return f" ({found[0]})" if found else ""


class _CapacityMonitor:
    """Polls the workers' capacity, and gives up when no worker has been available for too long."""

    def __init__(self, workers: Workers, notify: Notify, timeout_s: float) -> None:
        self.workers = workers
        self.notify = notify
        self.timeout_s = timeout_s
        self.given_up = False
        self._last_capacity = 0
        self._polled_s = -POLL_INTERVAL_S
        self._empty_since_s: float | None = None

    def capacity(self, left: int) -> int:
        """Return how many calls may be in flight. `left`, the number of unfinished tasks, is used in
        messages.
        """
        now_s = time.monotonic()
        if now_s - self._polled_s < POLL_INTERVAL_S:
            return self._last_capacity
        self._last_capacity = self.workers.capacity()
        self._polled_s = now_s
        if self._last_capacity:
            if self._empty_since_s is not None:
                self.notify("workers are available again")
            self._empty_since_s = None
        elif self._empty_since_s is None:
            self._empty_since_s = now_s
            self.notify(
                f"no worker is available for {left} remaining tasks; they will fail unless one joins "
                f"within {self.timeout_s:g} s"
            )
        else:
            self.given_up = now_s - self._empty_since_s >= self.timeout_s
        return self._last_capacity


def backend_at(backend: str, address: str) -> str:
    """Combine a backend and its scheduler address, if any, as in dask@tcp://host:8786. Raises
    `ValueError`.
    """
    if backend not in BACKENDS:
        raise ValueError(f"unknown backend {backend!r}: choose from {', '.join(BACKENDS)}")
    if address and backend != "dask":
        raise ValueError("--address is the address of a Dask scheduler and requires --backend dask")
    if backend == "dask":
        address = address or os.environ.get("DASK_SCHEDULER_ADDRESS", "")
    return f"{backend}@{address}" if address else backend


def workers_of(backend: str, jobs: int, notify: Notify = silent, packages: tuple[str, ...] = ()) -> Workers:
    """Start or connect to the workers of `backend`: local processes (loky), Dask or Ray.

    Dask uses the address encoded by `backend_at`, and Ray uses RAY_ADDRESS; without one, each starts a local
    cluster. Raises `BackendMissing`, or `ValueError` for an unknown backend.
    """
    name, _, address = backend_at(*backend.partition("@")[::2]).partition("@")
    if name == "dask":
        return Dask(jobs, address, notify, packages)
    return Ray(jobs) if name == "ray" else LocalWorkers(jobs)
