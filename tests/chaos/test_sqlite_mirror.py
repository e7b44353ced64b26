"""`examples/sqlite_mirror.py` keeps its table equal to a keyspace while processes die and shards split."""

import json
import random
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from threading import Event

import redis
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

import comity

SCRIPT = Path(__file__).parents[2] / "examples" / "sqlite_mirror.py"


def write_until(stop: Event, client: comity.Client, done: list[int]) -> None:
    """Write mostly to new keys, so that no later write repairs a missed change."""
    rng = random.Random(0)
    while not stop.wait(0.01):
        key, old = b"orders:\xff%d" % len(done), b"orders:\xff%d" % rng.randrange(len(done) + 1)
        commands = [
            ("SET", key, rng.randbytes(8)),
            ("SET", key, "brief", "PX", 50),
            ("SET", key, "lasting", "EX", 3600),
            ("HSET", key, "field", 1),
            ("DEL", old),
            ("MSET", key, "new", old, "replaced"),
        ]
        with suppress(redis.ConnectionError):
            client.execute_command(*rng.choice(commands))
        done.append(1)


def contents(client: comity.Client) -> set[tuple]:
    keys = client.keys("orders:*")
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.type(key).pexpiretime(key).mget([key])
    replies = iter(pipeline.execute())
    return {(key, next(replies).decode(), max(next(replies), 0), next(replies)[0]) for key in keys}


def test_table_equals_the_keyspace_after_kills_and_a_split(tmp_path: Path) -> None:
    path, log, stop, done = tmp_path / "orders.db", tmp_path / "mirror.err", Event(), []

    def rows() -> set[tuple]:
        with closing(sqlite3.connect(path)) as database, suppress(sqlite3.OperationalError):
            return set(database.execute("SELECT * FROM keys"))
        return set()

    def await_writes() -> None:
        wanted = len(done) + 100
        until("more writes", lambda: len(done) >= wanted or writer.done())

    def await_progress() -> None:
        before = rows()
        until("the table to change", lambda: rows() != before)

    def start_mirror() -> subprocess.Popen:
        command = [sys.executable, str(SCRIPT), url, "orders", str(path)]
        process = stack.enter_context(subprocess.Popen(command, stderr=stack.enter_context(log.open("ab"))))
        stack.callback(process.kill)
        return process

    def assert_equal() -> bool:
        """The cheap checks come first, because reading every key takes seconds."""
        assert all(row[-1] != b"brief" for row in rows()), log.read_text()
        assert {row[0] for row in rows()} == set(client.keys("orders:*")), log.read_text()
        assert contents(client) == rows(), log.read_text()
        return True

    def info() -> dict:
        return json.loads(client.execute_command("KEYSPACE", "INFO", "orders"))

    with running_cluster(tmp_path, 3) as nodes, ExitStack() as stack:
        url = "redis://" + ",".join(f"127.0.0.1:{node.port}" for node in nodes.all)
        client = stack.enter_context(comity.Client.from_url(url, call_s=20))
        nodes.change("KEYSPACE", "CREATE", "orders", "SHARDS", 2)
        client.mset({f"orders:old{number}": number for number in range(1500)})
        client.set("orders:long", bytes(70_000))
        client.set("outside", "the keyspace")
        client.config_set("orders:comity-changes", "yes")
        writer = stack.enter_context(ThreadPoolExecutor(1)).submit(write_until, stop, client, done)
        stack.callback(stop.set)
        mirror = start_mirror()
        await_progress()

        leader = nodes.leader()
        client.execute_command("KEYSPACE", "LEAD", "orders", leader.number)
        await_writes()
        leader.kill()
        await_writes()
        await_progress()
        leader.start().ready()

        assert mirror.poll() is None, log.read_text()
        mirror.kill()
        await_writes()
        nodes.change("KEYSPACE", "ALTER", "orders", "SHARDS", 3)
        assert len(info()["shards"]) == 3
        await_writes()
        start_mirror()
        await_progress()
        await_writes()

        stop.set()
        writer.result()
        until("an equal table", assert_equal, 60, retry_on=AssertionError, pause_s=0.2)
        assert len(rows()) > 1600
        assert "copying all keys again" not in log.read_text()
