"""A module that starts its thread once is named when that thread is dead."""

import queue
import threading

import pytest
from tests.support.small_programs import run_plain

from comity.blocks.programs.kept_threads import KEPT_THREADS

JOBS, STATE = queue.Queue(), {}


@pytest.fixture(autouse=True)
def _new_module(monkeypatch):
    monkeypatch.setattr(KEPT_THREADS, "_dead", {})
    STATE.clear()


def serve():
    while True:
        JOBS.get().set()


def submit(*, keeps_thread):
    if not STATE:
        (thread := threading.Thread(target=serve, daemon=True)).start()
        STATE["worker"] = thread if keeps_thread else True
    JOBS.put(done := threading.Event())
    done.wait()


def test_module_that_keeps_its_thread_is_named_in_the_first_run():
    with pytest.warns(RuntimeWarning, match="test_kept_threads.STATE keeps a thread that has ended"):
        run_plain(lambda: submit(keeps_thread=True))


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_later_run_that_waits_for_the_dead_thread_says_so():
    run_plain(lambda: submit(keeps_thread=False))
    with pytest.raises(TimeoutError, match=r"waited for .*test_kept_threads.JOBS has ended"):
        run_plain(lambda: submit(keeps_thread=False), timeout_s=2)
