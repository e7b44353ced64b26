"""The file of decisions: its stored form, crashes, damage, ownership and size."""

import copy
import os
import stat

import pytest
from tests.support.ledgers import Ledger, failing

from comity.blocks import (
    DecisionLogError,
    FileDecisionLog,
    IndeterminateError,
    TransactionAbortedError,
    TwoPhaseCoordinator,
)
from comity.blocks.commit import file_log

STORED = (
    b'8ab068cb {"format":1,"id":"0123456789abcdef","commits":{"t1":["east"]}}\n',
    b'75198593 {"commits":{"t2":["east","w\\u00e9st"]},"forget":["t1"]}\n',
)
"""Users have files of this form, so every later release must read it."""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "decisions"


def commits_in(path, data):
    path.write_bytes(data)
    with FileDecisionLog(path) as log:
        return log._commits(fence=False)


def transact(coordinator):
    with coordinator.transaction() as transaction:
        return transaction


def test_stored_form_is_read_and_written(path):
    assert commits_in(path, b"".join(STORED)) == {"t2": ["east", "wést"]}
    path.write_bytes(STORED[0])
    with FileDecisionLog(path) as log:
        log._forget("t1")
        log._record_commit("t2", ["east", "wést"], 0)
        assert (log.id, path.read_bytes()) == ("0123456789abcdef", b"".join(STORED))


@pytest.mark.slow
def test_torn_last_line_is_dropped(path):
    for size in range(len(STORED[1])):
        start, end = STORED[1][:size], STORED[1][size + 1 :]
        for tail in start, start + bytes(len(end) + 1), bytes(size + 1) + end:
            assert commits_in(path, STORED[0] + tail) == {"t1": ["east"]}
    assert path.read_bytes() == STORED[0]


def test_damaged_file_is_rejected_and_left_alone(path):
    whole = b"".join(STORED)
    for at in range(len(whole)):
        damaged = whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]
        with pytest.raises(DecisionLogError, match="damaged"):
            commits_in(path, damaged)
        assert path.read_bytes() == damaged


def test_newer_format_is_rejected(path):
    with pytest.raises(DecisionLogError, match="upgrade comity"):
        commits_in(path, file_log._encode({"format": 2}))


def test_file_has_one_owner(path, monkeypatch):
    (link := path.with_name("link")).symlink_to(path)
    with FileDecisionLog(path) as log:
        coordinator = TwoPhaseCoordinator({"a": Ledger()}, log)
        for name in path, link:
            with pytest.raises(DecisionLogError, match="in use"):
                FileDecisionLog(name)
        with pytest.raises(TypeError, match="cannot be copied"):
            copy.copy(log)
        with monkeypatch.context() as forked:
            forked.setattr(os, "getpid", lambda: 0)
            with pytest.raises(DecisionLogError, match="another process"):
                coordinator.recover()
    log.close()
    with pytest.raises(TransactionAbortedError, match="closed"):
        transact(coordinator)
    FileDecisionLog(path).close()


def test_name_and_decision_are_synced_before_any_commit(path, monkeypatch):
    events, ledger = [], Ledger()
    for name in "fsync", "fdatasync":
        monkeypatch.setattr(
            file_log.file_calls, name, lambda fd: events.append(stat.S_ISDIR(os.fstat(fd).st_mode))
        )
    ledger.commit = lambda _: events.append("commit")
    with FileDecisionLog(path) as log:
        assert events[:2] == [False, True]
        events.clear()
        transact(TwoPhaseCoordinator({"a": ledger}, log))
        assert events == [False, "commit"]


def test_decision_whose_sync_failed_is_not_used_until_it_is_durable(path, monkeypatch):
    ledger = Ledger()
    with FileDecisionLog(path) as log:
        coordinator = TwoPhaseCoordinator({"a": ledger}, log)
        with monkeypatch.context() as broken:
            for name in "fsync", "fdatasync":
                broken.setattr(file_log.file_calls, name, failing(OSError("no space")))
            with pytest.raises(IndeterminateError):
                transact(coordinator)
            with pytest.raises(TransactionAbortedError):
                transact(coordinator)
            with pytest.raises(OSError, match="no space"):
                coordinator.recover()
        assert not ledger.committed
        assert list(coordinator.recover().committed) == ledger.committed != []


def test_file_stays_small_and_keeps_unfinished_commits(path, monkeypatch):
    monkeypatch.setattr(file_log, "_MAX_APPENDED_BYTES", 1000)
    stuck = Ledger()
    stuck.commit = failing()
    with FileDecisionLog(path) as log:
        unfinished = transact(TwoPhaseCoordinator({"stuck": stuck}, log))
        for _ in range(40):
            transact(TwoPhaseCoordinator({"a": Ledger()}, log))
            assert path.stat().st_size < 1400
    assert commits_in(path, path.read_bytes()) == {unfinished.id: ["stuck"]}


def test_new_file_leaves_the_transactions_of_a_lost_one_alone(path):
    ledger = Ledger()
    ledger.commit = failing()
    with FileDecisionLog(path) as log:
        transaction = transact(TwoPhaseCoordinator({"a": ledger}, log))
    path.unlink()
    with FileDecisionLog(path) as log:
        TwoPhaseCoordinator({"a": ledger}, log).recover()
    assert ledger.prepared == [transaction.id]
