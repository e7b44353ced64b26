"""One function called on many tasks: over processes here, or over a Dask or Ray cluster.

A worker may die at any time: the system takes its memory, its machine is switched off, somebody kills it.
The call it had is made again, a few times, and what the others found is not touched. joblib's pools were
given up for that: one dead process fails every call of such a pool, and its Ray backend hands out nothing
before all calls have ended.
"""

from __future__ import annotations

import os
import re
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, wait
from functools import partial
from typing import Any, TypeVar

from comity.workers.contract import BackendMissing, Declined, Tell, Unfinished, Workers, silent
from comity.workers.on_dask import Dask
from comity.workers.pools import Here, Ray

__all__ = [
    "BACKENDS",
    "BackendMissing",
    "Tell",
    "Unfinished",
    "Workers",
    "backend_at",
    "silent",
    "spread",
    "spread_over",
    "workers_of",
]

BACKENDS = ("loky", "dask", "ray")
TRIES = 3
"""Times a call is made whose worker dies each time."""
PATIENCE_S = 60.0
"""How long a cluster without any worker is waited for."""
TICK_S = 1.0
"""How often a cluster is asked for its workers."""
LARGEST_BATCH = 1_000
REMEMBERED = 100
"""By the times of so many tasks the next batch is sized."""

Task = TypeVar("Task")
Found = TypeVar("Found")


def spread(
    function: Callable[[Task], Found],
    tasks: Sequence[Task],
    *,
    jobs: int,
    backend: str = "loky",
    tell: Tell = silent,
    patience_s: float = PATIENCE_S,
) -> Iterator[Found]:
    """`spread_over` workers that are there for these tasks alone. jobs: processes on this machine. Closing
    the iterator ends every call. Raises `BackendMissing` before anything runs."""
    workers = workers_of(backend, jobs, tell)
    try:
        yield from spread_over(workers, function, tasks, tell=tell, patience_s=patience_s)
    finally:
        workers.close()


def spread_over(
    workers: Workers,
    function: Callable[[Any], Found],
    tasks: Sequence[Task],
    *,
    tell: Tell = silent,
    patience_s: float = PATIENCE_S,
    largest_batch: int = LARGEST_BATCH,
    load: Callable[[Task], Any] = lambda task: task,
) -> Iterator[Found]:
    """What the function returns for every task, as it comes, in no particular order.

    Tasks travel in batches of about `Workers.batch_s`. load: makes what the function is given of a task,
    only when that leaves, so that large ones are not all in memory.
    tell: is given a sentence when a worker dies and when none is left. Raises `Unfinished` after the last
    result, where a call raised, its worker died `TRIES` times, or there was none for patience_s.
    """
    attendance = _Attendance(workers, tell, patience_s)
    waiting = deque(range(len(tasks)))
    calls: dict[Future[list[tuple[Any, str, float]]], list[int]] = {}
    deaths: Counter[int] = Counter()
    times: deque[float] = deque(maxlen=REMEMBERED)
    lost: dict[int, str] = {}
    run = partial(_run_batch, function, 2 * workers.batch_s)
    while waiting or calls:
        under_way = [place for batch in calls.values() for place in batch]
        room = attendance.room(len(waiting) + len(under_way))
        if attendance.given_up:
            lost |= dict.fromkeys([*waiting, *under_way], f"no worker was available for {patience_s:g} s")
            break
        while waiting and len(calls) < room:
            fitting = int(workers.batch_s * len(times) / (sum(times) or 1))
            # Smaller towards the end, so that all workers end together.
            size = min(fitting, largest_batch, len(waiting) // (2 * room))
            batch = [waiting.popleft()]
            # What was with a worker that died goes alone: it may be the cause.
            while len(batch) < size and not deaths[batch[0]] and not deaths[waiting[0]]:
                batch.append(waiting.popleft())
            calls[workers.submit(run, [load(tasks[place]) for place in batch])] = batch
        if not calls:
            time.sleep(TICK_S)
        for call in wait(calls, timeout=TICK_S, return_when=FIRST_COMPLETED).done:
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
                if deaths[batch[0]] == TRIES:
                    lost[batch[0]] = f"its worker died {TRIES} times{_signal(error)}"
                else:
                    waiting.extendleft(reversed(batch))
                    tell(f"a worker died{_signal(error)}; retrying its tasks")
    if lost:
        raise Unfinished([(tasks[place], why) for place, why in sorted(lost.items())])


def _run_batch(
    function: Callable[[Any], Any], longest_s: float, batch: list[Any]
) -> list[tuple[Any, str, float]]:
    """(result, what it raised, seconds) of the first tasks; none but the first is begun after longest_s."""
    done: list[tuple[Any, str, float]] = []
    deadline = time.monotonic() + longest_s
    for task in batch:
        before = time.monotonic()
        if done and before > deadline:
            break
        try:
            found, raised = function(task), ""
        except Exception:  # noqa: BLE001 - it is told, and costs the others of the batch nothing
            found, raised = None, traceback.format_exc().strip()
        done.append((found, raised, time.monotonic() - before))
    return done


def _error_of(call: Future[Any]) -> BaseException | None:
    return CancelledError() if call.cancelled() else call.exception()


def _signal(error: BaseException) -> str:
    """What ended a process here, as far as it is told."""
    found = re.search(r"SIG[A-Z]+|EXIT\(\d+\)", str(error))
    return f" ({found[0]})" if found else ""


class _Attendance:
    """How many calls the workers take, asked now and then; notices that there is no worker any more."""

    def __init__(self, workers: Workers, tell: Tell, patience_s: float) -> None:
        self.workers = workers
        self.tell = tell
        self.patience_s = patience_s
        self.given_up = False
        self._room = 0
        self._asked_s = -TICK_S
        self._nobody_since_s: float | None = None

    def room(self, left: int) -> int:
        """left: calls without a result."""
        now_s = time.monotonic()
        if now_s - self._asked_s < TICK_S:
            return self._room
        self._room = self.workers.room()
        self._asked_s = now_s
        if self._room:
            if self._nobody_since_s is not None:
                self.tell("workers are available again")
            self._nobody_since_s = None
        elif self._nobody_since_s is None:
            self._nobody_since_s = now_s
            self.tell(
                f"no worker is available for {left} remaining tasks; they will fail unless one joins "
                f"within {self.patience_s:g} s"
            )
        else:
            self.given_up = now_s - self._nobody_since_s >= self.patience_s
        return self._room


def backend_at(backend: str, address: str) -> str:
    """One word for a backend and its scheduler, if any: dask@tcp://host:8786. Raises `ValueError`."""
    if backend not in BACKENDS:
        raise ValueError(f"unknown backend {backend!r}: choose from {', '.join(BACKENDS)}")
    if address and backend != "dask":
        raise ValueError("--address is the address of a Dask scheduler and requires --backend dask")
    if backend == "dask":
        address = address or os.environ.get("DASK_SCHEDULER_ADDRESS", "")
    return f"{backend}@{address}" if address else backend


def workers_of(backend: str, jobs: int, tell: Tell = silent) -> Workers:
    """Processes here (loky), or those of a Dask or Ray cluster.

    Dask: the cluster that `backend_at` names, else one on this machine. Ray: the cluster at
    RAY_ADDRESS, else one on this machine. Raises `BackendMissing`, or `ValueError` for another name.
    """
    name, _, address = backend_at(*backend.partition("@")[::2]).partition("@")
    if name == "dask":
        return Dask(jobs, address, tell)
    return Ray(jobs) if name == "ray" else Here(jobs)
