"""The PostgreSQL driver with locks, lost connections, a pooler, and a server that cannot write."""

import os
import secrets
import select
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import psycopg
import pytest
from tests.support.pgbouncer import pgbouncer
from tests.support.waiting import until

from comity.chaos.targets.postgresql import PostgreSQL as Server
from comity.chaos.targets.postgresql import find_bin_directory
from comity.protocols.engine.contract import (
    ABSENT,
    ANY,
    Commit,
    EngineError,
    Full,
    Range,
    Rejected,
    Row,
    Space,
    Unavailable,
)
from comity.protocols.engine.core import FUTILE_COMMIT
from comity.server.external import postgresql as driver
from comity.server.external._postgresql_connection import Connection
from comity.server.external.postgresql import PostgreSQL

SESSIONS = "FROM pg_stat_activity WHERE application_name = 'comity'"
ROW = Row(b"k1", b"v", ANY)


@pytest.fixture
def engine(postgresql: Server) -> Iterator[PostgreSQL]:
    with closing(PostgreSQL(postgresql.url)) as connected:
        yield connected


@pytest.fixture
def space(engine: PostgreSQL) -> Space:
    made = Space(secrets.token_hex(10), 9)
    engine.fence(made)
    return made


@contextmanager
def server_setting(server: Server, name: str, value: str) -> Iterator[None]:
    def apply(statement: str) -> None:
        before = server.sql(f"SHOW {name}")
        server.sql(statement)
        server.sql("SELECT pg_reload_conf()")
        until(f"{name} changes", lambda: server.sql(f"SHOW {name}") != before)

    apply(f"ALTER SYSTEM SET {name} = '{value}'")
    try:
        yield
    finally:
        apply(f"ALTER SYSTEM RESET {name}")


@contextmanager
def relay(server: Server, most_bytes: int) -> Iterator[tuple[str, threading.Event]]:
    """Yield a URL for one connection that stalls after `most_bytes`, and an event that tells when it has."""
    stalled, ended = threading.Event(), threading.Event()

    def forward() -> None:
        left, address = most_bytes, (server.primary.host, server.primary.port)
        with listener.accept()[0] as client, socket.create_connection(address) as backend:
            while left and not ended.is_set():
                ready = select.select([client, backend], [], [], 0.1)[0]
                if client in ready:
                    backend.sendall(data := client.recv(min(left, 1 << 16)))
                    left -= len(data)
                if backend in ready:
                    client.sendall(backend.recv(1 << 16))
            stalled.set()
            ended.wait()

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(30)
        pool.submit(forward)
        try:
            yield f"postgresql://comity@127.0.0.1:{listener.getsockname()[1]}/postgres", stalled
        finally:
            ended.set()


@pytest.mark.parametrize(
    ("state", "meaning"),
    [
        ("40001", Unavailable),
        ("40003", EngineError),
        ("53100", Full),
        ("53200", Unavailable),
        ("42501", Rejected),
    ],
)
def test_error_is_definite_only_if_sqlstate_says_so(
    engine: PostgreSQL, state: str, meaning: type[EngineError]
) -> None:
    with pytest.raises(EngineError) as raised:
        engine._run([f"DO $$ BEGIN RAISE SQLSTATE '{state}'; END $$"], {}, writes=True)
    assert raised.type is meaning


@pytest.mark.parametrize("isolation", ["read\\ committed", "repeatable\\ read", "serializable"])
def test_commit_sees_the_write_that_it_waited_for(postgresql: Server, space: Space, isolation: str) -> None:
    url = f"{postgresql.url}?options=--default_transaction_isolation%3D{isolation.replace(' ', '%20')}"
    commit = Commit({b"k2": ABSENT}, [Range(b"k", b"l")], [], [ROW])
    with closing(PostgreSQL(url)) as engine, ThreadPoolExecutor(1) as pool:
        with psycopg.connect(postgresql.url) as other:  # It only locks the fence row, as older releases do.
            other.execute("SELECT FROM comity_spaces WHERE space = %s FOR UPDATE", [space.name])
            other.execute("INSERT INTO comity_rows VALUES (%s, 'k2', '', txid_current())", [space.name])
            waiting = pool.submit(engine.commit, space, commit)
            until("it waits", lambda: other.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
        assert waiting.result() == [b"k2", b"k"]


def test_node_that_stalls_while_sending_holds_no_lock(
    postgresql: Server, engine: PostgreSQL, space: Space
) -> None:
    with ThreadPoolExecutor(1) as pool, relay(postgresql, 90_000) as (url, stalled):
        sending = pool.submit(PostgreSQL(url).write, space, [Row(b"k1", bytes(100_000), ANY)])
        assert stalled.wait(30)
        until(
            "its transaction begins", lambda: postgresql.sql(f"SELECT 1 {SESSIONS} AND xact_start <= now()")
        )
        assert engine.write(space, [ROW]) == [True]
    assert type(sending.exception()) is EngineError
    assert engine.read(space, [b"k1"])[0].value == ROW.value


@pytest.mark.parametrize("noticed", [True, False])
def test_connection_that_was_closed_while_idle_fails_no_call(
    postgresql: Server, engine: PostgreSQL, space: Space, monkeypatch: pytest.MonkeyPatch, noticed: bool
) -> None:
    monkeypatch.setattr(driver, "TRUSTED_IDLE_S", 1000 if noticed else 0)
    if not noticed:  # As if a firewall had dropped the connection.
        monkeypatch.setattr(Connection, "has_input", lambda _: False)
    for call in (lambda: engine.write(space, [ROW])[0], lambda: engine.snapshot(space, [b"k1"], [])):
        assert postgresql.sql(f"SELECT pg_terminate_backend(pid) {SESSIONS}")
        until("the session ends", lambda: not postgresql.sql(f"SELECT 1 {SESSIONS}"))
        assert call()


def test_cancelled_wait_for_a_standby_is_an_unknown_outcome(
    postgresql: Server, engine: PostgreSQL, space: Space
) -> None:
    def cancels_a_write() -> bool:
        writing = pool.submit(engine.write, space, [ROW])
        cancel = f"SELECT pg_cancel_backend(pid) {SESSIONS} AND wait_event = 'SyncRep'"
        until("the write ends", lambda: postgresql.sql(cancel) or writing.done())
        if error := writing.exception():
            assert type(error) is EngineError
        return "synchronous replication" in str(error)

    with server_setting(postgresql, "synchronous_standby_names", "absent"), ThreadPoolExecutor(1) as pool:
        until("commits wait for the standby", cancels_a_write)


def test_read_only_primary_serves_reads_and_says_why_writes_fail(
    postgresql: Server, engine: PostgreSQL, space: Space
) -> None:
    engine.write(space, [ROW])
    with server_setting(postgresql, "default_transaction_read_only", "on"):
        engine.close()
        (row,) = engine.snapshot(space, [b"k1"], [])
        assert engine.commit(space, Commit({b"k1": row.version}, [], [], [])) == []
        with pytest.raises(Rejected, match="default_transaction_read_only is on"):
            engine.write(space, [ROW])
        with pytest.raises(Rejected, match="default_transaction_read_only is on"):
            engine.commit(space, FUTILE_COMMIT)
        assert engine.read(space, [b"k1"]) == [row]
        assert "all writes fail now" in " ".join(engine.inspect().remarks)
    assert engine.commit(space, FUTILE_COMMIT)
    assert engine.write(space, [ROW]) == [True]


def test_standby_serves_nothing_until_it_is_promoted(postgresql: Server, space: Space) -> None:
    primary = postgresql.primary
    with pgbouncer(postgresql) as pooled_url:  # This may skip the test, so it comes before any change.
        primary.stop()
        (primary.data / "standby.signal").touch()
        primary.start()
        postgresql.wait_ready()
        try:
            for url in (postgresql.url, pooled_url):
                with pytest.raises(Unavailable, match="only a standby"):
                    PostgreSQL(url).snapshot(space, [b"k1"], [])
                with pytest.raises(Unavailable, match="only a standby"):
                    PostgreSQL(url).write(space, [ROW])
        finally:
            postgresql.sql("SELECT pg_promote()")
        with closing(PostgreSQL(pooled_url)) as engine:
            assert engine.write(space, [ROW]) == [True]


def test_pooler_without_a_server_is_left_out_until_the_other_host_fails(postgresql, space):
    with pgbouncer(postgresql, pool_size=1) as first, ExitStack() as stack:
        second = stack.enter_context(pgbouncer(postgresql))
        engine = PostgreSQL(f"{first.removesuffix('/postgres')},{second.partition('@')[2]}")
        with psycopg.connect(first) as other:
            other.execute("SELECT")  # This takes the pooler's only session, but logins still work.
            assert engine.write(space, [ROW]) == [True]
        stack.close()
        until("the first host serves", lambda: engine.read(space, [b"k1"]), retry_on=Unavailable)
        engine.close()


def test_role_without_a_schema_is_told_how_to_get_one(postgresql):
    postgresql.sql("CREATE SCHEMA closed; GRANT USAGE ON SCHEMA closed TO comity")
    for schema in ("closed", "absent"):
        with pytest.raises(Rejected, match="CREATE SCHEMA AUTHORIZATION"):
            PostgreSQL(f"{postgresql.url}?options=--search_path%3D{schema}").fence(Space("new", 1))


def use_every_call(engine: PostgreSQL, space: Space) -> None:
    engine.fence(space)
    engine.write(space, [ROW, Row(b"k2", b"v", ABSENT)])
    engine.read(space, [b"k1"])
    engine.scan(space, b"k", b"l", 1)
    versions = {row.place: row.version for row in engine.snapshot(space, [b"k1"], [Range(b"k2", b"k3")])}
    commit = Commit(versions, [Range(b"k2", b"k3")], [Range(b"k2", b"k3")], [Row(b"k1", None, ANY)])
    assert engine.commit(space, commit) == []
    assert engine.commit(space, commit)


def test_pooled_session_keeps_no_state(postgresql: Server, engine: PostgreSQL, space: Space) -> None:
    state = """SELECT name, setting FROM pg_settings UNION ALL SELECT name, '' FROM pg_prepared_statements
        UNION ALL SELECT name, '' FROM pg_cursors UNION ALL SELECT 'session', pg_backend_pid()::text"""
    with (
        pgbouncer(postgresql, pool_size=1) as url,
        psycopg.connect(url, autocommit=True, application_name="other") as other,
        closing(PostgreSQL(url)) as pooled,
    ):
        other.execute("DO $$ BEGIN END $$")  # Loading PL/pgSQL adds its settings to the list.
        before = other.execute(state).fetchall()
        for _ in range(6):
            use_every_call(pooled, space)
        assert pooled.inspect() == engine.inspect()
        assert other.execute(state).fetchall() == before


@pytest.mark.parametrize("analysed", [False, True])
def test_calls_read_only_their_own_rows_whatever_the_statistics(postgresql: Server, analysed: bool) -> None:
    schema, space = f"plans_{analysed}".lower(), Space("new", 9)
    postgresql.sql(f"CREATE SCHEMA {schema} AUTHORIZATION comity")
    engine = PostgreSQL(f"{postgresql.url}?options=--search_path%3D{schema}")

    def rows_read() -> int:
        engine.close()  # A session reports its counters when it ends.
        until("the session ends", lambda: not postgresql.sql(f"SELECT 1 {SESSIONS}"))
        relations = f"pg_class WHERE relnamespace = '{schema}'::regnamespace"
        return int(postgresql.sql(f"SELECT sum(pg_stat_get_tuples_returned(oid)) FROM {relations}")[0][0])

    engine.fence(Space("old", 9))
    engine.write(Space("old", 9), [ROW])
    if analysed:
        postgresql.sql(f"ANALYZE {schema}.comity_rows")
    postgresql.sql(
        f"ALTER TABLE {schema}.comity_rows SET (autovacuum_enabled = off);"
        f"INSERT INTO {schema}.comity_rows "
        "SELECT 'new', 'k9' || int4send(n), '', 1 FROM generate_series(1, 500) n"
    )
    before = rows_read()
    use_every_call(engine, space)
    assert 0 < rows_read() - before < 100


def test_version_does_not_depend_on_the_transaction_id_which_a_restore_resets(postgresql, engine, space):
    ((last,),) = postgresql.sql("SELECT txid_current()")
    postgresql.sql(f"INSERT INTO comity_rows VALUES ('{space.name}', 'k1', 'restored', {last + 2})")
    (restored,) = engine.read(space, [b"k1"])
    committed = engine.commit(space, Commit({}, [], [], [ROW]))
    assert engine.write(space, [restored]) == [False]
    assert engine.read(space, [b"k1"])[0].version == committed.version


def test_url_may_set_the_connect_timeout(postgresql):
    with closing(PostgreSQL(f"{postgresql.url}?connect_timeout=10")) as engine:
        assert engine.inspect()
    with pytest.raises(ValueError, match="whole number of seconds"):
        PostgreSQL(f"{postgresql.url}?connect_timeout=soon")


def test_base_backup_is_no_standby(postgresql, engine, tmp_path):
    command = [find_bin_directory() / "pg_basebackup", "-d", postgresql.url, "-D", tmp_path, "-r32", "-cfast"]
    with subprocess.Popen(command, start_new_session=True) as backup:
        try:
            until("it streams", lambda: len(postgresql.sql("SELECT 1 FROM pg_stat_replication")) == 2)
            assert "no standby is connected" in engine.inspect().loss
        finally:
            os.killpg(backup.pid, signal.SIGKILL)


def test_listing_gets_only_the_start_of_a_value(engine, space):
    engine.write(space, [Row(b"k1", b"a" * 9999, ANY), Row(b"k2", b"b" * 9999, ANY), Row(b"k3", b"", ANY)])
    found = engine.scan_headers(space, Range(b"k", b"l"), 9, 2, [b"b"])
    assert [row.value for row in found] == [b"aa", b"b" * 9999, b""]
    found = engine.scan_headers(space, Range(b"k", b"l"), 9, 2, ())
    assert [row.value for row in found] == [b"aa", b"bb", b""]
    assert engine.read_headers(space, [b"k2", b"k4"], 2) == [found[1], *engine.read(space, [b"k4"])]


@pytest.mark.soak
def test_refusal_of_the_primary_is_reported_although_a_standby_answers(postgresql):
    with Server(2) as pair:
        (pair.primary.data / "pg_hba.conf").write_text("local all postgres trust\n")
        pair.sql("SELECT pg_reload_conf()")
        for nodes in (pair.nodes, pair.nodes[::-1]):
            hosts = ",".join(f"{node.host}:{node.port}" for node in nodes)
            with pytest.raises(Unavailable, match="no pg_hba"):
                PostgreSQL(f"postgresql://comity@{hosts}/postgres").inspect()


@pytest.mark.soak
def test_stop_before_wraparound_asks_for_vacuum(postgresql):
    with Server(1) as server, closing(PostgreSQL(f"{server.url}?options=--post_auth_delay%3D0")) as engine:
        engine.fence(space := Space("old", 1))
        server.sql("ALTER SYSTEM SET post_auth_delay = 600")  # This holds up autovacuum.
        server.sql("CHECKPOINT")
        server.primary.stop()
        server._run("pg_resetwal", "-f", "-u", 700, "-x", 2**31 - 2**20, server.primary.data)
        server.primary.start()
        until("it is up", engine.inspect, retry_on=Unavailable)
        with pytest.raises(Rejected, match="wraparound") as raised:
            engine.write(space, [ROW])
        assert raised.type is Rejected
        assert "VACUUM" in str(raised.value)
