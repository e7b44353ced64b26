"""An exception that nobody sees fails the run."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from tests.support.small_programs import run, run_plain


def crash(*_):
    raise KeyError("lost")


async def crash_soon(*_):
    await asyncio.sleep(0.1)
    crash()


async def crash_in_a_handler():
    await asyncio.start_server(crash_soon, port=80)
    return await asyncio.open_connection("localhost", 80)


def cancel_too_late():
    task = asyncio.create_task(crash_soon())
    asyncio.get_running_loop().call_later(1, task.cancel)


@pytest.mark.parametrize(
    "begin",
    [
        lambda: threading.Thread(target=crash).start(),
        lambda: asyncio.create_task(crash_soon()),
        lambda: bool(asyncio.create_task(crash_soon())),
        lambda: asyncio.create_task(crash_in_a_handler()),
        cancel_too_late,
        lambda: asyncio.get_running_loop().call_soon(crash),
        lambda: ThreadPoolExecutor().submit(crash),
        lambda: asyncio.get_running_loop().run_in_executor(None, crash),
    ],
)
@pytest.mark.parametrize("end", ["return", "kill", "none"])
def test_error_that_nobody_sees_fails_the_run(begin, end):
    async def service():
        kept = begin()
        await asyncio.sleep(1.5 if end == "return" else 9)
        del kept

    async def main(cluster):
        process = cluster.start(service)
        await asyncio.sleep(2)
        if end == "kill":
            process.kill()

    with pytest.raises(KeyError, match="lost"):
        run(main)


def test_error_that_is_read_late_or_handled_passes():
    async def main(_):
        task = asyncio.create_task(crash_soon())
        await asyncio.sleep(1)
        task.cancel()
        with suppress(KeyError):
            await task
        with suppress(KeyError):
            await asyncio.to_thread(crash)
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(lambda: crash(time.sleep(1))), 0.1)
        asyncio.get_running_loop().create_future().set_exception(KeyError())
        await asyncio.sleep(2)

    run(main)


def test_loop_over_results_that_ends_at_the_first_error_has_seen_the_others():
    def work():
        with suppress(KeyError), ThreadPoolExecutor() as pool:
            for future in [pool.submit(crash) for _ in range(3)]:
                future.result()

    run_plain(work)


def test_error_whose_reader_an_injected_fault_kills_passes():
    lives = []

    async def service():
        lives.append(1)
        if len(lives) == 1:
            task, future = asyncio.create_task(crash_soon()), ThreadPoolExecutor().submit(crash)
            await asyncio.sleep(99)
            await asyncio.gather(task, asyncio.wrap_future(future), return_exceptions=True)

    async def main(cluster):
        cluster.start(service)
        await cluster.inject_faults(3, kinds=["kill"])

    run(main)
    assert len(lives) == 2


def test_error_that_the_cleanup_provokes_passes():
    async def crash_at_last():
        try:
            await asyncio.sleep(9)
        finally:
            crash()

    async def main(_):
        task = asyncio.create_task(crash_at_last())
        await asyncio.sleep(1, task)

    run(main)
