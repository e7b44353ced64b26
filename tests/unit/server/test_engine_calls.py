"""The threads that call an external backend."""

import asyncio
import threading
import time
from queue import SimpleQueue
from types import SimpleNamespace

from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.chores import Chore
from comity.protocols.engine.contract import Unavailable
from comity.server import engine_calls
from comity.server.engine_calls import EngineWorker


def test_driver_learns_the_present_format_before_each_call():
    formats, results, context = [], SimpleQueue(), SimpleNamespace(format=0)
    loop = SimpleNamespace(call_soon_threadsafe=lambda _deliver, _then, result: results.put(result))
    engine = SimpleNamespace(follow_format=formats.append, close=lambda: None)
    driver = SimpleNamespace(loop=loop, host=SimpleNamespace(context=context))
    worker = EngineWorker(driver, "fake://", lambda: engine, max_threads=1)
    try:
        for context.format in (13, 15):
            worker.submit(EngineCall("fake://", lambda _: formats[-1], print, print))
            assert results.get(timeout=30) == context.format
    finally:
        worker.close()


async def run_calls(calls):
    """Submit the calls together. Return their results or errors, and the number of threads."""
    results, engine = asyncio.Queue(), SimpleNamespace(close=lambda: None)
    driver = SimpleNamespace(loop=asyncio.get_running_loop(), deliver=lambda then, result: then(result))
    worker = EngineWorker(driver, "fake://", lambda: engine, max_threads=8)
    try:
        for call in calls:
            worker.submit(EngineCall("fake://", call, results.put_nowait, results.put_nowait))
        return [await asyncio.wait_for(results.get(), 30) for _ in calls], worker.thread_count
    finally:
        worker.close()


def test_chores_run_one_at_a_time_even_if_they_fail(monkeypatch):
    def fail(_):
        time.sleep(0.001)
        raise Unavailable

    monkeypatch.setattr(engine_calls, "SLOW_CHORE_S", 60)
    results, threads = asyncio.run(run_calls([Chore(fail), Chore(lambda _: 1)] * 6))
    assert (results[1::2], threads) == ([1] * 6, 1)


def test_chore_that_hangs_holds_neither_clients_nor_other_chores(monkeypatch):
    monkeypatch.setattr(engine_calls, "SLOW_CHORE_S", 0.01)
    barrier = threading.Barrier(4, timeout=30)
    results, _ = asyncio.run(run_calls([*[Chore(lambda _: barrier.wait())] * 3, lambda _: barrier.wait()]))
    assert set(results) == {0, 1, 2, 3}
