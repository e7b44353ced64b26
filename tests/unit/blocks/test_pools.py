"""The connection pools: generated operations against a model, and what only threads and forks can show."""

import asyncio
import copy
import math
import os
import pickle
import random
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from tests.support.waiting import until

from comity.blocks import AsyncConnectionPool, ConnectionPool, PoolClosedError, PoolTimeoutError


class Connection(list):
    """Unhashable, false, and equal to every other one."""

    closes = 0
    healthy = True

    def close(self):
        self.closes += 1


async def settle():
    """Run the other tasks until they all wait."""
    for _ in range(20):
        await asyncio.sleep(0)


class Model:
    """A pool whose functions take no time. Connections are numbered in the order of their creation."""

    def __init__(self, size, max_age_s):
        self.size, self.max_age_s, self.now_s = size, max_age_s, 0
        self.born, self.sick, self.closed = [], set(), set()
        self.idle, self.queue, self.held, self.refused = [], [], {}, set()
        self.is_shut = False

    def is_old(self, number):
        return self.now_s - self.born[number] >= self.max_age_s

    def give_back(self, caller, discard):
        number = self.held.pop(caller)
        if discard or self.is_old(number):
            self.closed.add(number)
        else:
            self.idle.append(number)

    def serve(self):
        if self.is_shut:
            self.closed.update(self.idle)
            self.refused.update(self.queue)
            self.idle, self.queue = [], []
        while self.queue and len(self.held) < self.size:
            number = self.idle.pop(0) if self.idle else None
            if number is not None and (number in self.sick or self.is_old(number)):
                self.closed.add(number)
                number = None
            if number is None:
                number = len(self.born)
                self.born.append(self.now_s)
            self.held[self.queue.pop(0)] = number


async def compare_with_model(seed):
    draw = random.Random(seed)
    model, made, tasks = Model(draw.randint(1, 3), draw.choice([3, math.inf])), [], []

    def create():
        made.append(Connection())
        return made[-1]

    pool = AsyncConnectionPool(
        create, model.size, timeout_s=math.inf, check=lambda each: each.healthy,
        max_age_s=model.max_age_s, clock=lambda: model.now_s,
    )  # fmt: skip
    for _ in range(50):
        (step,) = draw.choices(
            ["get", "return", "cancel", "tick", "break", "stray", "close"], [9, 8, 2, 3, 2, 2, 0.3]
        )
        if step == "get":
            model.queue.append(len(tasks))
            tasks.append(asyncio.create_task(pool.get_connection()))
        elif step == "return" and model.held:
            caller, discard = draw.choice(list(model.held)), draw.random() < 0.2
            model.give_back(caller, discard)
            await pool.return_connection(tasks[caller].result(), discard=discard)
            if model.queue and draw.random() < 0.3:  # It has been handed the connection, but has not run yet.
                tasks[model.queue.pop(0)].cancel()
        elif step == "cancel" and model.queue:
            tasks[model.queue.pop(draw.randrange(len(model.queue)))].cancel()
        elif step == "tick":
            model.now_s += 1
        elif step == "break" and made:
            model.sick.add(number := draw.randrange(len(made)))
            made[number].healthy = False
        elif step == "stray":
            returned = [each for number, each in enumerate(made) if number not in model.held.values()]
            with pytest.raises(ValueError, match="already returned"):
                await pool.return_connection(draw.choice([*returned, Connection()]))
        elif step == "close":
            model.is_shut = True
            await pool.close()
        model.serve()
        await settle()
        assert [caller for caller, task in enumerate(tasks) if not task.done()] == model.queue
        assert all(tasks[caller].result() is made[number] for caller, number in model.held.items())
        assert all(isinstance(tasks[caller].exception(), PoolClosedError) for caller in model.refused)
        assert [each.closes for each in made] == [number in model.closed for number in range(len(model.born))]
        found = [pool.gauges[name] for name in ("free", "in_use", "waiting")]
        assert found == [len(model.idle), len(model.held), len(model.queue)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("first", range(0, 100, 5))
def test_generated_operations_match_the_model(first):
    for seed in range(first, first + 5):
        asyncio.run(compare_with_model(seed))


async def disturb(seed):
    """Functions that suspend and fail, in tasks that are cancelled at any point."""
    draw, made, held = random.Random(seed), [], set()

    async def work():
        for _ in range(draw.randrange(3)):
            await asyncio.sleep(0)
        if draw.random() < 0.15:
            raise OSError

    async def create():
        await work()
        made.append(Connection())
        assert sum(not each.closes for each in made) <= 2
        return made[-1]

    async def close(connection):
        try:
            await work()
        finally:
            connection.close()

    async def use():
        with suppress(OSError, PoolClosedError):
            async with pool.connection() as connection:
                assert not connection.closes
                assert id(connection) not in held
                held.add(id(connection))
                try:
                    await work()
                finally:
                    held.remove(id(connection))

    pool = AsyncConnectionPool(create, 2, check=lambda _: work(), close=close)
    tasks, close_at = [], draw.randrange(80)
    for step in range(60):
        if draw.random() < 0.5:
            tasks.append(asyncio.create_task(use()))
        if step == close_at:
            await pool.close()
        if draw.random() < 0.4 and (running := [task for task in tasks if not task.done()]):
            draw.choice(running).cancel()
        await asyncio.sleep(0)
    await asyncio.wait(tasks)
    assert all(task.cancelled() or task.result() is None for task in tasks)
    assert pool.gauges["in_use"] == pool.gauges["waiting"] == 0
    if close_at >= 60:
        await pool.close()
    assert [each.closes for each in made] == [1] * len(made)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("first", range(0, 200, 10))
def test_failures_and_cancellations_keep_the_bound_and_lose_nothing(first):
    for seed in range(first, first + 10):
        asyncio.run(disturb(seed))


def test_threads_are_served_in_order_and_close_wakes_the_rest():
    pool = ConnectionPool(Connection, 1, timeout_s=math.inf)
    connection = pool.get_connection()
    with ThreadPoolExecutor(4) as threads, pool:
        calls = []
        for _ in range(4):
            calls.append(threads.submit(pool.get_connection))
            until("the thread waits", lambda: pool.gauges["waiting"] == len(calls), pause_s=0.001)
        for call in calls[:2]:
            pool.return_connection(connection)
            with pytest.raises(PoolTimeoutError, match="all 1 connections"):
                pool.get_connection(timeout_s=0)
            assert call.result(30) is connection
    assert [type(call.exception()) for call in calls[2:]] == [PoolClosedError] * 2
    assert (connection.closes, repr(pool)) == (0, "<ConnectionPool 1 of 1 in use, 0 free, 0 waiting, closed>")
    pool.return_connection(connection)
    assert connection.closes == 1


def pool_with_hook(point, hook, size):
    """Return a pool with one idle connection. The next borrower checks, closes and replaces it, and runs
    `hook` at one of these points.
    """
    armed = []

    def at(name, result):
        if name in armed:
            armed.clear()
            hook()
        return result

    pool = ConnectionPool(
        lambda: at("create", Connection()), size, timeout_s=0,
        check=lambda _: at("check", False), close=lambda _: at("close", None),
    )  # fmt: skip
    pool.return_connection(pool.get_connection())
    armed.append(point)
    return pool


@pytest.mark.parametrize("point", ["create", "check", "close"])
def test_slow_function_delays_no_other_thread(point):
    with ThreadPoolExecutor(1) as thread:
        others = []
        pool = pool_with_hook(point, lambda: others.append(thread.submit(pool.get_connection).result(30)), 2)
        assert pool.get_connection() is not others[0]


@pytest.mark.parametrize("point", ["create", "check", "close"])
def test_interrupt_in_a_function_frees_its_place(point):
    pool = pool_with_hook(point, lambda: signal.default_int_handler(signal.SIGINT, None), 1)
    with pytest.raises(KeyboardInterrupt):
        pool.get_connection()
    assert pool.gauges["open"] == 0
    pool.get_connection()


@pytest.mark.parametrize("handed", [False, True])
def test_interrupt_of_a_waiting_thread_loses_no_connection(handed, monkeypatch):
    pool = ConnectionPool(Connection, 1)
    connection = pool.get_connection()

    async def interrupted(waiter, seconds):
        if handed:
            pool.return_connection(connection)
        raise KeyboardInterrupt

    monkeypatch.setattr("comity.pooling.waiters.ThreadWaiter.wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        pool.get_connection()
    if not handed:
        pool.return_connection(connection)
    assert pool.get_connection() is connection


def test_block_that_raises_discards_its_connection_and_keeps_its_error(caplog):
    pool = ConnectionPool(Connection, 1, close=lambda _: 1 / 0)
    with pytest.raises(StopIteration), pool.connection() as first:
        raise StopIteration
    assert "ZeroDivisionError" in caplog.text
    assert pool.get_connection() is not first


def test_block_does_not_end_a_later_loan_of_its_connection():
    pool = ConnectionPool(Connection, 1)
    with pool.connection() as connection:
        pool.return_connection(connection)
        assert pool.get_connection() is connection
    assert pool.gauges["in_use"] == 1


def test_check_that_returns_none_passes():
    pool = ConnectionPool(Connection, check=lambda _: None)
    pool.return_connection(connection := pool.get_connection())
    assert pool.get_connection() is connection


def test_factory_must_return_a_new_connection():
    shared = Connection()
    pool = ConnectionPool(lambda: shared)
    pool.get_connection()
    with pytest.raises(ValueError, match="new connection"):
        pool.get_connection()
    assert (shared.closes, pool.gauges["open"]) == (0, 1)
    with pytest.raises(TypeError, match="returned None"):
        ConnectionPool(lambda: None).get_connection()
    with pytest.raises(TypeError, match="AsyncConnectionPool"):
        ConnectionPool(lambda: asyncio.sleep(0)).get_connection()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_neither_lends_nor_closes_the_connections_of_its_parent():
    pool = ConnectionPool(Connection, 2, timeout_s=0)
    idle, lent = pool.get_connection(), pool.get_connection()
    pool.return_connection(idle)
    if (child := os.fork()) == 0:
        status = 1
        try:
            pool.return_connection(lent, discard=True)
            own = {id(pool.get_connection()), id(pool.get_connection())}
            pool.close()
            status = len(own & {id(idle), id(lent)}) + idle.closes + lent.closes
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert pool.get_connection() is idle


@pytest.mark.slow
def test_busy_threads_never_share_a_connection():
    pool = ConnectionPool(threading.Lock, 3, timeout_s=30)

    def work(number):
        with pool.connection() as lock:
            assert lock.acquire(blocking=False)
            os.sched_yield()
            lock.release()

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(500)))
    assert pool.gauges["free"] == pool.gauges["open"] <= 3


@pytest.mark.parametrize("kind", [ConnectionPool, AsyncConnectionPool])
@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("create_connection", 5, TypeError),
        ("max_connections", 0, ValueError),
        ("max_connections", True, TypeError),
        ("timeout_s", math.nan, ValueError),
        ("timeout_s", None, TypeError),
        ("max_age_s", -1, ValueError),
        ("check", True, TypeError),
        ("clock", None, TypeError),
    ],
)
def test_wrong_argument_is_rejected_by_name(kind, name, value, error):
    with pytest.raises(error, match=name):
        kind(**{"create_connection": Connection, name: value})


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, pickle.dumps])
def test_pool_cannot_be_copied(duplicate):
    with pytest.raises(TypeError, match="cannot be copied"):
        duplicate(ConnectionPool(Connection))


class SilentDriver:
    """A database connection that does not tell whether it is in a transaction."""

    def __init__(self):
        database = sqlite3.connect(":memory:")
        self.execute, self._database = database.execute, database

    def commit(self):
        self._database.commit()

    def rollback(self):
        self._database.rollback()


@pytest.mark.parametrize("kind", [lambda: sqlite3.connect(":memory:"), SilentDriver])
def test_setup_is_committed_and_what_a_borrower_leaves_open_is_rolled_back(kind):
    def connect():
        db = kind()
        db.execute("CREATE TABLE log (entry)")
        db.execute("INSERT INTO log VALUES ('setup')")
        return db

    with ConnectionPool(connect, check=lambda db: db.execute("INSERT INTO log VALUES ('check')")) as pool:
        for _ in range(2):
            with pool.connection() as db:
                db.execute("INSERT INTO log VALUES ('abandoned')")
        with pool.connection() as db:
            assert [entry for (entry,) in db.execute("SELECT * FROM log")] == ["setup", "check", "check"]


class Stuck(Connection):
    in_transaction, error = False, None

    def commit(self):
        pass

    async def rollback(self):
        if self.error:
            raise self.error


class WithoutRollback(Connection):
    in_transaction = False

    def is_in_transaction(self):
        return self.in_transaction


@pytest.mark.parametrize(
    ("kind", "error"),
    [(Stuck, None), (Stuck, OSError), (Stuck, asyncio.CancelledError), (WithoutRollback, None)],
)
def test_connection_whose_transaction_cannot_be_ended_is_replaced(kind, error):
    async def main():
        pool = AsyncConnectionPool(kind, max_connections=1, timeout_s=0)
        first = await pool.get_connection()
        first.in_transaction, first.error = True, error
        with suppress(asyncio.CancelledError):
            await pool.return_connection(first)
        assert (await pool.get_connection() is first, first.closes) == (False, 1)

    asyncio.run(main())


class StrictDriver(SilentDriver):
    """Like DuckDB, it refuses a rollback outside a transaction."""

    def rollback(self):
        if not self._database.in_transaction:
            raise sqlite3.OperationalError("no transaction is active")
        super().rollback()


def test_connection_that_refuses_a_needless_rollback_is_reused():
    with ConnectionPool(StrictDriver) as pool:
        with pool.connection() as first:
            first.execute("CREATE TABLE log (entry)")
        with pool.connection() as second:
            assert second is first
            second.execute("INSERT INTO log VALUES ('abandoned')")
        with pool.connection() as third:
            assert not third.execute("SELECT * FROM log").fetchall()
