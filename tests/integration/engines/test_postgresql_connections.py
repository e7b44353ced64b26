"""How many connections to PostgreSQL are kept, and what happens when the server has none left."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from subprocess import PIPE, STDOUT, Popen

import psycopg
import pytest
import redis
from tests.support.pgbouncer import pgbouncer
from tests.support.real_nodes import DisposableProcess
from tests.support.waiting import TIMEOUT_S, until

from comity.protocols.engine.contract import ANY, NoConnectionLeft, Row, Space, Unavailable
from comity.server import disposable
from comity.server.config import load
from comity.server.external import _postgresql_pool
from comity.server.external.postgresql import PostgreSQL

SPACE, ROW = Space("space", 9), Row(b"k1", b"v", ANY)


def sessions(postgresql, condition="true"):
    found = f"pg_stat_activity WHERE application_name = 'comity' AND {condition}"
    return postgresql.sql(f"SELECT count(*) FROM {found}")[0][0]


@pytest.fixture
def limit(postgresql):
    """A function that limits the connections of comity's role."""
    until("earlier sessions end", lambda: not sessions(postgresql))
    yield lambda count: postgresql.sql(f"ALTER ROLE comity CONNECTION LIMIT {count}")
    postgresql.sql("ALTER ROLE comity CONNECTION LIMIT -1")


@pytest.fixture
def engine(postgresql, limit):
    with closing(PostgreSQL(postgresql.url)) as connected:
        connected.fence(SPACE)
        connected.write(SPACE, [ROW])
        yield connected


def test_connections_of_a_busy_moment_are_given_back(postgresql, engine, monkeypatch):
    with ThreadPoolExecutor(4) as pool, psycopg.connect(postgresql.url) as other:
        other.execute("LOCK comity_rows")
        reads = [pool.submit(engine.read, SPACE, [b"k1"]) for _ in range(4)]
        until("all wait", lambda: sessions(postgresql, "wait_event_type = 'Lock'") == 4)
    assert all(each.result() for each in reads)
    assert sessions(postgresql) == 4
    monkeypatch.setattr(_postgresql_pool, "MAX_IDLE_S", 0.05)
    until("one is left", lambda: engine.read(SPACE, [b"k1"]) and sessions(postgresql) == 1)


def test_calls_share_the_only_connection_that_the_server_allows(engine, limit, monkeypatch):
    monkeypatch.setattr(_postgresql_pool, "FULL_SERVER_WAIT_S", 30)
    limit(1)
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda _: engine.write(SPACE, [ROW])[0], range(40)))


def test_start_outlasts_its_timeout_while_the_server_is_full(postgresql, limit, monkeypatch, tmp_path):
    monkeypatch.setattr(_postgresql_pool, "FULL_SERVER_WAIT_S", 0)
    monkeypatch.setattr(disposable, "START_TIMEOUT_S", 0)
    limit(0)
    with pytest.raises(NoConnectionLeft, match="too many connections"):
        PostgreSQL(postgresql.url).list_spaces()
    settings, events = load(None, {"backend": postgresql.url, "data": str(tmp_path)}, {}), []

    def log(event, **_):
        events.append(event)
        limit(1)

    asyncio.run(disposable.with_backend(settings.host_config("0"), settings, log))
    assert events[:2] == ["waiting for the backend", "backend opened"]


@pytest.mark.parametrize("stop", ["terminate", "close stdin"])
def test_process_that_waits_for_a_connection_stops_cleanly(postgresql, limit, tmp_path, stop):
    limit(0)
    command = DisposableProcess(tmp_path, "", "--backend", postgresql.url, "--stop-with-stdin").command
    with Popen(command, cwd=tmp_path, stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True) as process:
        try:
            assert any("waiting for the backend" in line for line in process.stdout)
            if stop == "terminate":
                process.terminate()
            else:
                process.stdin.close()
            assert process.wait(TIMEOUT_S) == 0
            assert "Traceback" not in process.stdout.read()
        finally:
            process.kill()


def test_process_keeps_to_its_limit(postgresql, limit, tmp_path):
    def write(number):
        with redis.Redis.from_url(process.url) as client:
            return [client.incr(f"counter:{number}") for _ in range(10)][-1]

    variables = {"COMITY_BACKEND_CONNECTIONS": "1"}
    process = DisposableProcess(tmp_path, postgresql.url, "--cluster", "limited", environment=variables)
    process.start()
    try:
        process.wait_for("ready node")
        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(write, range(8))) == [10] * 8
        assert sessions(postgresql) == 1
    finally:
        process.kill()
        process.client.close()


@pytest.mark.parametrize("mode", ["session", "transaction"])
def test_two_drivers_share_a_pooler_with_one_server(postgresql, engine, mode):
    with pgbouncer(postgresql, 1, mode) as url, ExitStack() as stack, ThreadPoolExecutor(6) as pool:
        drivers = [stack.enter_context(closing(PostgreSQL(url))) for _ in range(2)]
        assert all(pool.map(lambda each: each.write(SPACE, [ROW])[0], drivers * 6))
        for each in drivers:
            until("the mode is known", lambda each=each: mode == "session" or not each._pool._holds_servers)


def test_pooler_that_ends_the_wait_is_full_and_one_without_postgresql_is_not(postgresql, engine, monkeypatch):
    def failure():
        with pytest.raises(Unavailable) as raised:
            pooled.write(SPACE, [ROW])
        return raised.value

    monkeypatch.setattr(_postgresql_pool, "FULL_SERVER_WAIT_S", 0)
    with pgbouncer(postgresql, 1, "session", wait_s=0.3) as url, closing(PostgreSQL(url)) as pooled:
        with psycopg.connect(url) as other:
            other.execute("SELECT")
            assert repr(failure()) == "NoConnectionLeft('query_wait_timeout')"
        assert pooled.write(SPACE, [ROW]) == [True]
        pooled.close()
        postgresql.primary.stop()
        try:
            until("it is an outage", lambda: not isinstance(failure(), NoConnectionLeft))
        finally:
            postgresql.primary.start()
            postgresql.wait_ready()
        until("it serves again", lambda: pooled.write(SPACE, [ROW]), retry_on=Unavailable)


def test_two_processes_count_and_publish_through_one_server_in_session_mode(postgresql, tmp_path):
    with pgbouncer(postgresql, 1, "session") as url, ExitStack() as stack:
        processes = [DisposableProcess(tmp_path, url, "--cluster", "turns") for _ in range(2)]
        for process in processes:
            process.start()
            stack.callback(process.kill)
            process.wait_for("ready node")
        clients = [stack.enter_context(redis.Redis.from_url(each.url)) for each in processes]
        with ThreadPoolExecutor(4) as pool:
            assert sorted(pool.map(lambda each: each.incr("n"), clients * 10)) == list(range(1, 21))
        subscriber = stack.enter_context(clients[0].pubsub())
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=30)["type"] == "subscribe"
        clients[1].publish("news", "hello")
        assert subscriber.get_message(timeout=30)["data"] == b"hello"
        assert not any("engine failed" in each.log.read_text() for each in processes)
