"""An unknown Python is refused, and no hook is installed outside a run."""

import asyncio
import queue
import sqlite3
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

import anyio.lowlevel
import pytest
from tests.support.small_programs import run, run_plain

from comity.blocks.programs.core import hook_checks, hooks


def test_python_without_a_private_name_is_refused(monkeypatch):
    monkeypatch.delattr(asyncio, "_leave_task")
    with pytest.raises(RuntimeError, match=r"does not work on CPython 3\.\d+.*lacks: _leave_task"):
        run_plain(int)


def test_python_whose_kill_would_run_handlers_is_refused(monkeypatch):
    monkeypatch.setattr(hooks._Tripwire, "arm", lambda _: None)
    monkeypatch.setattr(hook_checks, "_failed_trials", hook_checks._failed_trials.__wrapped__)
    with pytest.raises(RuntimeError, match="lacks: ending a thread without its handlers"):
        run_plain(int)


def test_run_with_a_kill_leaves_no_hook():
    owners = [type(threading.Lock()), type(threading.RLock()), threading.Thread, threading.Condition]
    owners += [threading.Semaphore, queue.SimpleQueue, Future, ThreadPoolExecutor, anyio.lowlevel.RunVar]
    owners += [asyncio.Runner, asyncio.BaseEventLoop, sqlite3.Connection, sqlite3.Cursor]

    def state():
        names = [{k: v for k, v in vars(each).items() if k != "__slotnames__"} for each in owners]
        return names, time.sleep.__self__, sys.unraisablehook, sys.gettrace()

    async def main(cluster):
        cluster.start(time.sleep, 99)
        await asyncio.to_thread(time.sleep, 1)

    before = state()
    run(main)
    assert state() == before
