"""A blocking call in a coroutine stops the tasks of its own process."""

import asyncio
import gc
import threading
import time

import pytest
from tests.support.small_programs import run


async def tick(ticks):
    while True:
        await asyncio.sleep(1)
        ticks.append(time.monotonic())


def test_only_the_callers_tasks_stand_still():
    async def main(cluster):
        own, other = [], []
        task = asyncio.create_task(tick(own))
        cluster.start(tick, other)
        time.sleep(5.5)
        task.cancel()
        return len(own), len(other)

    assert run(main) == (0, 5)


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_fault_reaches_a_blocked_coroutine(fault):
    ran = []

    async def work():
        start_s = time.monotonic()
        try:
            time.sleep(2)
        finally:
            ran.append(round(time.monotonic() - start_s))

    async def main(cluster):
        process = cluster.start(work)
        await asyncio.sleep(1)
        process.kill() if fault == "kill" else process.pause(5)
        await asyncio.sleep(9)

    run(main)
    gc.collect()
    assert ran == ([] if fault == "kill" else [6])


def test_run_ends_while_a_coroutine_blocks():
    async def work():
        while True:
            time.sleep(1)

    async def main(cluster):
        cluster.start(work)
        await asyncio.sleep(3)
        return "ended"

    assert run(main, timeout_s=9) == "ended"


def test_coroutine_that_blocks_for_ever_fails_with_its_stack():
    async def main(_):
        threading.Event().wait()

    with pytest.raises(TimeoutError, match=r"(?s)process main is still in a blocking call.*Event\(\).wait"):
        run(main, timeout_s=3)


def test_call_that_would_hold_up_another_process_is_refused():
    async def work():
        time.sleep(50)

    async def main(cluster):
        cluster.start(work)
        time.sleep(1)

    with pytest.raises(RuntimeError, match="long blocking call in a coroutine"):
        run(main)
