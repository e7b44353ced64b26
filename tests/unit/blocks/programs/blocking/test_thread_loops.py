"""Event loops that a thread creates and runs by hand."""

import asyncio
import signal
import sys
import threading
import time

import pytest
import uvloop

from comity.blocks import SimulatedCluster


def run(work):
    async def main():
        return await cluster.start(work)

    cluster = SimulatedCluster(1)
    return cluster.run_async(main())


def test_tasks_advance_only_while_their_loop_runs():
    ticks = []

    async def tick():
        while True:
            await asyncio.sleep(1)
            ticks.append(1)

    def work():
        asyncio.set_event_loop(loop := asyncio.new_event_loop())
        assert loop is asyncio.get_event_loop()
        task = loop.create_task(tick())
        time.sleep(5)
        assert not ticks
        assert loop.run_until_complete(asyncio.sleep(2.5, "slept")) == "slept"
        time.sleep(5)
        assert (len(ticks), task.done(), loop.is_running()) == (2, False, False)

    run(work)


def test_loop_on_another_thread_takes_coroutines_until_it_is_stopped():
    def work():
        loop = asyncio.new_event_loop()
        (thread := threading.Thread(target=loop.run_forever)).start()
        result = asyncio.run_coroutine_threadsafe(asyncio.sleep(1, "slept"), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
        with pytest.raises(RuntimeError, match="closed"):
            loop.run_forever()
        return result

    assert run(work) == "slept"


def test_gathered_coroutines_run_and_a_signal_stops_the_loop():
    def work():
        asyncio.set_event_loop(loop := asyncio.new_event_loop())
        assert loop.run_until_complete(asyncio.gather(asyncio.sleep(1, 1), asyncio.sleep(2, 2))) == [1, 2]
        loop.add_signal_handler(signal.SIGALRM, lambda: asyncio.get_running_loop().stop())
        signal.alarm(3)
        loop.run_forever()

    run(work)


def test_exit_in_a_task_ends_only_its_process():
    async def leave():
        sys.exit(0)

    def work():
        asyncio.new_event_loop().run_until_complete(leave())
        pytest.fail("it went on")

    assert run(work) is None


def test_thread_that_asks_uvloop_for_a_loop_gets_the_simulated_one():
    def work():
        start = time.monotonic()
        uvloop.new_event_loop().run_until_complete(asyncio.sleep(60))
        return time.monotonic() - start

    assert run(work) >= 60
