"""Two-phase commit between two databases of a real PostgreSQL server."""

import asyncio
import multiprocessing
import signal
from contextlib import closing, nullcontext, suppress
from itertools import count

import psycopg
import pytest
from psycopg.rows import dict_row
from tests.integration.commit.bank import query
from tests.integration.commit.transfer import opened, run_sessions_until_killed, run_until_killed, transfer
from tests.support.ledgers import Ledger, failing

import comity
from comity.blocks import (
    ClusterDecisionLog,
    DatabaseParticipant,
    IndeterminateError,
    TransactionAbortedError,
    TwoPhaseCoordinator,
)
from comity.chaos.cluster import Cluster


@pytest.fixture(scope="module", params=["file", "cluster"])
def place(request, tmp_path_factory):
    if request.param == "file":
        yield str(tmp_path_factory.mktemp("commit") / "decisions")
    else:
        with Cluster(1) as cluster:
            cluster.start()
            yield cluster.nodes[0].endpoint.redis_address


def is_killed(bank, place, point, recovers=False, target=run_until_killed):
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        [
            "psycopg",
            "sqlalchemy.orm",
            "sqlalchemy.dialects.postgresql",
            "comity.client",
            "comity.blocks.commit",
        ]
    )
    process = context.Process(target=target, args=(bank.urls, place, point, recovers))
    process.start()
    process.join()
    assert process.exitcode in (0, -signal.SIGKILL)
    return process.exitcode != 0


def recover(bank, place):
    with opened(bank.urls, place) as (*_, log, coordinator):
        assert coordinator.recover().is_complete
        assert log._commits(fence=False) == {}


@pytest.mark.parametrize(
    ("place", "target"),
    [("file", run_until_killed), ("file", run_sessions_until_killed), ("cluster", run_until_killed)],
    indirect=["place"],
    scope="module",
)
def test_total_is_kept_when_the_coordinator_is_killed_at_each_step(bank, place, target):
    prepared, moved = [], []
    for point in count():
        if not is_killed(bank, place, point, target=target):
            break
        prepared.append(len(bank.prepared()))
        recover(bank, place)
        moved.append(bank.moved())
    # The steps: begin twice, read the epoch, prepare twice, decide, commit twice, forget.
    assert prepared == [0] * 7 + [1, 1, 2, 2, 2, 2, 1, 1, 0, 0, 0]
    assert moved == [0] * 11 + [1] * 7
    assert bank.moved() == 1


@pytest.mark.parametrize(("crash_point", "moved", "points"), [(10, 0, 6), (11, 1, 8)])
@pytest.mark.soak_combinations
def test_total_is_kept_when_recovery_is_killed_at_each_step(bank, place, crash_point, moved, points):
    for point in range(points):
        assert is_killed(bank, place, crash_point)
        assert is_killed(bank, place, point, recovers=True)
        recover(bank, place)
        assert bank.moved() == moved


class Teller:
    def __init__(self, bank, driver, log):
        self.east, self.west = (driver.connect(url) for url in bank.urls)
        self.participants = {"east": DatabaseParticipant(self.east), "west": DatabaseParticipant(self.west)}
        self.log, self.coordinator = log, TwoPhaseCoordinator(self.participants, log)

    def transfer(self):
        return transfer(self.coordinator, self.east, self.west)

    def close(self):
        self.east.close()
        self.west.close()


@pytest.fixture
def teller(bank, driver, log):
    with closing(Teller(bank, driver, log)) as teller:
        yield teller


def recover_elsewhere(bank, teller):
    with closing(Teller(bank, psycopg, teller.log)) as other:
        return other.coordinator.recover()


@pytest.mark.parametrize("statement", ["SELECT 1 / 0", "ROLLBACK", "INSERT INTO once VALUES (1), (1)"])
def test_transaction_that_postgresql_aborts_is_a_no_vote(bank, teller, driver, statement):
    with pytest.raises(TransactionAbortedError, match="'west'"), teller.coordinator.transaction() as failed:  # noqa: PT012
        teller.east.cursor().execute("UPDATE account SET balance = 0")
        with suppress(driver.DataError):
            teller.west.cursor().execute(statement)
    assert (bank.moved(), failed.errors) == (0, {})
    teller.west.commit()
    assert (teller.transfer().errors, bank.moved()) == ({}, 1)


def test_recovery_leaves_other_applications_and_logs_alone(bank, teller, tmp_path):
    query(bank.urls[0], "BEGIN; PREPARE TRANSACTION 'payroll'")
    teller.log._record_commit = failing()
    with pytest.raises(IndeterminateError):
        teller.transfer()
    recover(bank, str(tmp_path / "another"))
    assert len(bank.prepared()) == 3
    with psycopg.connect(bank.urls[0], row_factory=dict_row) as east:
        report = TwoPhaseCoordinator({"east": DatabaseParticipant(east)}, teller.log).recover()
    assert (report.errors, len(bank.prepared())) == ({}, 2)
    assert recover_elsewhere(bank, teller).aborted == report.aborted
    query(bank.urls[0], "ROLLBACK PREPARED 'payroll'")
    assert bank.moved() == 0


@pytest.mark.parametrize(("error", "raised"), [(OSError, IndeterminateError), (KeyboardInterrupt,) * 2])
def test_connections_are_free_or_closed_after_an_unknown_outcome(bank, teller, driver, error, raised):
    record = teller.log._record_commit
    teller.log._record_commit = lambda *args: record(*args) and failing(error)()
    with pytest.raises(raised):
        teller.transfer()
    assert bool(teller.east.closed) == (driver is not psycopg)
    report = teller.coordinator.recover() if driver is psycopg else recover_elsewhere(bank, teller)
    assert (report.is_complete, bank.moved()) == (True, 1)


@pytest.mark.parametrize("is_decided", [False, True])
def test_slow_coordinator_agrees_with_recovery(bank, teller, driver, is_decided):
    record = teller.log._record_commit

    def record_slowly(*args):
        is_recorded = is_decided and record(*args)
        recover_elsewhere(bank, teller)
        return is_recorded or record(*args)

    teller.log._record_commit = record_slowly
    with nullcontext() if is_decided else pytest.raises(TransactionAbortedError):
        teller.transfer()
    assert bank.moved() == is_decided
    del teller.log._record_commit
    if driver is psycopg:
        assert (teller.transfer().errors, bank.moved()) == ({}, 1)


def test_commit_outlives_a_crash_of_the_server(server, bank, teller):
    record = teller.log._record_commit
    teller.log._record_commit = lambda *args: server.primary.kill() or record(*args)
    transaction = teller.transfer()
    assert (transaction.outcome, list(transaction.errors)) == ("committed", ["east", "west"])
    assert list(teller.coordinator.recover().errors) == ["east", "west"]
    server.primary.start()
    server.wait_ready()
    assert (recover_elsewhere(bank, teller).committed, bank.moved()) == ((transaction.id,), 1)


def test_connection_in_another_transaction_is_left_alone(bank, teller):
    teller.west.cursor().execute("CREATE TEMPORARY TABLE mine ()")
    with pytest.raises(RuntimeError, match="another transaction"):
        teller.transfer()
    assert list(teller.coordinator.recover().errors) == ["west"]
    teller.west.cursor().execute("SELECT FROM mine")
    teller.west.rollback()
    with teller.coordinator.transaction() as outer, pytest.raises(RuntimeError, match="another transaction"):
        teller.transfer()
    assert (outer.outcome, bank.moved()) == ("committed", 0)


def test_asynchronous_connection_is_rejected(bank):
    async def wrap():
        async with await psycopg.AsyncConnection.connect(bank.urls[0]) as connection:
            DatabaseParticipant(connection)

    with pytest.raises(TypeError, match="asynchronous"):
        asyncio.run(wrap())


def test_embedded_store_keeps_decisions_across_a_restart(tmp_path):
    ledger = Ledger()
    ledger.commit = failing()
    with (
        comity.open(tmp_path / "store") as store,
        TwoPhaseCoordinator({"a": ledger}, ClusterDecisionLog(store, "log")).transaction() as transaction,
    ):
        pass
    del ledger.commit
    with comity.open(tmp_path / "store") as store:
        TwoPhaseCoordinator({"a": ledger}, ClusterDecisionLog(store, "log")).recover()
    assert ledger.committed == [transaction.id]
