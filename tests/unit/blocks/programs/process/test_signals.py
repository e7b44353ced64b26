"""Each process has its own signal handlers and alarms, and can be asked to stop."""

import asyncio
import os
import queue
import signal
import sys
import threading
import time

import pytest
import uvicorn
from tests.support import small_programs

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


def test_handler_of_a_plain_function_runs_on_its_main_thread_and_its_sleep_goes_on():
    def service():
        seen, start_s = [], time.monotonic()
        by_signal(signal.SIGTERM, lambda: seen.append((threading.current_thread(), time.monotonic())))
        time.sleep(3)
        ((thread, handled_s),) = seen
        assert thread is threading.current_thread() is threading.main_thread()
        return handled_s - start_s, time.monotonic() - start_s

    async def main(cluster):
        process = cluster.start(service)
        await asyncio.sleep(1)
        process.terminate()
        return await process

    assert run(main) == pytest.approx((1, 3), abs=0.02)


def as_coroutine(work):
    async def call():
        return work()

    return call


@pytest.mark.parametrize("kind", [lambda work: work, as_coroutine])
@pytest.mark.parametrize("block", [lambda: time.sleep(9), lambda: queue.Queue().get(), signal.pause])
def test_alarm_interrupts_a_blocking_call(kind, block):
    def job():
        start_s = time.monotonic()
        by_signal(signal.SIGALRM, lambda: 1 / 0)
        signal.alarm(2)
        with pytest.raises(ZeroDivisionError):
            block()
        time.sleep(10)
        return time.monotonic() - start_s

    async def main(cluster):
        return await cluster.start(kind(job))

    assert run(main) == pytest.approx(12, abs=0.02)


@pytest.mark.parametrize("kind", [lambda work: work, as_coroutine])
@pytest.mark.parametrize("is_its_own", [False, True])
def test_default_action_ends_a_process_in_the_middle_of_a_call(kind, is_its_own):
    events = []

    def service():
        try:
            signal.raise_signal(signal.SIGTERM) if is_its_own else time.sleep(9)
            events.append("went on")
        finally:
            events.append("finally")

    async def main(cluster):
        process = cluster.start(kind(service))
        await asyncio.sleep(1)
        process.terminate()
        await asyncio.sleep(0.1)
        assert not process.is_running

    run(main)
    assert events == []


def test_other_threads_neither_set_handlers_nor_block_signals():
    def helper():
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        with pytest.raises(ValueError, match="main thread"):
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        os.kill(os.getpid(), signal.SIGUSR1)

    def service():
        seen = []
        by_signal(signal.SIGUSR1, lambda: seen.append(threading.current_thread()))
        threading.Timer(1, helper).start()
        signal.pause()
        return seen == [threading.current_thread()]

    async def main(cluster):
        return await cluster.start(service)

    assert run(main)


def test_terminated_uvicorn_answers_its_request_and_shuts_down():
    events = []

    async def app(scope, receive, send):
        if scope["type"] == "http":
            await asyncio.sleep(2)
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": b"done"})
            return
        for _ in range(2):
            events.append(kind := (await receive())["type"])
            await send({"type": f"{kind}.complete"})

    async def serve_http():
        await uvicorn.Server(uvicorn.Config(app, host="0.0.0.0", port=80, log_config=None)).serve()

    async def main(cluster):
        server = cluster.start(serve_http, name="shop")
        await asyncio.sleep(1)
        reader, writer = await asyncio.open_connection("shop", 80)
        writer.write(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
        await asyncio.sleep(0.5)
        server.terminate()
        await asyncio.sleep(0.5)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("shop", 80)
        assert b"done" in await reader.read()
        await server

    run(main)
    assert events == ["lifespan.startup", "lifespan.shutdown"]


@pytest.mark.parametrize("has_returned", [False, True])
def test_handler_that_exits_ends_a_plain_function(has_returned):
    def service():
        by_signal(signal.SIGTERM, sys.exit)
        threading.Thread(target=time.sleep, args=[100], daemon=not has_returned).start()
        time.sleep(0 if has_returned else 100)

    async def main(cluster):
        process = cluster.start(service)
        await asyncio.sleep(1)
        process.terminate()
        await asyncio.sleep(0.1)
        assert not process.is_running

    run(main)


@pytest.mark.parametrize("is_on_thread", [True, False])
def test_os_exit_ends_only_its_process_and_fails_the_run_unless_the_status_is_zero(is_on_thread):
    ran = []

    def leave(status):
        try:
            os._exit(status)
        finally:
            ran.append("finally")

    async def leave_in_task(status):
        leave(status)

    async def main(cluster, status):
        await cluster.start(leave if is_on_thread else leave_in_task, status)
        return ran

    with pytest.raises(RuntimeError, match=r"has called os._exit\(3\)"):
        small_programs.run(lambda cluster: main(cluster, 3))
    assert small_programs.run(lambda cluster: main(cluster, 0)) == []


@pytest.mark.parametrize("kind", [lambda work: work, as_coroutine])
@pytest.mark.parametrize(
    ("crash", "name"),
    [(lambda: signal.alarm(1), "SIGALRM"), (lambda: os.kill(os.getpid(), signal.SIGSEGV), "SIGSEGV")],
)
def test_process_that_dies_of_its_own_signal_fails_the_run(kind, crash, name):
    async def main(cluster):
        cluster.start(kind(lambda: (crash(), time.sleep(9))), name="worker")
        await asyncio.sleep(2)

    with pytest.raises(RuntimeError, match=f"{name} has ended the process worker"):
        run(main)
