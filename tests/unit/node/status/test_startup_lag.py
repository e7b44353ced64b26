"""`/readyz?caught-up` on in-memory clusters: what may be done once it passes, and when it must pass."""

import random

import pytest
from tests.support.backend_cluster import ENGINE
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster
from tests.support.narrow_cluster import NarrowCluster

from comity.node.runtime.config import NodeLimits
from comity.ops.copy_progress import replicas_behind
from comity.ops.settled import decoded
from comity.server.admin.http import Request
from comity.server.admin.probes import answer_probe

OK = b"+OK\r\n"
PLACES = ("default", "database", "raft", "chain", "primary-backup", "gossip", "quorum", "paxos")
FAILOVER_MS = 3000


def passes(cluster, node, query="caught-up"):
    request = Request(
        method="GET", path="/readyz", query=query, headers={}, body=b"", local="192.0.2.1", remote="192.0.2.9"
    )
    return {200: True, 503: False}[answer_probe(cluster.hosts[node], request).status]


def wait_until_ready(cluster, *nodes, within_ms=30_000, meanwhile=lambda: None):
    for _ in range(0, within_ms, 100):
        if all([passes(cluster, node) for node in nodes]):  # noqa: C419
            return
        meanwhile()
        cluster.run(100)
    raise AssertionError(f"not ready within {within_ms} ms")


def assert_stay_ready(cluster, for_ms, nodes=()):
    for _ in range(0, for_ms, 50):
        assert all(passes(cluster, node) for node in nodes or cluster.hosts)
        cluster.run(50)


def started(cluster, *commands):
    cluster.elect()
    for command in commands:
        assert cluster.call(1, tuple(command.split()), within_ms=5000) == OK
    cluster.run(1000)
    return cluster


def connect_to(cluster, node, place):
    connection = cluster.connect(node)
    cluster.send(node, connection, ("SELECT", int(place == "database")))
    cluster.run(100)
    assert cluster.received(node, connection) == OK
    return connection


def is_written(cluster, node, connection, key, value="v"):
    """Send a write, repeat it after an error, and return whether it succeeds in the time of a failover."""
    cluster.send(node, connection, ("SET", key, value))
    for _ in range(0, FAILOVER_MS, 10):
        if (reply := cluster.received(node, connection)) == OK:
            return True
        if reply:
            cluster.send(node, connection, ("SET", key, value))
        cluster.run(10)
    return False


def miss_writes(cluster, node, place, rng):
    """Stop a node, and write what takes about eight seconds to send over the links that it then finds."""
    writer = node % 3 + 1
    connection = connect_to(cluster, writer, place)
    assert is_written(cluster, writer, connection, "k:first")
    cluster.kill(node)
    cluster.run(FAILOVER_MS)
    for number in range(100):
        assert is_written(cluster, writer, connection, f"k:{number}", rng.randbytes(10_000))
    cluster.run(1000)
    cluster.shape(megabits=1, round_trip_ms=2)
    return writer, connection


@pytest.mark.slow
@pytest.mark.ci_cases("0", "3", "4", "7", "8", "11", "12", "15")
@pytest.mark.parametrize("seed", range(2 * len(PLACES)))
def test_any_other_node_may_stop_once_a_restarted_one_is_ready(seed):
    rng, place, by_snapshot = random.Random(seed), PLACES[seed // 2], seed % 2
    bounds = (
        NodeLimits(log_bytes=64 << 10, segment_bytes=32 << 10, backlog_bytes=1, retained_log_bytes=1)
        if by_snapshot
        else None
    )
    creation = [] if place in ("default", "database") else [f"KEYSPACE CREATE k REPLICATION {place}"]
    cluster, node = started(NarrowCluster(bounds=bounds), *creation), rng.randint(1, 3)
    writer, connection = miss_writes(cluster, node, place, rng)
    cluster.start(node)

    wait_until_ready(cluster, node, meanwhile=lambda: cluster.send(writer, connection, ("SET", "k:load", 1)))

    if place in PLACES[:5]:
        logs = cluster.hosts[node].router.log_replicas()
        assert any(each.unobserved_through > 50 for each in logs) == by_snapshot
    if place not in ("quorum", "paxos"):  # Their quorums make up for what a replica lacks.
        held = [each.count_keys()[0] for each in cluster.hosts[node].router.replicas.values()]
        assert max(held) > 100
    cluster.kill(rng.choice([other for other in cluster.hosts if other != node]))
    survivor = rng.choice(sorted(cluster.hosts))
    assert is_written(cluster, survivor, connect_to(cluster, survivor, place), "k:last")


@pytest.mark.slow
def test_node_waits_for_a_keyspace_that_was_created_while_it_was_cut_off():
    cluster = started(NarrowCluster())
    cluster.kill(3)
    cluster.run(FAILOVER_MS)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "NODES", "1,2,3"), within_ms=20_000) == OK
    for number in range(50):
        assert cluster.call(1, ("SET", f"k:{number}", random.Random(number).randbytes(10_000))) == OK
    cluster.cut = {(3, 1), (1, 3), (3, 2), (2, 3)}
    cluster.start(3)
    for _ in range(15):
        assert not passes(cluster, 3)
        cluster.run(1000)
    cluster.shape(megabits=1, round_trip_ms=2)
    cluster.cut = set()
    wait_until_ready(cluster, 3)
    assert cluster.hosts[3].router.by_name[b"k"].count_keys()[0] == 50


@pytest.mark.slow
def test_statuses_show_a_replica_as_behind_until_it_has_the_log():
    cluster = started(NarrowCluster(), "KEYSPACE CREATE k")
    miss_writes(cluster, 3, "raft", random.Random(0))
    cluster.start(3)

    def behind():
        earlier = decoded({node: host.status() for node, host in cluster.hosts.items()})
        cluster.run(500)
        return replicas_behind(
            earlier, decoded({node: host.status() for node, host in cluster.hosts.items()})
        )

    cluster.run(2000)
    assert behind() == [(3, "k")]
    wait_until_ready(cluster, 3)
    assert behind() == []


@pytest.mark.slow
def test_idle_cluster_is_ready_soon_after_a_cold_start_and_with_a_node_that_stores_nothing():
    modes = [f"REPLICATION {mode}" for mode in PLACES[2:]]
    creations = [f"KEYSPACE CREATE k{n} {mode} NODES 1,2,3" for n, mode in enumerate(modes)]
    cluster = started(Cluster(4), *creations, f"KEYSPACE CREATE external {ENGINE}")
    for nodes in ([1, 2, 3, 4], [2], [4]):
        cluster.run(10_000)
        for node in nodes:
            cluster.kill(node)
        for node in nodes:
            cluster.start(node)
        wait_until_ready(cluster, *nodes, within_ms=6000)
        assert passes(cluster, nodes[0], "keyspace=k0&caught-up")


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "gossip")
@pytest.mark.parametrize("mode", ["raft", "chain", "gossip"])
def test_shard_without_its_other_replica_keeps_no_node_unready(mode):
    cluster = started(Cluster(), f"KEYSPACE CREATE k REPLICATION {mode} REPLICAS 2 NODES 2,3")
    cluster.kill(2)
    cluster.run(FAILOVER_MS)
    cluster.kill(3)
    cluster.start(2)
    wait_until_ready(cluster, 1, 2, within_ms=15_000)
    assert_stay_ready(cluster, 2000)
    cluster.start(3)
    assert_stay_ready(cluster, 8000, nodes=(1, 2))
    wait_until_ready(cluster, 3)


@pytest.mark.slow
def test_node_that_starts_without_a_majority_serves_gossip_and_stays_ready_when_that_returns():
    cluster = started(Cluster(), "KEYSPACE CREATE k REPLICATION gossip")
    cluster.run(5000)
    for node in (1, 2, 3):
        cluster.kill(node)
    cluster.start(1)
    wait_until_ready(cluster, 1)
    cluster.start(2)
    for _ in range(300):
        assert passes(cluster, 1) == passes(cluster, 1, "")
        cluster.run(50)


@pytest.mark.slow
def test_gossip_keyspace_does_not_excuse_a_node_that_reaches_a_majority_but_not_the_leader():
    cluster = started(Cluster(), "KEYSPACE CREATE k REPLICATION gossip")
    leader = cluster.elect()
    node = leader % 3 + 1
    cluster.kill(node)
    assert cluster.call(leader, ("SET", "missed", 1), within_ms=FAILOVER_MS) == OK
    cluster.cut = {(node, leader), (leader, node)}
    cluster.start(node)
    for _ in range(15):
        assert not passes(cluster, node)
        cluster.run(1000)
    assert passes(cluster, node, "")
    cluster.cut = set()
    wait_until_ready(cluster, node)


@pytest.mark.slow
def test_later_migration_leaves_all_nodes_ready():
    cluster = started(NarrowCluster(), "KEYSPACE CREATE k REPLICAS 1 NODES 1")
    for number in range(30):
        assert cluster.call(1, ("SET", f"k:{number}", random.Random(number).randbytes(10_000))) == OK
    wait_until_ready(cluster, 1, 2, 3)
    cluster.shape(megabits=1, round_trip_ms=2)
    alter = "KEYSPACE ALTER k REPLICATION chain REPLICAS 3 NODES 1,2,3"
    connection = cluster.connect(1)
    cluster.send(1, connection, tuple(alter.split()))
    assert_stay_ready(cluster, 16_000)
    assert cluster.received(1, connection) == OK
    copies = [each for each in cluster.hosts[3].router.replicas.values() if each.uses_views]
    assert [each.count_keys()[0] for each in copies] == [30]


@pytest.mark.slow
def test_byzantine_replica_is_ready_only_with_the_blocks_that_it_has_missed():
    class Narrow(NarrowCluster, ByzantineCluster):
        pass

    cluster = Narrow()
    cluster.run(2000)
    cluster.kill(4)
    for number in range(20):
        assert cluster.order(f"SET vault:{number} {random.Random(number).randbytes(4000).hex()}") == OK
    missed = cluster.log(1).machine.applied
    cluster.shape(megabits=1, round_trip_ms=2)
    cluster.start(4)
    wait_until_ready(cluster, 4)
    assert cluster.log(4).machine.applied >= missed
