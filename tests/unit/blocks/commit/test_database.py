"""The adapter with a driver that has only what PEP 249 specifies. The integration tests use psycopg."""

import pytest
from tests.support.ledgers import HashStore, failing

from comity.blocks import (
    ClusterDecisionLog,
    DatabaseParticipant,
    TransactionAbortedError,
    TwoPhaseCoordinator,
)


class NotSupportedError(Exception):
    pass


class Connection:
    def __init__(self, prepared):
        self.prepared, self.current, self.committed = prepared, None, []

    def xid(self, *parts):
        return parts

    def tpc_begin(self, xid):
        self.current = xid

    def tpc_prepare(self):
        self.prepared.append(self.current)

    def tpc_commit(self, xid=None):
        self.prepared.remove(xid or self.current)
        self.committed.append(xid or self.current)

    def tpc_rollback(self, xid=None):
        self.prepared[:] = [each for each in self.prepared if each != (xid or self.current)]

    def tpc_recover(self):
        return list(self.prepared)


@pytest.fixture
def log():
    return ClusterDecisionLog(HashStore(), "decisions")


def transact(connection, log):
    with TwoPhaseCoordinator({"a": DatabaseParticipant(connection)}, log).transaction() as transaction:
        return transaction


def test_new_connection_finishes_a_commit_by_its_stored_id(log):
    prepared = [(1, "payroll", "")]
    old, new = Connection(prepared), Connection(prepared)
    old.tpc_commit = failing()
    transaction = transact(old, log)
    assert TwoPhaseCoordinator({"a": DatabaseParticipant(new)}, log).recover().is_complete
    # Databases keep these IDs across an upgrade of comity.
    assert [xid[:2] for xid in new.committed] == [(1668246889, transaction.id)]
    assert prepared == [(1, "payroll", "")]


def test_prepare_that_silently_does_nothing_is_a_no_vote(log):
    connection = Connection([])
    connection.tpc_prepare = lambda: None
    with pytest.raises(TransactionAbortedError, match="does not list"):
        transact(connection, log)


def test_driver_whose_methods_are_stubs_is_rejected():
    connection = Connection([])
    connection.tpc_recover = failing(NotSupportedError)
    with pytest.raises(TypeError, match="does not support two-phase commit"):
        DatabaseParticipant(connection)
