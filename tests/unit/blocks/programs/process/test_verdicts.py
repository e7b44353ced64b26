"""A failed assertion fails the run, and each process has its own tasks and handlers."""

import asyncio
import gc
import threading
import time
from asyncio import all_tasks
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import anyio
import pytest
from tests.support import small_programs

from comity.blocks import SimulatedCluster


def run(main):
    cluster = SimulatedCluster(1, seed=1)
    return cluster.run_async(main(cluster))


def violate():
    raise AssertionError("two holders")


async def check():
    await asyncio.sleep(1)
    violate()


def plain_task(loop, work, **options):
    return asyncio.Task(work, loop=loop, **options)


@pytest.mark.parametrize("factory", [None, plain_task])
@pytest.mark.parametrize("is_gathered", [False, True])
def test_assertion_in_a_task_that_is_cancelled_later_fails_the_run(factory, is_gathered):
    async def main(_):
        asyncio.get_running_loop().set_task_factory(factory)
        checker = asyncio.create_task(check())
        await asyncio.sleep(2)
        checker.cancel()
        if is_gathered:
            await asyncio.gather(checker, return_exceptions=True)

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


def test_assertion_during_a_cancellation_fails_the_run():
    async def check_at_last():
        try:
            await asyncio.sleep(9)
        finally:
            violate()

    async def main(_):
        checker = asyncio.create_task(check_at_last())
        await asyncio.sleep(1)
        checker.cancel()
        await asyncio.gather(checker, return_exceptions=True)

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


def test_assertion_that_the_test_expects_passes():
    async def main(_):
        checker, future = asyncio.create_task(check()), Future()
        with pytest.raises(AssertionError):
            await checker
        checker.cancel()
        future.set_exception(AssertionError())
        with pytest.raises(AssertionError):
            await asyncio.wrap_future(future)
        return "passed"

    assert run(main) == "passed"


@pytest.mark.parametrize("create", [Future, lambda: asyncio.get_running_loop().create_future()])
def test_assertion_in_a_future_that_nobody_reads_fails_the_run(create):
    kept = []

    async def main(_):
        kept.append(create())
        kept[0].set_exception(AssertionError("two holders"))

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


@pytest.mark.parametrize("is_own", [False, True])
def test_exception_handler_hides_no_assertion(is_own):
    async def ignore_errors():
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        await asyncio.sleep(9)

    async def main(cluster):
        kept = asyncio.create_task(ignore_errors()) if is_own else cluster.start(ignore_errors)
        asyncio.get_running_loop().call_later(1, violate)
        await kept

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


def test_exception_handler_gets_the_errors_of_its_own_process_only():
    seen, tasks = [], []

    async def fail(name):
        raise KeyError(name)

    async def service(name):
        loop = asyncio.get_running_loop()
        assert loop.get_exception_handler() is None
        loop.set_exception_handler(lambda _, context: seen.append((name, *context["exception"].args)))
        loop.call_later(1, {}.pop, name)
        tasks.append(asyncio.create_task(fail(name)))
        await asyncio.sleep(9)

    async def main(cluster):
        for name in "ab":
            cluster.start(service, name)
        await asyncio.sleep(2)
        tasks.clear()  # Another process destroys them.
        gc.collect()
        await asyncio.sleep(1)

    run(main)
    assert sorted(seen) == [("a", "a")] * 2 + [("b", "b")] * 2


def test_process_that_cancels_all_tasks_cancels_only_its_own():
    async def service():
        own = asyncio.create_task(asyncio.sleep(9))
        assert all_tasks() == asyncio.all_tasks() == {own, asyncio.current_task()}
        for task in all_tasks():
            task.cancel()
        await own

    async def main(cluster):
        other = cluster.start(asyncio.sleep, 2, "slept")
        await cluster.start(service)
        return await other

    assert run(main) == "slept"


def test_task_factory_serves_its_own_process_and_run_only():
    async def service():
        asyncio.get_running_loop().set_task_factory(plain_task)
        task = asyncio.create_task(asyncio.sleep(1))
        assert type(task) is asyncio.Task
        await task

    async def main():
        await cluster.start(service)
        assert asyncio.get_running_loop().get_task_factory() is None
        await service()

    cluster = SimulatedCluster(1)
    for _ in range(2):
        cluster.run_async(main())


def check_on_a_thread():
    time.sleep(1)
    violate()


async def give_up_on_a_thread():
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.to_thread(check_on_a_thread), 0.5)


@pytest.mark.parametrize(
    "begin",
    [
        lambda: threading.Thread(target=check_on_a_thread).start(),
        lambda: ThreadPoolExecutor().submit(check_on_a_thread),
        lambda: ThreadPoolExecutor().map(lambda _: check_on_a_thread(), [1]),
        lambda: asyncio.get_running_loop().run_in_executor(None, check_on_a_thread),
        lambda: asyncio.create_task(give_up_on_a_thread()),
    ],
)
@pytest.mark.parametrize("is_killed", [False, True])
def test_assertion_on_a_thread_that_nobody_reads_fails_the_run(begin, is_killed):
    async def service():
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        kept = begin()
        await asyncio.sleep(3, kept)

    async def main(cluster):
        process = cluster.start(service)
        await asyncio.sleep(2)
        if is_killed:
            process.kill()

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


def test_assertion_on_a_thread_that_the_test_expects_passes():
    async def main(_):
        with pytest.raises(AssertionError):
            await asyncio.to_thread(check_on_a_thread)
        with pytest.raises(AssertionError):
            ThreadPoolExecutor().submit(check_on_a_thread).result()
        return "passed"

    assert run(main) == "passed"


@pytest.mark.parametrize("returns_exceptions", [False, True])
def test_assertion_that_gather_drops_fails_the_run(returns_exceptions):
    async def fail():
        raise KeyError

    async def main(_):
        with suppress(KeyError, TimeoutError):
            all_three = asyncio.gather(
                fail(), check(), asyncio.sleep(9), return_exceptions=returns_exceptions
            )
            await asyncio.wait_for(all_three, 2)
        await asyncio.sleep(2)

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


def test_assertion_behind_a_shield_whose_waiter_has_left_fails_the_run():
    async def main(_):
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(check()), 0.5)
        await asyncio.sleep(2)

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


def test_task_that_bypasses_the_loop_belongs_to_its_process():
    async def service():
        checker = asyncio.Task(check())
        await asyncio.sleep(2)
        checker.cancel()

    async def main(cluster):
        process = cluster.start(service)
        await asyncio.sleep(0.5)
        if all_tasks() == {asyncio.current_task()}:
            await process

    with pytest.raises(AssertionError, match="two holders"):
        run(main)


def fail_late(*_):
    time.sleep(2)
    raise AssertionError("late")


def test_assertion_fails_the_run_on_a_thread_of_anyio_whose_task_was_cancelled():
    async def main(_):
        with suppress(TimeoutError):
            await asyncio.wait_for(anyio.to_thread.run_sync(fail_late), 1)
        await asyncio.sleep(5)

    with pytest.raises(AssertionError, match="late"):
        small_programs.run(main)


@pytest.mark.filterwarnings("error")
def test_assertion_on_a_thread_of_anyio_can_be_caught():
    async def main(_):
        with pytest.raises(AssertionError, match="late"):
            await anyio.to_thread.run_sync(fail_late)

    small_programs.run(main)


def test_assertion_fails_the_run_in_a_callback_of_an_executors_future():
    def work():
        with ThreadPoolExecutor() as pool:
            pool.submit(time.sleep, 1).add_done_callback(fail_late)

    with pytest.raises(AssertionError, match="late"):
        small_programs.run_plain(work)
