"""The recovery of a transaction does not harm the other transactions of a coordinator that is only slow."""

from types import SimpleNamespace

import pytest
from tests.support.memory_client import Client, started
from tests.support.slow_coordinator import delay

from comity.node.groups.idempotency import InflightRequest
from comity.node.groups.internal_requests import COMMAND_INFO_BY_NAME
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime import errors
from comity.node.runtime.errors import INDETERMINATE
from comity.node.txn.commit import coordinator as coordinator_module
from comity.protocols.two_phase import Step
from comity.store.commands.two_phase import PREPARE


def tables(cluster):
    return [
        group.machine.context.txns
        for host in cluster.hosts.values()
        for group in host.router.replicas.values()
    ]


def transfer(cluster, node, key):
    client = Client(cluster, node)
    assert client.pipeline("MULTI", f"INCR a:{key}", f"INCR b:{key}") == [b"OK", b"QUEUED", b"QUEUED"]
    client.send("EXEC")
    cluster.run(5)
    return client


@pytest.mark.slow
@pytest.mark.parametrize("late", ["earlier transaction", "one prepare"])
def test_slow_coordinator_commits_after_another_node_has_recovered_a_transaction(late):
    cluster = started(keyspaces=("default", "a", "b"))
    groups = [group for group in cluster.hosts[1].router.replicas.values() if group.name in ("a", "b")]
    node = min(cluster.hosts.keys() - {group.core.leader for group in groups})

    def is_delayed(request):
        if late == "one prepare":
            return request.participant == groups[0].number
        return request.name[2] == 1 or request.step is Step.DECIDE

    resume = delay(cluster.hosts[node].coordinator, is_delayed)
    clients = [transfer(cluster, node, key) for key in "xy"]
    cluster.run(1000)
    assert any(event == "transaction left undecided" for _, event, _ in cluster.notes)
    resume()
    cluster.turn(node)
    assert [client.receive() for client in clients] == [[[1, 1]], [[1, 1]]]
    cluster.run(1500)
    assert not any(table.has_pending for table in tables(cluster))


@pytest.mark.slow
def test_outcome_of_a_dead_coordinator_is_collected_after_the_deadline(monkeypatch):
    monkeypatch.setattr(coordinator_module, "OUTCOME_RESEND_MS", 100)
    cluster = started(keyspaces=("default", "a", "b"))
    delay(cluster.hosts[2].coordinator, lambda request: request.step is Step.DECIDE)
    transfer(cluster, 2, "x")
    cluster.kill(2)
    cluster.run(4000)
    assert any(table.outcomes for table in tables(cluster))
    assert not any(table.votes for table in tables(cluster))
    cluster.run(4000)
    assert not any(table.has_pending for table in tables(cluster))


def with_movable_keyspaces(mode="raft"):
    cluster = started()
    admin = Client(cluster, cluster.elect())
    assert admin(f"KEYSPACE CREATE a REPLICATION {mode}") == admin("KEYSPACE CREATE b") == b"OK"
    cluster.run(1000)
    return cluster, admin, cluster.hosts[1].router.by_name[b"a"].number


def is_deleted_within(cluster, number, seconds):
    """Run while the queues of all nodes advance, so that no transaction times out."""
    for _ in range(10 * seconds):
        for host in cluster.hosts.values():
            host.context.deadlines.on_progress(0)
        cluster.run(100)
        if all(host.coordinator.was_deleted(number) for host in cluster.hosts.values()):
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("was_prepared", [True, False])
def test_transaction_that_outlives_a_migrated_shard_runs_once(monkeypatch, was_prepared):
    monkeypatch.setattr(coordinator_module, "OUTCOME_RESEND_MS", 100)
    cluster, admin, source = with_movable_keyspaces()
    leaders = {cluster.hosts[1].router.by_name[name].core.leader for name in (b"a", b"b")}
    node = min(cluster.hosts.keys() - leaders)
    coordinator = cluster.hosts[node].coordinator
    on_reply = coordinator._on_reply

    def lose_vote(request, reply, session):
        on_reply(request, INDETERMINATE if request.participant == source else reply, session)

    coordinator._on_reply = lose_vote
    client = transfer(cluster, node, "x") if was_prepared else None
    resume = delay(coordinator, lambda request: request.participant == source)
    client = client or transfer(cluster, node, "x")
    assert admin("KEYSPACE ALTER a SHARDS 2") == b"OK"
    assert is_deleted_within(cluster, source, 20)
    resume()
    cluster.turn(node)
    (reply,) = client.receive()
    assert admin("MGET a:x b:x") == [b"1", b"1"]
    assert reply == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", "KEYSPACE ALTER a SHARDS 3 FORCE", "KEYSPACE DROP a DELETE"])
def test_migrated_shard_without_a_worker_keeps_an_outcome_that_another_shard_needs(monkeypatch, ending):
    cluster, admin, source = with_movable_keyspaces()
    resumes = [
        delay(host.coordinator, lambda request: request.participant != source and request.step is Step.DECIDE)
        for host in cluster.hosts.values()
    ]
    assert transfer(cluster, admin.node, "x").receive() == [[1, 1]]
    assert admin("KEYSPACE ALTER a SHARDS 2") == b"OK"
    cluster.run(1000)
    with monkeypatch.context() as patch:
        for name in ("can_migrate", "is_replicating"):
            patch.setattr(LogReplica, name, property(lambda group: group.number != source))
        assert not is_deleted_within(cluster, source, 8)
        if ending:
            admin.send(ending)
            assert is_deleted_within(cluster, source, 8)
            return
    for resume in resumes:
        resume()
    assert is_deleted_within(cluster, source, 8)
    assert admin("MGET a:x b:x") == [b"1", b"1"]


@pytest.mark.parametrize(("retried", "reply"), [(False, errors.MOVED), (True, errors.INDETERMINATE)])
def test_resent_prepare_may_have_voted_in_a_group_that_is_gone(retried, reply):
    request = SimpleNamespace(validated=[(COMMAND_INFO_BY_NAME[PREPARE], [PREPARE], [])])
    assert InflightRequest(request, 1, [[PREPARE]], retried=retried).checked_replies([errors.MOVED]) == [
        reply
    ]


@pytest.mark.slow
@pytest.mark.ci_cases("chain")
@pytest.mark.parametrize("mode", ["raft", "chain"])
def test_lagging_new_leader_of_a_migrated_shard_keeps_an_outcome(monkeypatch, mode):
    cluster, _, source = with_movable_keyspaces(mode)
    leader = cluster.hosts[1].router.replicas[source].leader
    resumes = {
        node: delay(host.coordinator, lambda each: each.participant != source and each.step is Step.DECIDE)
        for node, host in cluster.hosts.items()
    }
    apply_entries = LogReplica.apply_entries

    def lag(group, limit):
        return (group.number != source or group.context.node == leader) and apply_entries(group, limit)

    with monkeypatch.context() as patch:
        patch.setattr(LogReplica, "apply_entries", lag)
        assert transfer(cluster, leader, "x").receive() == [[1, 1]]
        assert Client(cluster, leader)("KEYSPACE ALTER a SHARDS 2") == b"OK"
        cluster.run(1000)
        cluster.kill(leader)
        assert not is_deleted_within(cluster, source, 10)
    for node, host in cluster.hosts.items():
        resumes[node]()
        host.context.dirty_groups[source] = None
    assert is_deleted_within(cluster, source, 40)
    assert Client(cluster, min(cluster.hosts))("MGET a:x b:x") == [b"1", b"1"]
