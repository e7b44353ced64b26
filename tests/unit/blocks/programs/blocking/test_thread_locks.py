"""Locks and queues that are older than the run, and that processes share."""

import asyncio
import logging
import queue
import threading
import time

import pytest
from tests.support.small_programs import run, run_plain

KINDS = [threading.Lock, threading.RLock, threading.Condition, threading.BoundedSemaphore]


def hold(lock, seconds):
    with lock:
        time.sleep(seconds)


@pytest.mark.parametrize("kind", KINDS)
def test_lock_excludes_threads_of_one_process(kind):
    lock = kind()

    async def main(_):
        start_s = time.monotonic()
        await asyncio.gather(*(asyncio.to_thread(hold, lock, 1) for _ in range(3)))
        return time.monotonic() - start_s

    assert run(main) == pytest.approx(3, abs=0.05)


@pytest.mark.parametrize("kind", KINDS)
def test_kill_frees_a_lock_that_processes_may_share_unless_a_module_keeps_it(kind, monkeypatch):
    lock = kind()

    async def main(cluster):
        first = cluster.start(hold, lock, 9999, name="first")
        await asyncio.sleep(1)
        second = cluster.start(hold, lock, 1, name="second")
        await asyncio.sleep(5)
        assert second.is_running
        first.kill()
        await second

    run(main)
    monkeypatch.setitem(globals(), "KEPT", lock)
    with pytest.raises(RuntimeError, match=r"second shares a .*locks\.KEPT with process first.*Create it"):
        run(main)


@pytest.mark.parametrize("kind", KINDS)
def test_kill_leaves_a_lock_that_the_thread_has_given_up(kind):
    lock = kind()

    async def main(cluster):
        victim = cluster.start(lambda: hold(lock, 0) or time.sleep(99))
        await asyncio.sleep(1)
        cluster.start(hold, lock, 99)
        await asyncio.sleep(1)
        victim.kill()
        await asyncio.sleep(1)
        return lock.acquire(blocking=False)

    assert not run(main)


def test_locks_of_the_standard_library_are_shared():
    class Slow(logging.Handler):
        def emit(self, _):
            time.sleep(1)

    handler, record = Slow(), logging.makeLogRecord({})

    async def main(cluster):
        start_s = time.monotonic()
        await asyncio.gather(*(cluster.start(handler.handle, record) for _ in range(2)))
        return time.monotonic() - start_s

    assert run(main) == pytest.approx(2, abs=0.05)


def test_killed_consumer_swallows_no_item():
    items = queue.Queue()

    async def main(cluster):
        victim = cluster.start(items.get)
        await asyncio.sleep(1)
        survivor = cluster.start(items.get)
        await asyncio.sleep(1)
        victim.kill()
        items.put("job")
        return await survivor

    assert run(main, timeout_s=9) == "job"


def test_notified_thread_waits_for_the_notifier_to_release():
    condition = threading.Condition()

    def notify():
        with condition:
            condition.notify()
            time.sleep(5)

    def wait():
        start_s = time.monotonic()
        with condition, condition:
            threading.Thread(target=notify).start()
            assert condition.wait(1)
        return time.monotonic() - start_s

    assert run_plain(wait) == pytest.approx(5, abs=0.05)


def test_coroutine_waits_in_real_time_for_a_thread_from_before_the_run():
    async def main(cluster):
        start_s = cluster.now_s
        with lock:
            return cluster.now_s - start_s

    (lock := threading.Lock()).acquire()
    (holder := threading.Timer(0.7, lock.release)).start()
    assert run(main) == 0
    holder.join()


def test_kill_frees_the_lock_that_a_coroutine_holds():
    lock = threading.Lock()

    async def hold():
        with lock:
            time.sleep(0.5)
            await asyncio.sleep(5)
        return "done"

    async def main(cluster):
        process = cluster.start(hold)
        for delay_s in (0.2, 1):  # In the blocking call, and then at the await.
            await asyncio.sleep(delay_s)
            process.restart()
        return await process

    assert run(main) == "done"


def test_condition_from_before_the_run_is_acquired_in_virtual_time():
    condition = threading.Condition()

    def hold():
        condition.acquire()
        time.sleep(10)
        condition.release()

    async def main(_):
        await asyncio.gather(asyncio.to_thread(hold), asyncio.to_thread(hold))
        return time.monotonic()

    assert run(main) == pytest.approx(20, abs=1)
    assert "acquire" not in vars(threading.Condition)
