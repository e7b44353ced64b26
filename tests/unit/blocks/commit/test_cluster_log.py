"""Decisions in a simulated cluster: their stored form, their keyspace, and recovery by another process."""

from types import SimpleNamespace

import pytest
import redis
from tests.support.ledgers import Ledger, failing

import comity
from comity.blocks import (
    ClusterDecisionLog,
    DecisionLogError,
    IndeterminateError,
    SimulatedCluster,
    TransactionAbortedError,
    TwoPhaseCoordinator,
)

pytestmark = pytest.mark.slow

TRANSACTION = f"comity-0123456789abcdef-{'7' * 32}"
STORED = ["format", "1", "id", "0123456789abcdef", "epoch", "3", f"commit:{TRANSACTION}", '["east","west"]']
"""Users have hashes of this form, so every later release must read it."""


@pytest.fixture(scope="module")
def cluster():
    return SimulatedCluster(3, seed=1)


def coordinator_at(cluster, node, key, **ledgers):
    return TwoPhaseCoordinator(ledgers, ClusterDecisionLog(cluster.client(node), key))


def transact(coordinator):
    with coordinator.transaction() as transaction:
        return transaction


def test_stored_form_is_read_and_written(cluster):
    cluster.execute(1, "HSET", "stored", *STORED)
    east, west = Ledger(), Ledger()
    east.prepare(TRANSACTION)
    coordinator = coordinator_at(cluster, 2, "stored", east=east, west=west)
    assert coordinator.recover().committed == (TRANSACTION,) == tuple(east.committed)
    west.commit = failing()
    field = f"commit:{transact(coordinator).id}"
    assert cluster.execute(1, "HLEN", "stored") == 4
    values = cluster.execute(1, "HMGET", "stored", "format", "id", "epoch", field)
    assert values == [b"1", b"0123456789abcdef", b"4", b'["east","west"]']


def test_slow_coordinator_cannot_contradict_a_recovery_that_left_no_record(cluster):
    a, b = Ledger(), Ledger()

    def prepare_late(transaction_id):
        for _ in range(2):
            coordinator_at(cluster, 2, "slow", a=a, b=b).recover()
        assert cluster.execute(3, "HLEN", "slow") == 3
        return Ledger.prepare(b, transaction_id)

    b.prepare = prepare_late
    with pytest.raises(TransactionAbortedError, match="concurrent recovery"):
        transact(coordinator_at(cluster, 1, "slow", a=a, b=b))
    assert a.prepared == b.prepared == a.committed == b.committed == []


def test_majority_recovers_the_transaction_of_a_coordinator_that_was_cut_off():
    cluster, a = SimulatedCluster(3, seed=2), Ledger()
    leader = cluster.leader()
    a.prepare = lambda each: cluster.partition(leader) or Ledger.prepare(a, each)
    with pytest.raises(IndeterminateError):
        transact(coordinator_at(cluster, leader, "log", a=a))
    cluster.run_until(lambda: cluster.leader() not in (None, leader))
    assert coordinator_at(cluster, cluster.leader(), "log", a=a).recover().aborted == tuple(a.aborted) != ()
    cluster.heal()
    cluster.run(2)
    assert coordinator_at(cluster, leader, "log", a=a).recover().committed == ()


def test_lost_log_decides_nothing(cluster):
    a = Ledger()
    a.commit = failing()
    old = coordinator_at(cluster, 1, "lost", a=a)
    transaction = transact(old)
    cluster.execute(1, "DEL", "lost")
    coordinator_at(cluster, 1, "lost", a=a).recover()
    with pytest.raises(DecisionLogError, match="deleted or replaced"):
        old.recover()
    with pytest.raises(TransactionAbortedError, match="deleted or replaced"):
        transact(old)
    assert a.prepared == [transaction.id]


@pytest.mark.parametrize(
    ("name", "replication", "message"),
    [("carts", "gossip", "can lose"), ("votes", "paxos", "runs scripts"), ("cache", "raft", "not evict")],
)
def test_unsuitable_keyspace_is_rejected(cluster, name, replication, message):
    cluster.create_keyspace(name, replication)
    cluster.execute(1, "CONFIG", "SET", f"{name}:maxmemory-policy", "allkeys-lru")
    with pytest.raises(ValueError, match=message):
        ClusterDecisionLog(cluster.client(1), f"{name}:decisions")


def test_numbered_database_that_evicts_is_rejected(cluster):
    client = cluster.client(1)
    client.execute("SELECT", 1)
    ClusterDecisionLog(client, "decisions")
    client.execute("CONFIG", "SET", ":db1:maxmemory-policy", "allkeys-lru")
    with pytest.raises(ValueError, match="not evict"):
        ClusterDecisionLog(client, "decisions")


def test_keyspace_with_a_weak_default_level_is_rejected(cluster):
    cluster.execute(1, "KEYSPACE", "CREATE", "stale", "CONSISTENCY", "eventual")
    with pytest.raises(ValueError, match="linearizable"):
        ClusterDecisionLog(cluster.client(1), "stale:decisions")


def test_database_is_judged_by_the_policy_that_it_inherits_or_gets_in_a_swap():
    client = SimulatedCluster(1).client(1)
    client.execute("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", ":db2:maxmemory-policy", "noeviction")
    client.execute("SELECT", 1)
    with pytest.raises(ValueError, match="not evict"):
        ClusterDecisionLog(client, "decisions")
    client.execute("SWAPDB", 1, 2)
    ClusterDecisionLog(client, "decisions")
    client.execute("SELECT", 2)
    with pytest.raises(ValueError, match="not evict"):
        ClusterDecisionLog(client, "decisions")


def test_client_that_may_repeat_a_command_is_rejected(tmp_path):
    pool = redis.ConnectionPool.from_url(f"unix://{tmp_path}/unused")
    with pytest.raises(TypeError, match="connection pool of its own"):
        ClusterDecisionLog(comity.Client(connection_pool=pool), "decisions")


def test_user_without_administrative_rights_can_commit():
    client = SimulatedCluster(1).client(1)
    client.execute("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all", "-@admin", "-config")
    client.execute("AUTH", "app", "any")
    coordinator = TwoPhaseCoordinator({"a": Ledger()}, ClusterDecisionLog(client, "decisions"))
    assert transact(coordinator).outcome == "committed"


def test_wrong_store_or_key_is_rejected(cluster):
    for store in cluster, "decisions", SimpleNamespace(execute_command=failing()):
        with pytest.raises(TypeError, match="store must be"):
            ClusterDecisionLog(store, "decisions")
    cluster.execute(1, "HSET", "user", "name", "Ada")
    cluster.execute(1, "HSET", "newer", "format", 2, "id", "x")
    for key, message in ("user", "not a decision log"), ("newer", "upgrade comity"):
        with pytest.raises(DecisionLogError, match=message):
            ClusterDecisionLog(cluster.client(1), key)
