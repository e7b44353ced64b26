"""Each process has its own signal handlers and alarms, and can be asked to stop."""

import asyncio
import os
import signal
import sys
import time

import pytest

from comity.blocks import SimulatedCluster


def run(main, seed=1):
    cluster = SimulatedCluster(1, seed=seed)
    return cluster.run_async(main(cluster))


def by_signal(number, call):
    signal.signal(number, lambda *_: call())


def by_loop(number, call):
    asyncio.get_running_loop().add_signal_handler(number, call)


either_way = pytest.mark.parametrize("install", [by_signal, by_loop])


async def serve(install, events):
    stop = asyncio.Event()
    if install:
        install(signal.SIGTERM, stop.set)
    try:
        await stop.wait()
        await asyncio.sleep(0.5)
        return "drained"
    finally:
        events.append("finally")


@either_way
def test_terminate_calls_the_handler_of_that_process_and_kills_one_without(install):
    async def main(cluster):
        events = []
        first, second, bare = (cluster.start(serve, each, events) for each in (install, install, None))
        await asyncio.sleep(1)
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        first.terminate()
        bare.terminate()
        assert [await first, await bare, events] == ["drained", None, ["finally"]]
        assert (second.is_running, bare.is_running) == (True, False)

    run(main)


@either_way
def test_paused_process_handles_a_signal_afterwards(install):
    async def main(cluster):
        process = cluster.start(serve, install, [])
        await asyncio.sleep(1)
        process.pause(5)
        process.terminate()
        start_s = cluster.now_s
        await process
        return cluster.now_s - start_s

    assert run(main) == pytest.approx(5.5, abs=0.01)


@either_way
def test_handler_that_exits_ends_only_its_process_and_runs_finally(install):
    async def main(cluster):
        events = []
        process = cluster.start(serve, lambda number, _: install(number, sys.exit), events)
        await asyncio.sleep(1)
        process.terminate()
        return await process, events

    assert run(main) == (None, ["finally"])


def test_error_of_a_handler_fails_the_run():
    async def main(_):
        by_signal(signal.SIGALRM, lambda: 1 / 0)
        signal.alarm(1)
        await asyncio.sleep(2)

    with pytest.raises(ZeroDivisionError):
        run(main)


def test_ignored_or_blocked_signal_does_not_end_a_process_until_it_is_restored():
    async def service():
        assert signal.signal(signal.SIGTERM, signal.SIG_IGN) is signal.SIG_DFL
        os.kill(os.getpid(), signal.SIGTERM)
        by_loop(signal.SIGTERM, print)
        loop = asyncio.get_running_loop()
        assert [loop.remove_signal_handler(signal.SIGTERM) for _ in range(2)] == [True, False]
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(2)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        await asyncio.sleep(9)

    async def main(cluster):
        start_s = cluster.now_s
        await cluster.start(service)
        return cluster.now_s - start_s

    assert run(main) == pytest.approx(2, abs=0.01)


def test_alarms_and_timers_ring_in_virtual_time():
    async def main(_):
        rings, start_s = [], time.monotonic()
        by_signal(signal.SIGALRM, lambda: rings.append(round(time.monotonic() - start_s, 2)))
        assert [signal.alarm(100), signal.alarm(2)] == [0, 100]
        await asyncio.sleep(3)
        assert signal.setitimer(signal.ITIMER_REAL, 0.5, 1) == (0, 0)
        await asyncio.sleep(2)
        assert signal.getitimer(signal.ITIMER_REAL) == pytest.approx((0.5, 1), abs=0.01)
        signal.alarm(0)
        await asyncio.sleep(200)
        return rings

    assert run(main) == [2, 3.5, 4.5]


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: signal.setitimer(signal.ITIMER_PROF, 100), RuntimeError, "cannot be simulated"),
        (lambda: signal.sigtimedwait([signal.SIGUSR1], 0), RuntimeError, "cannot be simulated"),
        (lambda: signal.alarm(1), RuntimeError, "SIGALRM has ended the process main"),
        (lambda: signal.signal(signal.SIGKILL, print), OSError, "Invalid argument"),
        (lambda: signal.signal(1000, print), ValueError, "out of range"),
        (lambda: signal.signal(signal.SIGTERM, "stop"), TypeError, "callable"),
        (lambda: by_loop(signal.SIGTERM, asyncio.sleep), TypeError, "coroutines"),
    ],
)
def test_call_that_cannot_work_fails_the_run(call, error, message):
    async def main(_):
        call()
        await asyncio.sleep(2)

    with pytest.raises(error, match=message):
        run(main)


@pytest.mark.parametrize("install", [by_loop, None, lambda number, _: signal.signal(number, signal.SIG_IGN)])
def test_fault_terminate_restarts_a_process_however_it_answers(install):
    starts, events = [], []

    async def service():
        starts.append(time.monotonic())
        await serve(install, events)

    async def main(cluster):
        process = cluster.start(service)
        await cluster.inject_faults(20, kinds=["terminate"])
        await asyncio.sleep(0.1)
        assert process.is_running
        assert len(starts) == len(cluster.faults()) > 2
        assert bool(events) == (install is by_loop)

    run(main)
