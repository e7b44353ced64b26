"""Collects the tests once, and runs them in forks of that process."""

import math
import multiprocessing
import os
import resource
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import Phase, settings
from tools.guards.areas import NOT_EVIDENCE
from tools.guards.switches import set_switch

FORK = multiprocessing.get_context("fork")
UNMEASURED_HANG_S = 40
BLOCKED_S, BLOCKED_CPU_S = 60, 0.3
# Forks inherit the collected tests, which cannot be pickled.
ITEMS: dict[str, pytest.Item] = {}


class Run(NamedTuple):
    test: str
    outcome: str  # passed, skipped, failed or hung
    cpu_s: float
    triggered: list[str]
    error: str = ""
    counts: dict[str, int] = {}  # noqa: RUF012
    """How often the run triggered each mutant that can be turned on."""


def with_collected(arguments: list[str], work: Callable[[], int]) -> int:
    """Call `work` in place of pytest's loop over the tests, and return its exit code."""
    codes = []

    class Plugin:
        def pytest_sessionstart(self) -> None:
            # Shrinking a failure would look like a hang.
            settings.register_profile("guards", settings(), phases=[Phase.explicit, Phase.generate])
            settings.load_profile("guards")

        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            ITEMS.update(
                {each.nodeid: each for each in session.items if not NOT_EVIDENCE.search(each.nodeid)}
            )
            if session.testsfailed:
                print(f"\ngoing on without {session.testsfailed} files that cannot be collected", flush=True)
            if ITEMS:
                codes.append(work())
            return True

    options = "--disable-plugin-autoload -p hypothesispytest --capture=sys --assert=plain --tb=native -q"
    pytest.main([*options.split(), "--disable-warnings", *arguments], [Plugin()])
    return codes[0] if codes else 2


def in_parallel(work: Callable, tasks: Iterable[tuple], jobs: int) -> Iterator:
    pool = ProcessPoolExecutor(jobs, FORK)
    try:
        for future in as_completed([pool.submit(work, *task) for task in tasks]):
            yield future.result()
    finally:
        pool.shutdown(cancel_futures=True)


def _hang_s(usual_s: float | None) -> float:
    return UNMEASURED_HANG_S if usual_s is None else 5 + 5 * usual_s


def _child(tests: dict, disabled: str | None, limit_s: float, folder: str, pipe: Connection) -> None:
    tempfile.tempdir = folder
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    triggered: set[str] = set()
    counts: Counter[str] = Counter()

    def is_on(name: str) -> bool:
        if disabled in (None, name):
            counts[name] += 1
        return name == disabled

    set_switch(is_on, triggered.add)
    items = [ITEMS[test] for test in tests]
    for item, following in zip(items, [*items[1:], None], strict=True):
        began_s = time.process_time()
        deadline_s = math.ceil(began_s + _hang_s(tests[item.nodeid]))
        resource.setrlimit(resource.RLIMIT_CPU, (deadline_s, resource.getrlimit(resource.RLIMIT_CPU)[1]))
        triggered.clear()
        counts.clear()
        reports = runtestprotocol(item, log=False, nextitem=following)
        report = next((each for each in reports if not each.passed), reports[0])
        cpu_s = round(time.process_time() - began_s, 4)
        names, error = sorted({*triggered, *counts}), report.longreprtext[-600:]
        pipe.send(Run(item.nodeid, report.outcome, cpu_s, names, error, dict(counts)))
        if report.failed or time.process_time() >= limit_s:
            break
    try:
        items[0].session._setupstate.teardown_exact(None)  # noqa: SLF001
    finally:
        pipe.send(None)
        os._exit(0)


def _used_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _wait_while_busy(reader: Connection, pid: int) -> bool:
    """Wait for a result. Unlike a test on a loaded machine, a blocked one uses almost no CPU time."""
    while True:
        before_s = _used_s(pid)
        if reader.poll(BLOCKED_S):
            return True
        if _used_s(pid) - before_s < BLOCKED_CPU_S:
            return False


def run(tests: dict[str, float | None], disabled: str | None, limit_s: float = math.inf) -> list[Run]:
    """Run tests, given with their usual CPU time, until one fails. None starts after the limit."""
    runs = []
    reader, writer = FORK.Pipe(duplex=False)
    sys.stdout.flush()
    with reader, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        child = FORK.Process(target=_child, args=(tests, disabled, limit_s, folder, writer))
        child.start()
        writer.close()
        try:
            for test in tests:
                if not _wait_while_busy(reader, child.pid):
                    return [*runs, Run(test, "hung", 0, [], "blocked")]
                if (result := reader.recv()) is None:
                    break
                runs.append(result)
        except EOFError:
            child.join()
            if child.exitcode == -signal.SIGXCPU:
                runs.append(Run(test, "hung", _hang_s(tests[test]), [], "busy"))
            else:
                runs.append(Run(test, "failed", 0, [], f"exit code {child.exitcode}"))
        finally:
            child.kill()
            child.join()
    return runs
