"""What a caller of the coordinator sees. `test_interleavings.py` tests the protocol."""

import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count

import pytest
from tests.support.ledgers import HashStore, Ledger, failing

from comity.blocks import (
    ClusterDecisionLog,
    DatabaseParticipant,
    FileDecisionLog,
    IndeterminateError,
    TransactionAbortedError,
    TwoPhaseCoordinator,
)


class Bank:
    def __init__(self, log=None):
        self.a, self.b = Ledger(), Ledger()
        self.log = log or ClusterDecisionLog(HashStore(), "decisions")
        self.coordinator = TwoPhaseCoordinator({"a": self.a, "b": self.b}, self.log)

    def transact(self, *names):
        with self.coordinator.transaction(*names) as self.last:
            return self.last


@pytest.fixture
def bank():
    return Bank()


def test_commit_reaches_the_named_participants_and_is_forgotten(bank):
    both, one = bank.transact(), bank.transact("b")
    assert (bank.a.committed, bank.b.committed) == ([both.id], [both.id, one.id])
    assert (both.outcome, both.errors, len(both.id)) == ("committed", {}, 56)
    assert bank.coordinator.recover().committed == ()


def test_error_in_the_block_aborts_and_propagates(bank):
    with pytest.raises(KeyError), bank.coordinator.transaction() as transaction:
        raise KeyError
    assert (transaction.outcome, bank.a.aborted, bank.b.aborted) == ("aborted", *[[transaction.id]] * 2)


@pytest.mark.parametrize("prepare", [lambda _: False, lambda _: None, lambda _: "no", failing()])
def test_only_true_is_a_yes_vote(bank, prepare):
    bank.b.prepare = prepare
    with pytest.raises(TransactionAbortedError, match="'b'"):
        bank.transact()
    assert (bank.a.prepared, bank.a.committed) == ([], [])


def test_failed_begin_aborts_only_those_that_began(bank):
    ended = []
    bank.a.end, bank.b.end, bank.b.begin = ended.append, ended.append, failing(KeyError)
    with pytest.raises(KeyError):
        bank.transact()
    assert (len(ended), bank.a.aborted, bank.b.aborted) == (1, ended, [])


def test_failure_after_the_decision_is_a_commit_that_waits_for_every_participant(bank, caplog):
    bank.a.commit = failing()
    transaction = bank.transact()
    assert (transaction.outcome, list(transaction.errors)) == ("committed", ["a"])
    assert "run recover()" in caplog.text
    report = TwoPhaseCoordinator({"b": bank.b}, bank.log).recover()
    assert (report.is_complete, report.missing) == (False, ("a",))
    report = bank.coordinator.recover()
    assert (report.is_complete, list(report.errors)) == (False, ["a"])
    del bank.a.commit
    report = bank.coordinator.recover()
    assert (report.is_complete, report.committed, bank.a.committed) == (
        True,
        (transaction.id,),
        [transaction.id],
    )


@pytest.mark.parametrize("answer", [None, "text", [b"bytes"]])
def test_wrong_list_of_transactions_in_doubt_keeps_the_decision(bank, answer):
    bank.a.commit, bank.a.in_doubt = failing(), lambda: answer
    transaction = bank.transact()
    assert isinstance(bank.coordinator.recover().errors["a"], TypeError)
    assert bank.coordinator.recover().committed == (transaction.id,)


def test_unconfirmed_decision_is_unknown_until_recovery(bank):
    bank.log._record_commit = failing()
    with pytest.raises(IndeterminateError, match="may have committed"):
        bank.transact()
    assert (bank.last.outcome, bank.a.prepared) == ("unknown", [bank.last.id])
    assert bank.coordinator.recover().aborted == (bank.last.id,)


def test_recovery_with_nothing_in_doubt_does_not_disturb_a_transaction(bank):
    def prepare(transaction_id):
        bank.coordinator.recover()
        return Ledger.prepare(bank.a, transaction_id)

    bank.a.prepare = prepare
    assert bank.transact().outcome == "committed"


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_interrupt_at_any_line_is_atomic(tmp_path, restarts):
    def interrupt(frame, event, _):
        nonlocal left
        if "blocks/commit/" not in frame.f_code.co_filename or "tests/" in frame.f_code.co_filename:
            return None
        # A signal cannot come between the end of a `with` block and the release of its lock.
        if event == "line" and (frame, frame.f_lineno) not in seen:
            seen.add((frame, frame.f_lineno))
            if (left := left - 1) == -1:
                raise KeyboardInterrupt
        return interrupt

    outcomes = set()
    for line in count():
        bank, left, seen = Bank(FileDecisionLog(tmp_path / str(line))), line, set()
        before = sys.gettrace()
        sys.settrace(interrupt)
        try:
            with suppress(KeyboardInterrupt):
                bank.transact()
        finally:
            sys.settrace(before)
        if restarts:
            bank.log.close()
        with FileDecisionLog(tmp_path / str(line)) if restarts else bank.log as log:
            assert TwoPhaseCoordinator({"a": bank.a, "b": bank.b}, log).recover().is_complete
        assert (bank.a.prepared, bank.b.prepared, bank.a.committed) == ([], [], bank.b.committed)
        if hasattr(bank, "last"):
            outcomes.add((bank.last.outcome, bool(bank.a.committed)))
        if left >= 0:
            break
    assert outcomes == {("aborted", False), ("unknown", False), ("unknown", True), ("committed", True)}


def test_threads_share_a_coordinator_and_a_file(tmp_path):
    def transact(_):
        with bank.coordinator.transaction() as transaction:
            return transaction.id

    with FileDecisionLog(tmp_path / "log") as log, ThreadPoolExecutor(4) as pool:
        bank = Bank(log)
        assert (
            sorted(set(pool.map(transact, range(40)))) == sorted(bank.a.committed) == sorted(bank.b.committed)
        )


class AsyncLedger(Ledger):
    async def commit(self, transaction_id): ...


@pytest.mark.parametrize(
    ("participants", "error", "message"),
    [
        ([Ledger()], TypeError, "must be a dict"),
        ({}, ValueError, "must not be empty"),
        ({1: Ledger()}, TypeError, "must be a string"),
        ({"a": Ledger}, TypeError, "not the class"),
        ({"a": object()}, TypeError, "no method prepare"),
        ({"a": AsyncLedger()}, TypeError, "must not be async"),
    ],
)
def test_wrong_participants_are_rejected(bank, participants, error, message):
    with pytest.raises(error, match=message):
        TwoPhaseCoordinator(participants, bank.log)


def test_wrong_log_name_or_connection_is_rejected(bank):
    with pytest.raises(TypeError, match="FileDecisionLog"):
        TwoPhaseCoordinator({"a": bank.a}, "decisions.log")
    for name in "c", ["a"]:
        with pytest.raises(ValueError, match="unknown participant"):
            bank.transact(name)
    with closing(sqlite3.connect(":memory:")) as connection:
        with pytest.raises(TypeError, match=r"sqlite3\.Connection does not support two-phase commit"):
            DatabaseParticipant(connection)
        with pytest.raises(TypeError, match="wrap a connection"):
            TwoPhaseCoordinator({"a": connection}, bank.log)
