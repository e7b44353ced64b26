"""A node tells its waiting clients when it cannot deliver what they wait for, and only then."""

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster
from tests.support.waiting import run_until

from comity.keyspaces import migrations
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.interruptions import Interruption
from comity.units import MILLISECOND_NS

DEADLINE_MS = 1500
NOTICE_MS = DEADLINE_MS * 6 // 5 + 50
"""The time within which a replica that has stopped keeping up is reported."""
BLOCKING = [
    "BLPOP q:l 0",
    "BRPOP q:l 60",
    "BLMOVE q:l q:m LEFT RIGHT 0",
    "BRPOPLPUSH q:l q:m 0",
    "BLMPOP 0 1 q:l LEFT",
    "BZPOPMIN q:z 0",
    "BZPOPMAX q:z 0",
    "BZMPOP 0 1 q:z MIN",
    "XREAD BLOCK 0 STREAMS q:s $",
    "XREADGROUP GROUP g c BLOCK 0 STREAMS q:s >",
]
LOG_MODES = ["raft", "chain", "primary-backup", "primary-backup OPTION mode async"]


class ClosingCluster(Cluster):
    """Records the connections that the nodes close."""

    def __init__(self, deadline_ms=DEADLINE_MS, **bounds):
        self.closed = set()
        super().__init__(3, bounds=NodeLimits(request_deadline_ns=deadline_ms * MILLISECOND_NS, **bounds))

    def turned(self, node, turn):
        self.closed.update(turn.close)

    def isolate(self, node):
        self.cut = {pair for other in self.hosts for pair in ((node, other), (other, node))}

    def replica(self, node):
        return self.hosts[node].router.tables[0].route_key(b"q:l")


def cluster_with(mode="raft", replicas=3, **bounds):
    cluster = settled_cluster(ClosingCluster(**bounds))
    admin = Client(cluster)
    assert admin(f"KEYSPACE CREATE q REPLICAS {replicas} REPLICATION {mode}") == OK
    if mode == "paxos":  # It sends no notifications.
        assert admin("CONFIG SET comity-partial-notifications yes") == OK
    assert admin("CONFIG SET notify-keyspace-events KEA") == OK
    return cluster


def waiting(cluster, node, *commands):
    """Return a client that has sent some commands, and has read all replies that came at once."""
    client = Client(cluster, node)
    client.send(*commands)
    cluster.run(10)
    client.replies = received(client)
    return client


def received(client):
    return client.cluster.received(client.node, client.connection)


def follower(cluster):
    return next(node for node in cluster.hosts if not cluster.replica(node).is_leader)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("mode", LOG_MODES)
@pytest.mark.parametrize("leads", [False, True])
def test_cut_off_node_tells_every_kind_of_waiting_client(mode, leads):
    cluster = cluster_with(mode)
    assert Client(cluster)("XGROUP CREATE q:s g $ MKSTREAM") == OK
    node = cluster.replica(1).leader if leads else follower(cluster)
    blocked = [waiting(cluster, node, command) for command in BLOCKING]
    subscriber = waiting(cluster, node, "PSUBSCRIBE __keyevent@0__:*")
    bystanders = [waiting(cluster, node, f"SUBSCRIBE {name}") for name in ("news", "__keyspace@1__:q:l")]
    cache = waiting(cluster, node, "HELLO 3", "CLIENT TRACKING ON BCAST")
    cluster.run(2 * DEADLINE_MS)
    assert not any(client.replies or received(client) for client in blocked)
    assert not cluster.closed
    assert not received(cache)

    cluster.isolate(node)
    cluster.run(DEADLINE_MS - 50)
    received(cache)  # The loss of a Raft leader has flushed it already.
    cluster.run(NOTICE_MS - DEADLINE_MS + 50)
    assert [received(client)[:12] for client in blocked] == [b"-CLUSTERDOWN"] * len(BLOCKING)
    assert subscriber.connection in cluster.closed
    assert cluster.closed.isdisjoint(client.connection for client in bystanders)
    assert b"invalidate\r\n_\r\n" in received(cache)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(("mode", "replicas"), [("raft", 1), ("chain", 1), ("paxos", 3)])
@pytest.mark.parametrize("command", ["BLPOP q:l 0", "BZPOPMIN q:z 0"])
def test_polling_client_of_a_cut_off_node_gets_an_error(mode, replicas, command):
    cluster = cluster_with(mode, replicas)
    node = next(node for node in cluster.hosts if not cluster.replica(node).observes_changes)
    client = waiting(cluster, node, command)
    cluster.run(2 * DEADLINE_MS)
    assert not client.replies + received(client)
    cluster.isolate(node)
    for other in cluster.hosts.keys() - {node}:
        cluster.hosts[node].peers.link_down(other, refused=False)
    (reply,) = client.receive(within_ms=1000 + 2 * DEADLINE_MS)
    assert reply.split()[0] in ("CLUSTERDOWN", "INDETERMINATE")


@pytest.mark.slow
def test_cut_off_byzantine_replica_tells_its_blocked_client():
    cluster = ByzantineCluster(open_=True)
    cluster.run(2000)
    client = waiting(cluster, 4, "BLPOP vault:l 0")
    cluster.run(7000)
    assert not client.replies + received(client)
    ClosingCluster.isolate(cluster, 4)
    (reply,) = client.receive(within_ms=8000)
    assert reply.startswith("CLUSTERDOWN")


def test_replica_that_hears_its_leader_but_applies_nothing_is_reported(monkeypatch):
    cluster = cluster_with()
    node = follower(cluster)
    client, elsewhere = waiting(cluster, node, "BLPOP q:l 0"), waiting(cluster, node, "BLPOP other 0")
    subscriber, other_key = (
        waiting(cluster, node, f"SUBSCRIBE __keyspace@0__:{key}") for key in ("q:l", "k")
    )
    monkeypatch.setattr(cluster.replica(node), "apply_entries", lambda limit: False)
    assert Client(cluster, cluster.replica(node).leader)("RPUSH q:l job") == 1
    cluster.run(NOTICE_MS)
    assert received(client).startswith(b"-CLUSTERDOWN")
    assert not received(elsewhere)
    assert subscriber.connection in cluster.closed
    assert other_key.connection not in cluster.closed


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "chain")
@pytest.mark.parametrize("mode", LOG_MODES)
def test_failover_disturbs_nobody(mode):
    cluster = cluster_with(mode)
    node = follower(cluster)
    client, subscriber = waiting(cluster, node, "BLPOP q:l 0"), waiting(cluster, node, "PSUBSCRIBE __key*")
    cluster.run(DEADLINE_MS)
    cluster.kill(cluster.replica(node).leader)
    cluster.run(3 * DEADLINE_MS)
    assert Client(cluster, node)("RPUSH q:l job") == 1
    assert client.receive() == [[b"q:l", b"job"]]
    assert b"rpush" in received(subscriber)
    assert not cluster.closed


@pytest.mark.slow
def test_snapshot_disconnects_subscribers_and_serves_blocked_clients():
    mode = "raft OPTION keep_log_bytes 1000 OPTION max_log_bytes 1000"
    cluster = cluster_with(
        mode, backlog_bytes=1, log_bytes=1 << 14, segment_bytes=1 << 12, flush_interval_ns=MILLISECOND_NS
    )
    node = follower(cluster)
    client, subscriber = waiting(cluster, node, "BLPOP q:l 0"), waiting(cluster, node, "PSUBSCRIBE __key*")
    both = waiting(cluster, node, "HELLO 3", "PSUBSCRIBE __key*", "BLPOP nothing 0")
    writer = Client(cluster, cluster.replica(node).leader)
    cluster.isolate(node)
    assert writer("RPUSH q:l job") == 1
    for _ in range(40):
        assert writer("SET q:k " + "v" * 1000) == OK
    cluster.cut = set()
    assert client.receive() == [[b"q:l", b"job"]]
    assert cluster.closed == {subscriber.connection, both.connection}
    assert "waiting clients interrupted" not in [event for _, event, _ in cluster.notes]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["REPLICAS 1", "REPLICATION chain REPLICAS 1"])
def test_subscriber_is_disconnected_or_served_where_the_replica_is_taken_away(change):
    cluster = cluster_with()
    subscribers = [waiting(cluster, node, "SUBSCRIBE __keyspace@0__:q:l") for node in cluster.hosts]
    assert Client(cluster)("SET q:k v") == OK
    assert Client(cluster)(f"KEYSPACE ALTER q {change}") == OK
    cluster.run(2 * DEADLINE_MS)
    deaf = {each.connection for each in subscribers if not cluster.replica(each.node).observes_changes}
    assert len(deaf) == 2
    # The events of a migration's new group are relayed from its first write on.
    assert cluster.closed == (set() if "chain" in change else deaf)
    assert Client(cluster)("RPUSH q:l job") == 1
    cluster.run(100)
    assert all(b"rpush" in received(each) for each in subscribers if each.connection not in cluster.closed)


@pytest.mark.slow
def test_watch_lets_an_idle_group_quiesce_and_ends_with_the_last_waiter():
    cluster = cluster_with()
    node = follower(cluster)
    client = waiting(cluster, node, "BLPOP q:l 0")
    assert Client(cluster)("SET q:k v") == OK
    cluster.run(4 * DEADLINE_MS)
    assert cluster.replica(node).core.quiescence.quiesced
    interruptions = cluster.hosts[node].context.interruptions
    interruptions.report(cluster.replica(node).number, Interruption.UNAVAILABLE)
    assert client.receive()[0].startswith("CLUSTERDOWN")
    cluster.run(DEADLINE_MS)
    assert not interruptions.listeners


@pytest.mark.slow
@pytest.mark.parametrize("change", ["ALTER q SHARDS 2", "ALTER q REPLICATION chain", "DROP q DELETE"])
@pytest.mark.parametrize("lags", [False, True])
def test_removed_migration_source_disconnects_subscribers_only_if_it_lags(change, lags, monkeypatch):
    cluster = cluster_with(deadline_ms=60_000)
    node = follower(cluster)
    source = cluster.replica(node)
    subscribers = [waiting(cluster, node, each) for each in ("SUBSCRIBE __keyspace@0__:q:l", "PSUBSCRIBE *")]
    waiting(cluster, node, "SUBSCRIBE __keyspace@1__:q:l")
    if lags:
        monkeypatch.setattr(source, "apply_entries", lambda limit: False)
    admin = Client(cluster, source.leader)
    assert admin("RPUSH q:l job") == 1
    assert admin(f"KEYSPACE {change}") == OK
    cluster.run(3000)
    assert source.number not in cluster.hosts[node].router.replicas
    assert [b"rpush" in received(each) for each in subscribers] == [not lags] * 2
    assert cluster.closed == {each.connection for each in subscribers if lags}


@pytest.mark.slow
def test_snapshot_of_a_source_disconnects_the_subscribers_of_keys_that_have_left_it(monkeypatch):
    cluster = cluster_with()
    node = follower(cluster)
    subscriber = waiting(cluster, node, "SUBSCRIBE __keyspace@0__:new:k")
    assert Client(cluster)("SET new:k v") == OK
    assert Client(cluster)("KEYSPACE CREATE new") == OK
    cluster.run(DEADLINE_MS)
    assert not cluster.closed
    host = cluster.hosts[node]
    monkeypatch.setattr(type(host.router.default.core), "snapshot_installed", lambda *_: None)
    host.router.default.on_snapshot_installed(host.router.default.machine.applied, host.context.now_ns)
    cluster.run(100)
    assert cluster.closed == {subscriber.connection}


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("mode", LOG_MODES)
@pytest.mark.parametrize("withdraws", [False, True])
def test_interrupted_pop_that_is_in_the_log_is_reported_as_indeterminate(mode, withdraws, monkeypatch):
    cluster = cluster_with(mode)
    node = follower(cluster)
    replica, context = cluster.replica(node), cluster.hosts[node].context
    client = waiting(cluster, node, "BLPOP q:l 0")
    (blocked,), apply = context.interruptions.listeners, replica.apply_entries
    monkeypatch.setattr(replica, "apply_entries", lambda limit: not blocked.writes_in_flight and apply(limit))
    writer = Client(cluster, replica.leader)
    assert writer("RPUSH q:l job") == 1
    cluster.run(200)
    assert writer("LLEN q:l") == 0
    context.withdrawn, context.outage_limit_ns = withdraws, 3 * DEADLINE_MS * MILLISECOND_NS
    context.admission_epoch += 1
    context.interruptions.report(replica.number, Interruption.UNAVAILABLE)
    assert client.receive(within_ms=2 * DEADLINE_MS) == []
    assert client.receive(within_ms=2 * DEADLINE_MS)[0].startswith("INDETERMINATE")


@pytest.mark.slow
@pytest.mark.parametrize("sees_first_freeze", [False, True])
@pytest.mark.parametrize("sees_second_freeze", [False, True])
def test_source_that_stopped_at_a_lifted_freeze_disconnects_subscribers(
    sees_first_freeze, sees_second_freeze, monkeypatch
):
    cluster = cluster_with(deadline_ms=60_000)
    leaders = {cluster.replica(1).leader, cluster.hosts[1].router.default.leader}
    node = min(set(cluster.hosts) - leaders)
    source, reconciler = cluster.replica(node), cluster.hosts[node].reconciler
    subscriber = waiting(cluster, node, "SUBSCRIBE __keyspace@0__:q:l")
    metadata, adopt = cluster.hosts[source.leader].metadata_group, reconciler.adopt_catalogue

    def reach(stage):
        run_until(cluster.run, lambda: metadata.catalogue.migrations["q"].stage == stage)

    monkeypatch.setattr(migrations, "cut_over", lambda *_: None)
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "freeze", lambda *_: None)
        Client(cluster, source.leader).send("KEYSPACE ALTER q SHARDS 2")
        cluster.run(1000)
    reconciler.adopt_catalogue = lambda: None
    run_until(cluster.run, lambda: source.machine.frozen_version)
    source.apply_entries = lambda limit: False
    if sees_first_freeze:
        adopt()
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "freeze", lambda *_: None)
        patch.setattr(migrations, "cut_over", lambda now, name, _: migrations.unfreeze(now, name))
        assert Client(cluster, source.leader)("RPUSH q:l job") == 1
    reach(migrations.FROZEN)
    cluster.run(200)
    if sees_second_freeze:
        adopt()
    for target in metadata.catalogue.migrations["q"].targets:  # They would disconnect it for their own gaps.
        cluster.hosts[node].router.replicas[target].set_notifications = lambda serves: None
    monkeypatch.undo()
    reach(migrations.CLEARING)
    del reconciler.adopt_catalogue
    run_until(cluster.run, lambda: source.number not in cluster.hosts[node].router.replicas)
    assert b"rpush" not in received(subscriber)
    assert cluster.closed == {subscriber.connection}


def test_skipping_catalogues_after_a_cutover_keeps_subscribers(monkeypatch):
    cluster = cluster_with()
    leader = cluster.hosts[1].router.default.leader
    node, metadata = leader % 3 + 1, cluster.hosts[leader].metadata_group
    source, reconciler = cluster.replica(node), cluster.hosts[node].reconciler
    waiting(cluster, node, "SUBSCRIBE __keyspace@0__:q:l")
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "finish", lambda *_: None)
        assert Client(cluster, leader)("KEYSPACE ALTER q SHARDS 2") == OK
        cluster.run(500)
    assert reconciler.metadata.catalogue.migrations["q"].stage == migrations.CLEARING
    reconciler.adopt_catalogue = lambda: None
    for _ in range(3):
        metadata.propose(metadata.catalogue, lambda _: None)
        cluster.run(200)
    assert not metadata.catalogue.migrations
    del reconciler.adopt_catalogue
    run_until(cluster.run, lambda: source.number not in cluster.hosts[node].router.replicas)
    cluster.run(100)
    assert not cluster.closed
