"""The PostgreSQL driver on a fake libpq, with failures that a real server does not produce on demand."""

import os
from types import SimpleNamespace

import pytest

from comity.protocols.engine.contract import EngineError, Rejected, Space, TooLarge, Unavailable

pytestmark = pytest.mark.slow

SPACE = Space("space", 9)
CALLS = (b"INSERT INTO comity_spaces", b"SELECT to_regclass")
"""How the main statements of `fence` and `list_spaces` begin."""
LOST, SILENT = "lost", "silent"


class Session:
    """Stands for both psycopg's connection and libpq's."""

    closed = is_sending = False
    backend_pid = 0

    def __init__(self, server, host):
        self.server, self.host, self.socket, self.pgconn = server, host.encode(), server.silent_file, self
        self.faults = []
        """One for each result that has not been taken."""

    def enter_pipeline_mode(self):
        pass

    def add_notice_handler(self, handler):
        self.on_notice = handler

    def close(self):
        self.closed = True

    def send_query_params(self, statement, *_):
        self.faults.append(self.server.fault(self.host, statement))
        if statement.startswith(CALLS):
            self.server.called.append(self.host)

    def pipeline_sync(self):
        self.faults.append(None)
        self.is_sending = True

    def flush(self):
        """The results arrive during this call, so the socket never becomes readable."""
        self.is_sending = False

    def is_busy(self):
        return self.is_sending or self.faults[0] == SILENT

    def get_result(self):
        if self.faults[0] == LOST:
            return None
        fault, statuses = self.faults.pop(0) or "", self.server.psycopg.pq.ExecStatus
        if fault.startswith("WARNING"):
            self.on_notice(SimpleNamespace(sqlstate=fault.split()[1], message_primary=fault))
        return SimpleNamespace(
            status=statuses.FATAL_ERROR if fault.startswith(("ERROR", "FATAL")) else statuses.TUPLES_OK,
            error_field=dict(zip(b"VCR", fault.encode().split(), strict=False)).get,
            get_error_message=lambda _: fault,
            get_value=lambda *_: b"\0",
        )


@pytest.fixture
def module():
    pytest.importorskip("psycopg")
    from comity.server.external import postgresql

    return postgresql


@pytest.fixture
def server(module, monkeypatch):
    """`fault` may return `LOST`, `SILENT`, or a severity with its SQLSTATE and source function."""
    import psycopg

    pipe = os.pipe()
    fake = SimpleNamespace(psycopg=psycopg, silent_file=pipe[0], called=[], fault=lambda *_: None)
    monkeypatch.setattr(psycopg, "connect", lambda host, **_: Session(fake, host.split(",")[0]))
    monkeypatch.setattr("comity.server.external._postgresql_connection._decode_rows", lambda _: [(False,)])
    monkeypatch.setattr(module, "PATIENCE_S", 0)
    monkeypatch.setattr("comity.server.external._postgresql_hosts.PATIENCE_S", 0)
    monkeypatch.setattr("comity.server.external._postgresql_pool.FULL_SERVER_WAIT_S", 0)
    monkeypatch.setattr("comity.server.external._postgresql_pool.RETRY_S", 0)
    monkeypatch.setattr(module, "TRUSTED_IDLE_S", 3600)
    yield fake
    for end in pipe:
        os.close(end)


def failure_of(call, *arguments):
    try:
        call(*arguments)
    except EngineError as error:
        return next(
            each for each in (TooLarge, Rejected, Unavailable, EngineError) if isinstance(error, each)
        )
    return None


@pytest.mark.parametrize(
    ("fault", "of_write", "of_read"),
    [
        (LOST, EngineError, Unavailable),
        (SILENT, EngineError, Unavailable),
        ("FATAL 57P01", EngineError, Unavailable),
        ("ERROR 08P01", EngineError, Unavailable),
        ("FATAL 57P05", Unavailable, Unavailable),
        ("ERROR 54000 index_form_tuple", TooLarge, TooLarge),
        ("ERROR 54000 GetNewTransactionId", Rejected, Rejected),
        ("ERROR 53200 GetNewMultiXactId", Unavailable, Unavailable),
        ("WARNING 57P01", EngineError, None),
        ("WARNING 01P01", None, None),
    ],
)
def test_write_in_doubt_at_any_step_is_unknown_and_sent_once(module, server, fault, of_write, of_read):
    driver = module.connect("postgresql://a")
    for step in (b"BEGIN", b"SELECT pg_is_in_recovery", CALLS, b"COMMIT"):
        server.fault = lambda *_: None
        driver.fence(SPACE)  # Only a call on a reused connection may be repeated.
        server.called.clear()
        server.fault = lambda _, statement, step=step: statement.startswith(step) and fault
        expected = EngineError if of_write and step == b"COMMIT" else of_write
        assert failure_of(driver.fence, SPACE) is expected, step
        assert len(server.called) == 1 or expected is Unavailable
        assert failure_of(driver.list_spaces) is of_read, step


def test_write_is_not_sent_to_a_pooler_without_a_server(module, server):
    server.fault = lambda *_: SILENT
    assert failure_of(module.connect("postgresql://a").fence, SPACE) is Unavailable
    assert not server.called


def test_write_returns_to_a_failed_host_once_the_other_is_read_only(module, server):
    driver = module.connect("postgresql://?host=a,b")
    server.fault = lambda host, _: host == b"a" and LOST
    driver.fence(SPACE)
    server.fault = lambda host, statement: host == b"b" and statement.startswith(CALLS) and "ERROR 25006"
    driver.fence(SPACE)
    assert server.called == [b"b", b"b", b"a"]


@pytest.mark.parametrize(
    ("other", "roles"), [("timeout", ["read-write"]), ("in hot standby", ["read-write", "primary", "any"])]
)
def test_other_roles_are_tried_only_if_a_host_has_one(module, monkeypatch, server, other, roles):
    tried = []

    def refuse(target_session_attrs, **_):
        tried.append(target_session_attrs)
        raise server.psycopg.OperationalError(f"{other}\n- host: a: wrong password\n- host: b: {other}")

    monkeypatch.setattr(server.psycopg, "connect", refuse)
    with pytest.raises(Unavailable, match="wrong password"):
        module.connect("postgresql://?host=a,b").list_spaces()
    assert tried == roles


@pytest.mark.parametrize(
    ("standbys", "names", "commit", "loses", "words"),
    [
        ("quorum", "ANY 1 (a)", "on", False, "writes block while no standby confirms"),
        ("quorum quorum", "ANY 1 (a, b)", "on", True, "has not confirmed them"),
        ("hidden", "a", "remote_apply", False, "pg_read_all_stats"),
        ("", "", "on", False, "no standby is connected"),
        ("", "a", "on", False, "which is the case now"),
    ],
)
def test_standbys_decide_whether_a_failover_loses_writes(module, standbys, names, commit, loses, words):
    settings = {"server_version": "15", "fsync": "on", "full_page_writes": "on", "standbys": standbys}
    settings |= {"synchronous_standby_names": names, "synchronous_commit": commit}
    found = module.durability_findings(settings)
    assert found.loses == loses
    assert words in " ".join([found.loss, *found.remarks])
