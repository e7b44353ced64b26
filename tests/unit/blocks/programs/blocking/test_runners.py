"""`asyncio.run` on a simulated thread."""

import asyncio
import signal
import sys
from contextlib import closing

import pytest
from tests.support.small_programs import run, run_plain


def test_run_returns_the_result_and_cancels_the_tasks_that_are_left():
    async def work():
        return asyncio.create_task(asyncio.sleep(999)), await asyncio.sleep(50, "result")

    def plain():
        task, result = asyncio.run(work())
        return task.cancelled(), result

    assert run_plain(plain) == (True, "result")


def test_exit_reaches_the_caller():
    async def work():
        sys.exit(3)

    def plain():
        with pytest.raises(SystemExit, match="3"), asyncio.Runner() as runner:
            runner.run(work())
        return "caught"

    assert run_plain(plain) == "caught"


def test_signal_reaches_the_coroutine():
    async def work():
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, (stop := asyncio.Event()).set)
        await stop.wait()
        return "drained"

    async def main(cluster):
        process = cluster.start(lambda: asyncio.run(work()))
        await asyncio.sleep(1)
        process.terminate()
        return await process

    assert run(main) == "drained"


def test_second_loop_is_refused():
    def plain():
        with closing(asyncio.SelectorEventLoop()) as loop:
            loop.run_forever()

    with pytest.raises(RuntimeError, match="second event loop cannot be simulated"):
        run_plain(plain)
