"""The scheduler finds races between calls that need not wait, and makes up none."""

import asyncio
import queue
import random
import sqlite3
import threading
import time
from contextlib import closing

import pytest
import redis
import redis.asyncio
from tests.support.small_programs import run, run_plain

from comity.blocks.programs.core import preemption

SEEDS = range(1, 21)
GAP_S = 0.004


def new_database(folder, seed):
    with closing(sqlite3.connect(path := folder / str(seed))) as db:
        db.executescript("pragma synchronous = off; create table t (n); insert into t values (0)")
    return path


def add_in_sqlite(path):
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("pragma synchronous = off")
        (n,) = db.execute("select n from t").fetchone()
        db.execute("update t set n = ?", [n + 1])
    return n


def sqlite_thread(_url, path, after_s):
    time.sleep(after_s)
    return add_in_sqlite(path)


async def sqlite_task(_url, path, after_s):
    await asyncio.sleep(after_s)
    return add_in_sqlite(path)


def store_thread(url, _path, after_s):
    time.sleep(after_s)
    with redis.Redis.from_url(url) as store:
        store.set("n", (n := int(store.get("n") or 0)) + 1)
    return n


async def store_task(url, _path, after_s):
    await asyncio.sleep(after_s)
    async with redis.asyncio.Redis.from_url(url) as store:
        await store.set("n", (n := int(await store.get("n") or 0)) + 1)
    return n


def loses_update(add, folder, seed):
    async def main(cluster):
        path = new_database(folder, seed)
        first, second = (cluster.start(add, cluster.url(), path, after_s) for after_s in (0, GAP_S))
        return await first == await second

    return run(main, seed)


@pytest.mark.parametrize("add", [sqlite_thread, sqlite_task, store_thread, store_task])
def test_race_of_a_few_milliseconds_between_processes_is_found(add, tmp_path):
    assert any(loses_update(add, tmp_path, seed) for seed in SEEDS)


def test_tasks_of_one_process_never_interleave_at_synchronous_calls(tmp_path):
    async def serve(path):
        async def add_later():
            await asyncio.sleep(random.random() * GAP_S)
            return add_in_sqlite(path)

        return sorted(await asyncio.gather(*(add_later() for _ in range(8))))

    async def main(cluster):
        return await cluster.start(serve, new_database(tmp_path, seed))

    for seed in SEEDS[:8]:
        assert run(main, seed) == list(range(8))


def test_stall_of_a_task_lets_no_long_blocking_call_in(tmp_path):
    async def sleep():
        await asyncio.sleep(0.001)
        time.sleep(2)

    async def main(cluster):
        adder = cluster.start(sqlite_task, None, new_database(tmp_path, seed), 0)
        sleeper = cluster.start(sleep)
        await adder, await sleeper

    for seed in SEEDS[:8]:
        run(main, seed)


def in_two_threads(work):
    threads = [threading.Thread(target=work) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def race_between_locks():
    lock, box = threading.Lock(), [0]

    def add():
        with lock:
            n = box[0]
        with lock:
            box[0] = n + 1

    in_two_threads(add)
    return box == [1]


def race_in_a_queue():
    items, misses = queue.Queue(), []
    items.put(1)

    def take():
        try:
            if not items.empty():
                items.get_nowait()
        except queue.Empty:
            misses.append(1)

    in_two_threads(take)
    return bool(misses)


async def race_between_a_task_and_a_thread():
    lock, box = threading.Lock(), [0]

    def add():
        with lock:
            box[0] += 1

    (thread := threading.Thread(target=add)).start()
    with lock:
        n = box[0]
    with lock:
        box[0] = n + 1
    await asyncio.to_thread(thread.join)
    return box == [1]


@pytest.mark.parametrize("race", [race_between_locks, race_in_a_queue, race_between_a_task_and_a_thread])
def test_race_between_free_locks_is_found(race):
    assert any(run_plain(race, seed) for seed in SEEDS)


def test_stalls_keep_to_their_share_of_the_time(monkeypatch):
    monkeypatch.setitem(preemption.STALL_CHANCES, preemption.Call.QUERY, 100)
    monkeypatch.setattr(preemption, "LONGEST_STALLS_MS", [50])

    def work():
        start_s = time.monotonic()
        with closing(sqlite3.connect(":memory:")) as db:
            for _ in range(100):
                db.execute("select 1")
        return time.monotonic() - start_s

    assert 0.05 < run_plain(work) < 0.13


@pytest.mark.parametrize("is_async", [False, True])
def test_kill_falls_between_a_commit_and_a_send_and_runs_no_handler(tmp_path, is_async):
    committed, handled = [], []

    def commit(path):
        committed.append(add_in_sqlite(path))

    def in_thread(url, path):
        store = redis.Redis.from_url(url)
        while store.ping():
            commit(path)
            try:
                store.rpush("jobs", 1)
            except BaseException as error:
                handled.append(error)
                raise
            time.sleep(0.1)

    async def in_task(url, path):
        store = redis.asyncio.Redis.from_url(url)
        while await store.ping():
            commit(path)
            try:
                await store.rpush("jobs", 1)
            except BaseException as error:
                handled.append(error)
                raise
            await asyncio.sleep(0.1)

    async def main(cluster):
        committed.clear()
        shop = cluster.start(in_task if is_async else in_thread, cluster.url(), new_database(tmp_path, seed))
        await cluster.inject_faults(4, kinds=["kill"])
        shop.kill()
        await asyncio.sleep(0.1)
        return len(committed) - cluster.execute(1, "LLEN", "jobs")

    for seed in SEEDS:
        if run(main, seed) > 1:  # The test's own kill may lose one.
            break
    else:
        pytest.fail("no job was lost")
    assert not handled


def test_pause_during_a_tasks_stall_holds_up_no_other_process(monkeypatch):
    monkeypatch.setitem(preemption.STALL_CHANCES, preemption.Call.QUERY, 100)

    async def query():
        with closing(sqlite3.connect(":memory:")) as db:
            db.execute("select 1")
        await asyncio.sleep(0)

    async def main(cluster):
        start_s, process = time.monotonic(), cluster.start(query)
        cluster.start(lambda: time.sleep(0.0005) or process.pause(30))
        await asyncio.sleep(1)
        return round(time.monotonic() - start_s), process.is_running

    assert run(main) == (1, True)
