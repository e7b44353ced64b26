"""Threads run one at a time, in virtual time and in the seed's order."""

import asyncio
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import pairwise

import pytest
from tests.support.small_programs import run, run_plain


def shuffled():
    order = []

    def note(n):
        for _ in range(3):
            order.append(n)
            time.sleep(0)

    with ThreadPoolExecutor(4) as pool:
        done, _ = wait([pool.submit(lambda n=n: note(n) or n) for n in range(8)])
    return order, [each.result() for each in done]


def test_seed_decides_the_order_of_threads():
    orders = [run_plain(shuffled, seed) for seed in (1, 2, 3, 1)]
    assert orders[0] == orders[3]
    assert orders[0] != orders[1] != orders[2]


def held():
    (lock := threading.Lock()).acquire()
    return lock


def empty(items):
    with pytest.raises(queue.Empty):
        items.get(timeout=50)


def join():
    (thread := threading.Thread(target=time.sleep, args=(99,), daemon=True)).start()
    thread.join(50)
    return not thread.is_alive()


WAITS = {
    "sleep": lambda: time.sleep(50),
    "lock": lambda: held().acquire(timeout=50),
    "event": lambda: threading.Event().wait(50),
    "semaphore": lambda: threading.Semaphore(0).acquire(timeout=50),
    "queue": lambda: empty(queue.Queue()),
    "simple queue": lambda: empty(queue.SimpleQueue()),
    "join": join,
}


@pytest.mark.parametrize("is_on_thread", [True, False])
@pytest.mark.parametrize("call", WAITS)
def test_timeout_takes_virtual_time(call, is_on_thread):
    def measure():
        start_s = time.monotonic()
        assert not WAITS[call]()
        return time.monotonic() - start_s

    async def main(_):
        return await asyncio.to_thread(measure) if is_on_thread else measure()

    assert run(main) == pytest.approx(50, abs=0.01)


def test_polling_thread_lets_others_run():
    def poll():
        event = threading.Event()
        threading.Timer(0.01, event.set).start()
        while not event.wait(0):
            pass
        return True

    assert run_plain(poll)


def test_failed_assertion_in_a_thread_fails_the_run():
    def check():
        raise AssertionError("sold twice")

    with pytest.raises(AssertionError, match="sold twice"):
        run_plain(lambda: threading.Thread(target=check).start())


def test_timeout_says_where_threads_wait():
    def stuck():
        threading.Event().wait()

    with pytest.raises(TimeoutError, match=r"stuck-1, thread MainThread: stuck \(test_threads.py:\d+\)"):
        run_plain(stuck, timeout_s=2)


def test_pause_stops_all_threads_of_one_process():
    ticks = {"paused": [], "other": []}

    def tick(name):
        while True:
            ticks[name].append(time.monotonic())
            time.sleep(0.1)

    async def main(cluster):
        paused, _ = (
            cluster.start(lambda n=n: threading.Thread(target=tick, args=(n,)).start()) for n in ticks
        )
        await asyncio.sleep(0.55)
        paused.pause(2)
        await asyncio.sleep(3)

    run(main)
    gaps = [max(b - a for a, b in pairwise(each)) for each in ticks.values()]
    assert gaps == pytest.approx([2.05, 0.1], abs=0.02)
