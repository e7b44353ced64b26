"""SQLite's locks wait in virtual time where SQLite would wait, and end with their process."""

import asyncio
import sqlite3
import time
from contextlib import closing

import pytest
import redis
from tests.support.small_programs import run, run_plain


@pytest.fixture
def connect(tmp_path):
    def connect(**options):
        connection = sqlite3.connect(tmp_path / "db", **options)
        connection.executescript("pragma synchronous = off")
        return connection

    with closing(connect()) as connection:
        connection.executescript("create table t (value); insert into t values (1), (2), (3)")
    return connect


def values(connect):
    with closing(connect(timeout=0)) as connection:
        return [value for (value,) in connection.execute("select value from t")]


def hold(connect, sql, seconds):
    with closing(connect()) as connection:
        cursor = connection.execute(sql)
        time.sleep(seconds)
        cursor.close()


def after(holder, work, connect):
    """Run `work` half a second into two seconds of `holder`, and return how long it took and its error."""

    def timed():
        start_s = time.monotonic()
        try:
            work()
        except sqlite3.OperationalError as error:
            return time.monotonic() - start_s, str(error)
        return time.monotonic() - start_s, None

    async def main(cluster):
        held = cluster.start(hold, connect, holder, 2)
        await asyncio.sleep(0.5)
        result = await cluster.start(timed)
        await held
        return result

    return run(main)


def with_block(connection):
    with connection:
        connection.execute("insert into t values (4)")


def explicit_commit(connection):
    connection.cursor().execute("insert into t values (4)")
    connection.commit()


def many(connection):
    connection.isolation_level = None
    connection.executemany("insert into t values (?)", ([value] for value in [4]))


def script(connection):
    connection.executescript("select ';'; begin; insert into t values (4); /* ; */ commit")
    assert connection.isolation_level == ""


def returning(connection):
    connection.isolation_level = None
    assert connection.execute("insert into t values (4) returning value").fetchone() == (4,)


@pytest.mark.parametrize("write", [with_block, explicit_commit, many, script, returning])
@pytest.mark.parametrize("holder", ["insert into t values (0)", "select * from t"])
def test_write_waits_for_a_writer_or_reader_and_happens_once(connect, holder, write):
    took_s, error = after(holder, lambda: write(connect()), connect)
    assert (error, values(connect)) == (None, [1, 2, 3, 4])
    assert 1.3 < took_s < 1.9


@pytest.mark.parametrize("pragma", [False, True])
def test_wait_ends_at_the_connections_timeout(connect, pragma):
    def work():
        connection = connect() if pragma else connect(timeout=0.7)
        if pragma:
            connection.execute("PRAGMA busy_timeout = 700")
        try:
            with_block(connection)
        finally:
            assert connection.execute("pragma busy_timeout").fetchone() == (700,)

    took_s, error = after("insert into t values (0)", work, connect)
    assert error == "database is locked"
    assert 0.7 <= took_s < 0.9


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_reader_that_turns_writer_fails_at_once_as_in_sqlite(connect, journal):
    def work():
        connection = connect()
        connection.execute("begin")
        connection.execute("select * from t").fetchall()
        connection.execute("insert into t values (4)")

    with closing(connect()) as connection:
        connection.execute(f"pragma journal_mode = {journal}")
    took_s, error = after("insert into t values (0)", work, connect)
    assert error == "database is locked"
    assert took_s < 0.2


@pytest.mark.parametrize("sql", ["insert into t values (0)", "select * from t"])
@pytest.mark.parametrize("is_async", [False, True])
def test_kill_rolls_back_and_unlocks_the_file(connect, sql, is_async):
    async def hold_in_task():
        cursor = connect().execute(sql)
        await asyncio.sleep(99)
        cursor.close()

    async def main(cluster):
        victim = cluster.start(hold_in_task) if is_async else cluster.start(hold, connect, sql, 99)
        await asyncio.sleep(1)
        victim.kill()
        await cluster.start(lambda: with_block(connect(timeout=0)))

    run(main)
    assert values(connect) == [1, 2, 3, 4]


@pytest.mark.parametrize("is_bound", [False, True])
def test_exit_ends_an_open_transaction(connect, is_bound):
    kept = []

    def forget_to_commit():
        kept.append(connect(check_same_thread=is_bound).execute("insert into t values (0)"))

    run_plain(forget_to_commit)
    with_block(connect(timeout=0))
    assert values(connect) == [1, 2, 3, 4]


def test_transaction_outlives_a_thread_if_others_may_use_it(connect):
    async def main(_):
        connection = connect(check_same_thread=False)
        await asyncio.to_thread(connection.execute, "insert into t values (4)")
        await asyncio.to_thread(connection.commit)

    run(main)
    assert values(connect) == [1, 2, 3, 4]


@pytest.mark.parametrize("is_async", [False, True])
def test_processes_may_call_the_store_inside_their_transactions(connect, is_async):
    def order(url):
        with closing(connect()) as connection, connection:
            connection.execute("insert into t values (4)")
            redis.Redis.from_url(url).incr("n")

    async def order_in_task(url):
        order(url)

    async def main(cluster):
        await asyncio.gather(
            *(cluster.start(order_in_task if is_async else order, cluster.url()) for _ in "ab")
        )

    run(main)
    assert values(connect) == [1, 2, 3, 4, 4]


def test_coroutine_that_would_wait_in_vain_is_refused(connect):
    async def write(after_s):
        await asyncio.sleep(after_s)
        with closing(connect()) as connection, connection:
            connection.execute("insert into t values (4)")
            time.sleep(1)

    async def main(cluster):
        await asyncio.gather(cluster.start(write, 0), cluster.start(write, 0.5))

    with pytest.raises(RuntimeError, match=r"waiting for SQLite in a coroutine.*asyncio.to_thread"):
        run(main)


def test_coroutine_may_call_the_store_while_it_reads_rows(connect):
    async def copy_or_write(url, is_reader):
        store, connection = redis.Redis.from_url(url), connect()
        if is_reader:
            for (value,) in connection.execute("select value from t"):
                connection.execute("select 1")
                store.rpush("values", value)
        else:
            await asyncio.sleep(0.001)
            with_block(connection)

    async def main(cluster):
        await asyncio.gather(*(cluster.start(copy_or_write, cluster.url(), each) for each in (True, False)))

    for seed in range(1, 5):
        run(main, seed)
    assert values(connect).count(4) == 4


def test_run_leaves_the_tests_own_transaction_open(connect):
    async def main(_):
        connection.execute("insert into t values (4)")

    with closing(connect()) as connection:
        run(main)
        assert connection.in_transaction
