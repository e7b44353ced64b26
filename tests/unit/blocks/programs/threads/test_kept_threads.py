"""A module that starts its thread once is named when that thread is dead."""

import asyncio
import queue
import threading
import time

import pytest
from tests.support.small_programs import run, run_plain

from comity.blocks.programs.threads.kept_threads import KEPT_THREADS

JOBS, STATE = queue.Queue(), {}


@pytest.fixture(autouse=True)
def _new_module(monkeypatch):
    monkeypatch.setattr(KEPT_THREADS, "_dead", {})
    STATE.clear()


def serve():
    while True:
        JOBS.get().set()


def submit():
    if not STATE:
        threading.Thread(target=serve, daemon=True).start()
        STATE["worker"] = True
    JOBS.put(done := threading.Event())
    done.wait()


def start_once():
    if not STATE:
        STATE["worker"] = threading.Thread(target=serve, daemon=True)
        STATE["worker"].start()
    time.sleep(1)


def start_anew():
    STATE.clear()
    start_once()


async def restart(cluster, work):
    process = cluster.start(work)
    await asyncio.sleep(0.5)
    process.restart()
    await process


def test_life_that_does_without_the_thread_of_an_earlier_one_fails_the_run():
    run(lambda cluster: restart(cluster, start_anew))
    STATE.clear()
    with pytest.raises(RuntimeError, match=r"test_kept_threads\.STATE keeps a thread that has ended"):
        run(lambda cluster: restart(cluster, start_once))


def test_later_run_fails_without_the_thread_only_if_it_runs_the_same_function():
    run_plain(start_once)
    run_plain(lambda: None)
    with pytest.raises(RuntimeError, match="keeps a thread"):
        run_plain(start_once)


def test_later_run_that_waits_for_the_dead_thread_says_so():
    run_plain(submit)
    with pytest.raises(TimeoutError, match=r"waited for .*test_kept_threads.JOBS has ended"):
        run_plain(submit, timeout_s=2)
