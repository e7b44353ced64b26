"""Commits to PostgreSQL whose reply is replaced by an error, or whose request never arrives in full."""

import secrets
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import psycopg
import pytest
from tests.support.waiting import until

from comity.protocols.engine.contract import ANY, EngineError, Row, Space, Unavailable
from comity.server.external._postgresql_functions import Routines
from comity.server.external.postgresql import PostgreSQL

ROW = Row(b"k1", b"unlucky", ANY)
COMMITTED = b"C\0\0\0\x0bCOMMIT\0"


@pytest.fixture(params=["direct", "pooled"])
def url(request, postgresql):
    return postgresql.url if request.param == "direct" else request.getfixturevalue("pooled_url")


@pytest.fixture
def engine(url):
    with closing(PostgreSQL(url)) as connected:
        yield connected


@pytest.fixture
def space(engine):
    made = Space(secrets.token_hex(10), 9)
    engine.fence(made)
    return made


@contextmanager
def tampered(url, request=bytes, reply=bytes):
    """Yield a driver with one connection, on which two functions change the write of `ROW` and its reply."""
    ended, address = threading.Event(), urlsplit(url)

    def forward():
        has_written = False
        with (
            listener.accept()[0] as client,
            socket.create_connection((address.hostname, address.port)) as server,
        ):
            while not ended.is_set():
                for source in select.select([client, server], [], [], 0.01)[0]:
                    if not (data := source.recv(1 << 16)):
                        ended.wait()
                    elif source is client:
                        has_written |= ROW.value in data
                        server.sendall(request(data) if has_written else data)
                    else:
                        client.sendall(reply(data) if has_written else data)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(30)
        pool.submit(forward)
        try:
            yield PostgreSQL(f"postgresql://comity@127.0.0.1:{listener.getsockname()[1]}/postgres")
        finally:
            ended.set()


@pytest.mark.parametrize("kept", [b"", COMMITTED], ids=["instead of its result", "after its result"])
@pytest.mark.parametrize(
    "error", ["ERROR 57014", "ERROR 53100", "ERROR 53200", "ERROR 25006", "ERROR 42883", "FATAL 57P05"]
)
def test_error_that_follows_a_commit_is_never_a_definite_failure(url, engine, space, kept, error):
    fields = "S{0}\0V{0}\0C{1}\0Mtoo late\0\0".format(*error.split()).encode()
    message = b"E" + (len(fields) + 4).to_bytes(4) + fields
    with tampered(url, reply=lambda data: data.replace(COMMITTED, kept + message)) as unlucky:
        try:
            outcome = unlucky.write(space, [ROW])
        except EngineError as failure:
            outcome = type(failure)
    assert engine.read(space, [ROW.place])[0].value == ROW.value
    assert outcome == ([True] if kept else EngineError)


@pytest.mark.parametrize(
    "lost", [b"COMMIT\0", pytest.param(b"FETCH comity_response", marks=pytest.mark.soak)]
)
def test_client_that_vanishes_with_the_lock_loses_it(url, engine, space, lost, monkeypatch):
    if lost.startswith(b"FETCH"):  # Only a commit without a function has that statement.
        monkeypatch.setattr(Routines, "_find_calls", lambda *_, creates: {})
    with tampered(url, request=lambda data: data.rpartition(lost)[0]) as unlucky:
        with pytest.raises(EngineError, match="did not respond"):
            unlucky.write(space, [ROW])
        until("writes work", lambda: engine.write(space, [Row(b"k2", b"", ANY)]), 10, retry_on=Unavailable)
        assert engine.read(space, [ROW.place])[0].value is None


def test_client_that_vanishes_with_a_key_that_nobody_needs_loses_it(postgresql, monkeypatch):
    monkeypatch.setattr("comity.server.external._postgresql_connection.STALL_CHECK_INTERVAL_S", 0)
    space, other = Space("unneeded", 9), [Row(b"k2", b"", ANY)]
    with (
        closing(PostgreSQL(postgresql.url)) as engine,
        ThreadPoolExecutor(1) as pool,
        tampered(postgresql.url, request=lambda data: data.rpartition(b"COMMIT\0")[0]) as unlucky,
    ):
        engine.fence(space)
        assert engine.write(space, other) == unlucky.write(space, other) == [True]
        pool.submit(unlucky.write, space, [ROW])
        locks = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory'"
        until("it has its locks", lambda: postgresql.sql(locks))
        until("it loses them", lambda: engine.write(space, other) and not postgresql.sql(locks), pause_s=0.2)


def test_operator_who_holds_the_lock_keeps_it(postgresql, engine, space):
    with psycopg.connect(postgresql.url, application_name="comity") as operator:
        operator.execute("SELECT FROM comity_spaces WHERE space = %s FOR UPDATE", [space.name])
        with pytest.raises(Unavailable):
            engine.write(space, [ROW])
        engine.fence(Space("other", 1))
        assert operator.execute("SELECT 1").fetchall() == [(1,)]
