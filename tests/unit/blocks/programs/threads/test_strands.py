"""A thread ends without its handlers, when it is killed and when it really blocks."""

import asyncio
import gc
import os
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from tests.support.small_programs import run, run_plain

from comity.blocks.programs.threads import strands


@contextmanager
def noting(ran):
    try:
        yield
    finally:
        ran.append("generator")


class Noting:
    def __init__(self, ran):
        self.ran = ran

    def __enter__(self):
        pass

    def __exit__(self, *_):
        self.ran.append("__exit__")


def stubborn(ran, block):
    with noting(ran), Noting(ran):
        try:
            block()
            ran.append("next line")
        except BaseException:  # noqa: BLE001
            ran.append("except")
        finally:
            ran.append("finally")


@pytest.mark.parametrize("ending", ["kill", "restart", "end of the run", "own kill"])
def test_kill_runs_no_handler_and_leaves_no_thread(ending):
    ran, before, victims = [], threading.active_count(), []

    def block():
        if ending == "own kill":
            victims[0].kill()
        time.sleep(100)

    def parent():
        threading.Thread(target=stubborn, args=(ran, block)).start()
        stubborn(ran, block)

    async def main(cluster):
        victims.append(cluster.start(parent))
        await asyncio.sleep(1)
        if ending in ("kill", "restart"):
            getattr(victims[0], ending)()
        await asyncio.sleep(1)
        return threading.active_count() - before

    assert run(main) == (0 if "kill" in ending else 2)
    gc.collect()
    assert (ran, threading.active_count()) == ([], before)


def test_kill_runs_no_handler_on_the_line_of_the_call(tmp_path):
    def write():
        with open(tmp_path / "file", "w") as file: file.write("unflushed"); time.sleep(9)  # noqa: E701, E702  # fmt: skip

    async def main(cluster):
        victim = cluster.start(write)
        await asyncio.sleep(1)
        victim.kill()
        await asyncio.sleep(1)
        return (tmp_path / "file").read_text()

    assert run(main) == ""


@pytest.fixture
def pipe(monkeypatch):
    monkeypatch.setattr(strands, "STUCK_S", 0.3)
    ends = os.pipe()
    yield ends
    for each in ends:
        os.close(each)


def test_real_wait_fails_the_run_and_its_thread_does_not_run_on(pipe):
    ran, threads, lock = [], [], threading.RLock()

    def read_pipe():
        threads.append(threading.current_thread())
        with lock:
            os.read(pipe[0], 1)
            ran.append("after the call")

    with pytest.raises(RuntimeError, match=r"(?s)really blocks.*in stubborn.*in read_pipe.*os\.read"):
        run_plain(lambda: stubborn(ran, read_pipe))
    assert lock.acquire(blocking=False)
    os.write(pipe[1], b"x")
    threads[0].join()
    gc.collect()
    assert ran == []


def test_real_wait_under_a_debugger_goes_on(pipe, monkeypatch):
    debugger, is_debugged = {"__name__": "bdb", "os": os}, strands.Strand._is_debugged
    exec("def prompt(pipe): return os.read(pipe, 1)", debugger)

    def answer_after_the_check(strand):
        result = is_debugged(strand)
        os.write(pipe[1], b"c")
        return result

    monkeypatch.setattr(strands.Strand, "_is_debugged", answer_after_the_check)
    assert run_plain(lambda: debugger["prompt"](pipe[0])) == b"c"


def test_endless_loop_fails_the_run(pipe, monkeypatch):
    monkeypatch.setattr(strands, "SPINNING_S", 0.05)
    threads = []

    def spin():
        threads.append(threading.current_thread())
        while True:
            with suppress(BaseException):
                sum(range(1000))

    with pytest.raises(RuntimeError, match=r"(?s)never blocks.*in spin"):
        run_plain(spin)
    threads[0].join()


def test_programs_excepthook_sees_the_error_of_a_thread(monkeypatch):
    seen = []
    monkeypatch.setattr(threading, "excepthook", lambda it: seen.append((it.exc_type, it.thread.name)))
    run_plain(lambda: threading.Thread(target=int, args=("x",), name="parser").start())
    assert seen == [(ValueError, "parser")]
