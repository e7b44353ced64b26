"""What `cluster.start` does with a function that is not `async def`."""

import asyncio
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import ContextVar

import pytest
from tests.support.small_programs import run, run_plain

NAME = ContextVar("name")


async def query(connection):
    with closing(connection):
        return connection.execute("select 1").fetchone()[0]


def with_context():
    async def read():
        return NAME.get()

    NAME.set(1)
    return read()


STARTERS = {
    "coroutine": lambda: asyncio.sleep(1, 1),
    "gather": lambda: asyncio.gather(asyncio.sleep(1, 1)),
    "task": lambda: asyncio.create_task(asyncio.sleep(1, 1)),
    "argument that is tied to its thread": lambda: query(sqlite3.connect(":memory:")),
    "context": with_context,
}


@pytest.mark.parametrize("kind", STARTERS)
def test_returned_awaitable_is_awaited(kind):
    assert run_plain(STARTERS[kind]) == ([1] if kind == "gather" else 1)


def test_synchronous_function_sees_no_running_loop():
    def look():
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()

    def look_later():
        time.sleep(0)
        look()
        return "result"

    assert [run_plain(look), run_plain(look_later)] == [None, "result"]


def test_process_waits_for_its_jobs_and_threads_but_not_for_daemons():
    done = []

    def note(seconds):
        time.sleep(seconds)
        done.append(seconds)

    def work():
        ThreadPoolExecutor().submit(note, 2)
        threading.Thread(target=note, args=(1,)).start()
        threading.Thread(target=note, args=(3,), daemon=True).start()

    async def main(cluster):
        await cluster.start(work)
        assert done == [1, 2]
        await asyncio.sleep(5)

    run(main)
    assert done == [1, 2]


def test_error_fails_the_run_and_a_clean_exit_does_not():
    assert run_plain(sys.exit) is None
    with pytest.raises(ZeroDivisionError):
        run_plain(lambda: 1 / 0)


@pytest.mark.parametrize("callee", ["outer", "inner"])
def test_function_that_returns_a_coroutine_can_pass_it_objects_that_are_tied_to_a_thread(callee):
    async def ask(database):
        with closing(database):
            return database.execute("SELECT 7").fetchone()

    def outer():
        database = sqlite3.connect(":memory:")
        return ask(database=database)

    def inner():
        async def work():
            return await ask(database)

        database = sqlite3.connect(":memory:")
        return work()

    assert run_plain({"outer": outer, "inner": inner}[callee]) == (7,)


def test_generator_function_is_refused_because_none_of_it_would_run():
    def plain():
        yield

    async def asynchronous():
        yield

    for work in (plain, asynchronous):
        with pytest.raises(TypeError, match="is a generator"):
            run_plain(work)
