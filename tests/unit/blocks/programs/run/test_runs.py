"""A program's clocks, random numbers, errors and end."""

import asyncio
import datetime
import gc
import os
import random
import secrets
import socket
import ssl
import subprocess
import sys
import threading
import time
import uuid
from contextlib import suppress
from time import monotonic as bound_monotonic
from time import time as bound_time

import pytest

from comity.blocks import Lock, SimulatedCluster
from comity.system.elapsed import elapsed_s


def run(main, seed=1, **options):
    cluster = SimulatedCluster(1, seed=seed)
    return cluster.run_async(main(cluster), **options)


def clocks():
    in_ns = (time.time_ns(), time.monotonic_ns(), time.perf_counter_ns())
    return [
        *(bound_time(), bound_monotonic(), time.perf_counter(), elapsed_s(), *(each / 1e9 for each in in_ns)),
        time.clock_gettime(time.CLOCK_REALTIME),
        datetime.datetime.now(datetime.UTC).timestamp(),
    ]


def test_every_clock_follows_a_sleep_and_is_real_after_an_error():
    async def main(cluster):
        before = clocks()
        await asyncio.sleep(3)
        assert [round(b - a, 2) for a, b in zip(before, clocks(), strict=True)] == [3] * len(before)
        assert abs(int(cluster.execute(1, "TIME")[0]) + 0.5 - time.time()) < 0.7
        assert datetime.date.today().year == time.gmtime().tm_year == 2023
        raise KeyError

    before, state = clocks(), random.getstate()
    with pytest.raises(KeyError):
        run(main)
    assert all(0 < b - a < 600 for a, b in zip(before, clocks(), strict=True))
    assert random.getstate() == state
    assert gc.isenabled()


def test_random_numbers_follow_the_seed_whether_or_not_an_import_uses_some(tmp_path, monkeypatch):
    (tmp_path / "greedy_module.py").write_text(
        "import os, random\nfrom time import time\nrandom.random(), os.urandom(1), random.Random()"
    )
    monkeypatch.syspath_prepend(tmp_path)

    async def main(_):
        import greedy_module  # noqa: F401

        return random.random(), random.Random().random(), os.urandom(8), secrets.token_hex(), uuid.uuid4()

    first = run(main)
    assert run(main) == first
    assert not set(run(main, seed=2)) & set(first)
    assert abs(sys.modules.pop("greedy_module").time() - time.time()) < 600


def test_another_thread_keeps_the_real_clock_and_sockets():
    asked, answered, seen = threading.Lock(), threading.Lock(), []

    def look():
        with asked:
            try:
                socket.socket().close()
                time.sleep(0)
                seen.append(bound_time())
            finally:
                answered.release()

    async def main(_):
        asked.release()
        answered.acquire()

    asked.acquire(), answered.acquire()
    (thread := threading.Thread(target=look)).start()
    run(main)
    thread.join()
    assert abs(seen[0] - time.time()) < 600


def test_sets_of_tasks_have_the_same_order_in_each_run():
    async def main(_):
        order = []

        async def note(n):
            order.append(n)
            try:
                await asyncio.sleep(1)
            finally:
                order.append((n, asyncio.current_task().get_name()))

        for each in asyncio.as_completed([note(n) for n in range(20)]):
            await each
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5), asyncio.TaskGroup() as group:
                for n in range(20):
                    group.create_task(note(n))
        return order

    first = run(main)
    assert first[:20] == list(range(20))
    assert run(main) == first


def test_polling_lets_time_pass():
    async def main(cluster):
        end_s, polls = time.monotonic() + 0.1, 0
        while True:
            await asyncio.sleep(0)
            polls += 1
            if time.monotonic() > end_s:
                return polls

    assert run(main) < 2000


ESCAPES = {
    "subprocess.Popen": lambda: subprocess.run([sys.executable, "-c", ""], check=True),
    "subprocess_exec": lambda: asyncio.create_subprocess_exec(sys.executable, "-c", ""),
    "UDP": lambda: socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", ("main", 53)),
    "TLS": lambda: asyncio.open_connection("node1", 2, ssl=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)),
}


@pytest.mark.parametrize("call", ESCAPES)
def test_escape_fails_the_run_even_if_it_is_caught(call):
    async def main(_):
        with suppress(Exception):
            await ESCAPES[call]()

    with pytest.raises(RuntimeError, match=f"{call}.* cannot be simulated"):
        run(main)


def test_program_that_cannot_continue_says_where_it_waits():
    async def wait_for_ever():
        await asyncio.Event().wait()

    async def main(cluster):
        await cluster.start(wait_for_ever, name="sleeper")

    with pytest.raises(TimeoutError, match=r"sleeper, task sleeper: wait_for_ever \(test_runs.py:\d+\)"):
        run(main, timeout_s=1)


def test_failed_assertion_in_a_forgotten_task_fails_the_run():
    async def check():
        raise AssertionError("nobody awaits this")

    async def main(_):
        asyncio.create_task(check())  # noqa: RUF006
        await asyncio.sleep(0.1)

    with pytest.raises(AssertionError, match="nobody awaits"):
        run(main)


def test_remaining_tasks_are_cancelled_and_the_cluster_runs_again():
    cluster, cleaned = SimulatedCluster(1), []

    async def linger():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            cleaned.append(True)

    async def main():
        process = cluster.start(linger)
        await asyncio.sleep(0.1)
        process.pause(100)
        return process.name, cluster.execute(1, "INCR", "runs")

    assert [cluster.run_async(main()) for _ in range(2)] == [("linger-1", 1), ("linger-1", 2)]
    assert cleaned == [True, True]


def test_garbage_of_an_earlier_test_is_not_finalized_during_a_run():
    finalized = []

    class Litter:
        def __del__(self):
            finalized.append(time.time())

    async def main(_):
        gc.collect()

    cluster, litter = SimulatedCluster(1), Litter()
    litter.cycle = litter
    del litter
    cluster.run_async(main(cluster))
    gc.collect()
    assert abs(finalized[0] - time.time()) < 600


def test_dropped_cycle_is_finalized_during_a_quiet_run_at_a_time_that_the_seed_decides():
    async def main(_):
        times_s, start_s = [], time.monotonic()

        class Litter:
            def __del__(self):
                times_s.append(time.monotonic() - start_s)

        litter = Litter()
        litter.cycle = litter
        del litter
        await asyncio.sleep(31)
        return times_s.pop()

    assert run(main, 1) == run(main, 1) != run(main, 2)


def test_misuse_gets_a_clear_error():
    async def main(cluster):
        with pytest.raises(RuntimeError, match=r"asyncio\.sleep"):
            cluster.run(1)
        with pytest.raises(RuntimeError, match="AsyncLock"):
            Lock(cluster.client(1), "name").acquire()
        with pytest.raises(RuntimeError, match="running event loop"):
            cluster.run_async(main(cluster))
        with pytest.raises(ValueError, match="taken"):
            cluster.start(main, cluster, name="node1")
        with pytest.raises(ValueError, match="lost-reply"):
            await cluster.inject_faults(1, kinds=["lost-replies"])

    run(main)
    with pytest.raises(TypeError, match="takes a coroutine"):
        SimulatedCluster(1).run_async(main)
    with pytest.raises(RuntimeError, match="run_async"):
        SimulatedCluster(1).start(main)


async def fail_an_assertion():
    raise AssertionError("the invariant")


async def fail_in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(fail_an_assertion())


@pytest.mark.parametrize(
    ("check", "wait_s", "is_kept"),
    [(fail_an_assertion, 1, True), (fail_an_assertion, 0, False), (fail_in_a_group, 1, False)],
)
def test_assertion_in_a_background_task_fails_the_run(check, wait_s, is_kept):
    kept = []

    async def work():
        task = asyncio.create_task(check())
        if is_kept:
            kept.append(task)
        await asyncio.sleep(wait_s)

    async def main(cluster):
        await cluster.start(work)

    with pytest.raises((AssertionError, ExceptionGroup)) as caught:
        run(main)
    assert "the invariant" in repr(caught.value)


@pytest.mark.parametrize("is_meant", [True, False])
def test_cancellation_that_leaks_out_of_a_process_fails_the_run(is_meant):
    async def work():
        child = asyncio.create_task(asyncio.sleep(1))
        (asyncio.current_task() if is_meant else child).cancel()
        await child

    async def main(cluster):
        return await cluster.start(work)

    if is_meant:
        assert run(main) is None
    else:
        with pytest.raises(asyncio.CancelledError, match="raised in process work-1"):
            run(main)
