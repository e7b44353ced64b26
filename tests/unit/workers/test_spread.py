"""Parallel task execution keeps completed results when workers die or disappear."""

import os
import signal
import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from comity import workers
from comity.workers import BACKENDS, MAX_ATTEMPTS, BackendMissing, Unfinished, spread
from comity.workers.on_dask import Dask


def square(number: int) -> int:
    return number * number


def killed(directory: Path, deadly: int, times: int, number: int) -> int:
    """Return the square of `number`, but kill this process on the first `times` calls with `deadly`."""
    if number == deadly:
        deaths = len(list(directory.iterdir()))
        if deaths < times:
            (directory / str(deaths)).touch()
            os.kill(os.getpid(), signal.SIGKILL)
    return square(number)


def failing(number: int) -> int:
    if number == 3:
        raise ValueError(f"{number} is too much")
    return square(number)


def run_tasks(**options: Any) -> tuple[list[int], list[tuple[Any, str]]]:
    """Run `spread`, and return the sorted results and the lost tasks with their reasons."""
    found: list[int] = []
    try:
        found.extend(spread(**options))
    except Unfinished as error:
        return sorted(found), error.lost
    return sorted(found), []


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_every_backend_gives_every_result_once(backend: str) -> None:
    if backend != "loky":
        pytest.importorskip(backend)
    found = run_tasks(function=square, tasks=range(9), jobs=2, backend=backend)
    assert found == ([number * number for number in range(9)], [])


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_killed_worker_loses_no_result(backend: str, tmp_path: Path) -> None:
    if backend != "loky":
        pytest.importorskip(backend)
    notices: list[str] = []
    function = partial(killed, tmp_path, 2, 1)
    found = run_tasks(function=function, tasks=range(6), jobs=2, backend=backend, notify=notices.append)
    assert found == ([0, 1, 4, 9, 16, 25], [])
    if backend == "loky":
        assert notices == ["a worker died (SIGKILL); retrying its tasks"]


@pytest.mark.slow
def test_task_that_always_kills_its_worker_is_reported_and_others_finish(
    tmp_path: Path,
) -> None:
    found, lost = run_tasks(function=partial(killed, tmp_path, 2, 100), tasks=range(6), jobs=2)
    assert found == [0, 1, 9, 16, 25]
    assert lost == [(2, f"its worker died {MAX_ATTEMPTS} times (SIGKILL)")]
    assert len(list(tmp_path.iterdir())) == MAX_ATTEMPTS


@pytest.mark.slow
def test_task_exception_is_reported_with_traceback_and_not_retried() -> None:
    found, lost = run_tasks(function=failing, tasks=range(6), jobs=2)
    assert found == [0, 1, 4, 16, 25]
    [(task, why)] = lost
    assert task == 3
    assert "in failing" in why
    assert why.endswith("ValueError: 3 is too much")


class VanishingBackend:
    """A fake backend whose only worker runs `done` calls and is then absent for `away` capacity polls."""

    died = ()
    batch_s = 0.0

    def __init__(self, done: int, away: int) -> None:
        self.done = done
        self.away = away
        self.open: list[tuple[Future[Any], Callable[[], Any]]] = []
        self.closed = False

    def capacity(self) -> int:
        if self.done > 0:
            return 2
        self.away -= 1
        if self.away >= 0:
            return 0
        self.done = 1_000
        for future, call in self.open:
            future.set_result(call())
        return 2

    def submit(self, function: Callable[[Any], Any], task: Any) -> Future[Any]:
        future: Future[Any] = Future()
        self.done -= 1
        if self.done >= 0:
            future.set_result(function(task))
        else:
            self.open.append((future, partial(function, task)))
        return future

    def close(self) -> None:
        self.closed = True


def leave(monkeypatch: pytest.MonkeyPatch, done: int, away: int) -> VanishingBackend:
    cluster = VanishingBackend(done, away)
    monkeypatch.setattr(workers, "workers_of", lambda *_: cluster)
    monkeypatch.setattr(workers, "POLL_INTERVAL_S", 0.001)
    return cluster


def test_run_without_workers_times_out_with_partial_results(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = leave(monkeypatch, done=3, away=1_000_000)
    notices: list[str] = []
    found, lost = run_tasks(
        function=square, tasks=range(10), jobs=1, notify=notices.append, worker_timeout_s=0.05
    )
    assert found == [0, 1, 4]
    assert lost == [(task, "no worker was available for 0.05 s") for task in range(3, 10)]
    assert notices == [
        "no worker is available for 7 remaining tasks; they will fail unless one joins within 0.05 s"
    ]
    assert cluster.closed


def test_run_resumes_when_workers_return(monkeypatch: pytest.MonkeyPatch) -> None:
    leave(monkeypatch, done=3, away=4)
    notices: list[str] = []
    found, lost = run_tasks(function=square, tasks=range(10), jobs=1, notify=notices.append)
    assert (found, lost) == ([number * number for number in range(10)], [])
    assert notices[-1] == "workers are available again"


@pytest.mark.parametrize(("backend", "package"), [("dask", r"'dask\[distributed\]'"), ("ray", "ray")])
def test_a_backend_that_is_not_installed_is_named(
    backend: str, package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (backend, f"{backend}.distributed"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(BackendMissing, match=f"pip install {package}"):
        run_tasks(function=square, tasks=[1], jobs=1, backend=backend)


def test_unknown_backend_is_rejected() -> None:
    with pytest.raises(ValueError, match="loky, dask, ray"):
        run_tasks(function=square, tasks=[1], jobs=1, backend="nonsense")


class VirtualTimeBackend:
    """A fake worker in virtual time. A task is (number, duration in seconds); a duration of 0 kills the
    worker.
    """

    died: tuple[type[BaseException], ...] = (ConnectionError,)
    batch_s = Dask.batch_s

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 0
        self.took_s: list[int] = []
        monkeypatch.setattr(workers, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(workers, "workers_of", lambda *_: self)

    def work(self, task: tuple[int, int]) -> int:
        self.now_s += task[1]
        return task[0]

    def capacity(self) -> int:
        return 1

    def submit(self, function: Callable[[Any], Any], task: Any) -> Future[Any]:
        future: Future[Any] = Future()
        if all(seconds for _, seconds in task):
            future.set_result(function(task))
        else:
            future.set_exception(ConnectionError())
        self.took_s.append(self.now_s - sum(self.took_s))
        return future

    def close(self) -> None:
        pass


def test_batches_take_10_to_60_seconds_also_when_tasks_get_slower(monkeypatch: pytest.MonkeyPatch) -> None:
    worker = VirtualTimeBackend(monkeypatch)
    tasks = list(enumerate([1] * 200 + [9] * 200))
    assert run_tasks(function=worker.work, tasks=tasks, jobs=1) == (list(range(400)), [])
    assert 10 <= min(worker.took_s[1:-3]) <= max(worker.took_s) <= 60


def test_task_that_kills_worker_does_not_fail_rest_of_its_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    tasks = [(number, int(number != 30)) for number in range(100)]
    found, lost = run_tasks(function=VirtualTimeBackend(monkeypatch).work, tasks=tasks, jobs=1)
    assert found == [*range(30), *range(31, 100)]
    assert lost == [((30, 0), f"its worker died {MAX_ATTEMPTS} times")]
