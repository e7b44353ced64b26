"""RQ's default worker, Celery's default pool and gunicorn run through kills, repeat, and leave nothing."""

import asyncio
import gc
import os
import sqlite3
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest
import redis

from comity.blocks import SimulatedCluster
from comity.blocks.programs.children import channels

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="forks are simulated only on Linux")


def real_children():
    found = set()
    for status in Path("/proc").glob("[0-9]*/stat"):
        try:
            if int(status.read_text().rpartition(")")[2].split()[1]) == os.getpid():
                found.add(status.parent.name)
        except OSError:
            pass
    return found


@pytest.fixture(autouse=True)
def leaves_nothing(monkeypatch):
    def held():
        gc.collect()
        files = {(each.name, each.readlink()) for each in Path("/proc/self/fd").iterdir() if each.exists()}
        return real_children(), files, set(threading.enumerate())

    monkeypatch.syspath_prepend(Path(__file__).with_name("forking"))
    redis.Redis("node1").lock("unused")  # The class of locks keeps the first client that makes one.
    before = held()
    yield
    assert [now - then for now, then in zip(held(), before, strict=True)] == [set()] * 3


def run(scenario, *args, seed=1):
    """Return the result, with the time of the end, which nearly any difference between two runs changes."""
    cluster = SimulatedCluster(1, seed=seed)
    return cluster.run_async(scenario(cluster, {"REDIS_URL": cluster.url()}, *args)), cluster.now_s


async def until(cluster, count, *command):
    while cluster.execute(1, *command) < count:
        await asyncio.sleep(0.1)


def begun(cluster):
    return [tuple(map(int, each.split())) for each in cluster.execute(1, "LRANGE", "begun", 0, -1)]


async def rq_through_a_kill(cluster, env):
    await cluster.start("counted_jobs:enqueue", [1, 2, 3], env=env)
    worker = cluster.start(["rq", "worker", "--with-scheduler", "--url", cluster.url()], env=env)
    await until(cluster, 2, "LLEN", "begun")
    worker.restart()
    await until(cluster, 3, "LLEN", "begun")
    worker.terminate()  # It finishes its job.
    await worker
    assert sorted(cluster.execute(1, "SMEMBERS", "done")) == [b"1", b"3"]
    return begun(cluster)


@pytest.mark.slow
def test_rq_worker_forks_for_each_job_and_loses_the_one_of_a_kill():
    jobs, _ = run(rq_through_a_kill)
    assert len({pid for _, pid in jobs}) == 3


async def celery_through_a_kill(cluster, env):
    worker = cluster.start(["celery", "-A", "counted_tasks", "worker", "--concurrency=2"], env=env)
    await cluster.start("counted_tasks:enqueue", range(4), env=env)
    await until(cluster, 2, "LLEN", "begun")
    worker.kill()
    await asyncio.sleep(10)
    assert cluster.execute(1, "SCARD", "done") == 0
    worker.restart()
    await until(cluster, 4, "SCARD", "done")
    assert "TimeLimitExceeded" in await cluster.start("counted_tasks:outcome", 5, 100, 2, env=env)
    worker.terminate()
    await worker
    return begun(cluster)


@pytest.mark.slow
def test_celery_pool_does_its_tasks_again_after_a_kill():
    tasks, _ = run(celery_through_a_kill)
    assert len(tasks) == 7
    assert len({pid for _, pid in tasks}) == 4


async def gunicorn_through_a_kill(cluster, env, *options):
    web = cluster.start(["gunicorn", "--bind=0.0.0.0:8000", "--workers=2", *options], name="web", env=env)
    await asyncio.sleep(1)
    visits = [cluster.start("counted_pages:visit", 1) for _ in range(4)]
    await asyncio.sleep(0.5)
    web.restart()
    answers = [await each for each in visits]
    last = cluster.start("counted_pages:visit", 1)
    await asyncio.sleep(0.5)
    web.terminate()  # It finishes its request.
    await web
    assert sorted(count for count, _ in [*answers, await last]) == [1, 2, 3, 4, 5]
    return answers


@pytest.mark.slow
def test_gunicorn_workers_share_a_port_through_a_kill():
    answers, _ = run(gunicorn_through_a_kill, "counted_pages:wsgi")
    assert len({pid for _, pid in answers}) == 2


@pytest.mark.soak
@pytest.mark.parametrize(
    "options",
    [("--threads=2", "counted_pages:wsgi"), ("-k", "uvicorn.workers.UvicornWorker", "counted_pages:asgi")],
    ids=["threads", "uvicorn"],
)
def test_gunicorn_runs_other_workers_through_a_kill(options):
    run(gunicorn_through_a_kill, *options)


@pytest.mark.soak
@pytest.mark.parametrize(
    "scenario",
    [(rq_through_a_kill,), (celery_through_a_kill,), (gunicorn_through_a_kill, "counted_pages:wsgi")],
    ids=["rq", "celery", "gunicorn"],
)
def test_seed_repeats_after_another(scenario):
    first, other, again = (run(*scenario, seed=seed) for seed in (2, 3, 2))
    assert first == again != other


# -- what a parent and its children share


async def started(cluster, _env, name, *args):
    return await cluster.start(f"small_families:{name}", *args)


@pytest.mark.slow
def test_parent_learns_how_each_child_ended():
    assert run(started, "statuses")[0] == ([3, 4, 0, -15, -9, -14], 6)


@pytest.mark.slow
def test_children_wait_for_a_lock_and_a_pipe_and_draw_seeded_numbers_of_their_own():
    (drawn, took_s), _ = first = run(started, "queue_and_lock")
    assert all(one != other for one, other in zip(*drawn, strict=True))
    assert 20 < took_s < 20.5
    assert run(started, "queue_and_lock") == first


@pytest.mark.slow
def test_child_of_multiprocessing_waits_for_its_threads():
    assert run(started, "leave_a_thread")[0] == 1


@pytest.mark.slow
def test_duplex_pipe_carries_more_than_its_buffers_hold():
    assert run(started, "echo")[0] == 600_000


@pytest.mark.slow
def test_grandchild_pauses_and_dies_with_its_process():
    async def scenario(cluster, _env):
        process, counts = cluster.start("small_families:count", 2), []
        for strike in (bool, lambda: process.pause(2.7), bool, process.kill):
            strike()
            await asyncio.sleep(2.5)
            counts.append(int(cluster.execute(1, "GET", "count")))
        return counts

    assert run(scenario)[0] == [3, 3, 6, 6]


@pytest.mark.slow
def test_kill_falls_between_a_commit_and_a_send_of_a_child(tmp_path):
    async def scenario(cluster, _env, path):
        cluster.start("small_families:commit_and_send", path)
        await cluster.inject_faults(2, kinds=["kill"], longest_s=1)
        return cluster.faults()

    faults = (run(scenario, tmp_path / f"{seed}.db", seed=seed)[0] for seed in range(1, 21))
    assert any("between a SQLite commit and a send" in str(each) for each in faults)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_child_waits_for_a_transaction_that_was_open_at_its_fork(tmp_path, mode):
    async def scenario(cluster, _env):
        holder = cluster.start("small_families:insert", path, "holder", 2)
        await asyncio.sleep(1)
        killed = cluster.start("small_families:insert_in_child", path, "killed", 100)
        await asyncio.sleep(2)
        last = cluster.start("small_families:insert_in_child", path, "last", 0)
        await asyncio.sleep(1)
        assert last.is_running
        assert not holder.is_running
        killed.kill()
        await last

    with closing(sqlite3.connect(path := tmp_path / "rows.db")) as database:
        database.executescript(f"PRAGMA journal_mode = {mode}; CREATE TABLE rows (value)")
        run(scenario)
        assert database.execute("SELECT * FROM rows").fetchall() == [("holder",), ("last",)]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.slow
def test_child_finds_a_host_that_starts_after_it():
    async def scenario(cluster, _env):
        early = cluster.start("small_families:greet_later")
        await asyncio.sleep(1)
        await cluster.start("small_families:accept_one", name="late")
        return await early

    assert run(scenario)[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("fail_in_child", "in a forked child .* invalid literal"),
        ("fail_in_thread_of_child", "in a forked child .* invalid literal"),
        ("crash_in_child", "has crashed or been killed"),
        ("block_in_child", "a call that really blocks cannot be simulated"),
        ("become_daemon", "a child that outlives its parent cannot be simulated; run"),
        ("fork_in_coroutine", "os.fork in a coroutine cannot be simulated; fork before"),
    ],
)
def test_trouble_in_a_child_fails_the_run(name, message, monkeypatch):
    if name == "block_in_child":
        monkeypatch.setattr(channels, "STUCK_S", 0.5)
    with pytest.raises(RuntimeError, match=message):
        run(started, name)


@pytest.mark.slow
def test_child_that_fails_unseen_fails_the_run():
    async def scenario(cluster, _env):
        cluster.start("small_families:fail_unseen")
        await asyncio.sleep(1)

    with pytest.raises(RuntimeError, match="with status 1, and its parent did not wait"):
        run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("function", ["assert_in_joined_child", "assert_at_exit"])
def test_assertion_that_python_only_prints_fails_the_run(function):
    async def scenario(cluster, _env):
        await cluster.start(f"small_families:{function}")

    with pytest.raises(AssertionError, match="a check has failed"):
        run(scenario)


def test_child_may_not_use_its_copy_of_the_cluster():
    async def scenario(cluster, _env):
        await cluster.start("small_families:call_in_child", lambda: cluster.execute(1, "SET", "a", 1))

    with pytest.raises(RuntimeError, match="SimulatedCluster in a forked child cannot be simulated"):
        run(scenario)


def test_fork_of_a_callable_is_refused():
    async def scenario(cluster, _env):
        await cluster.start(lambda: os.fork() or os._exit(0))

    with pytest.raises(RuntimeError, match=r"os\.fork in a process that shares .* by name"):
        run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("function", ["fail_in_joined_child", "fail_in_pool"])
def test_error_in_multiprocessing_fails_the_run_unless_it_is_read(function):
    with pytest.raises((RuntimeError, ValueError), match=r"(?s)invalid literal.*never read"):
        run(started, function, False)
    assert run(started, function, True)[0]


@pytest.mark.slow
@pytest.mark.parametrize("method", [None, "forkserver", "spawn"])
def test_start_method_that_needs_a_new_interpreter_is_refused_with_advice(method):
    with pytest.raises(RuntimeError, match=r"cannot be simulated; .*set_start_method\(.fork.\)"):
        run(started, "start_by", method)


@pytest.mark.slow
def test_lock_of_the_default_start_method_needs_no_other_process():
    assert run(started, "use_default_lock")[0]
