"""KEYSPACE DROP ... DELETE while nodes, such as the keyspace's replicas, are unreachable."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.store.engines import layout

OK = b"+OK\r\n"
NIL = b"$-1\r\n"


def cluster_with_one_replica(mode: str) -> tuple[Cluster, int, int]:
    """Return the cluster, its leader, and the only replica of the keyspace `d`."""
    cluster = Cluster(3)
    leader = cluster.elect()
    replica = leader % 3 + 1
    create = ("KEYSPACE", "CREATE", "d", "REPLICATION", mode, "REPLICAS", 1, "NODES", replica)
    assert cluster.call(leader, create, within_ms=3000) == OK
    cluster.run(500)
    assert cluster.call(leader, ("SET", "d:a", 1), within_ms=500) == OK
    cluster.hosts[replica].jobs.sync()
    cluster.turn(replica)
    return cluster, leader, replica


def stored(cluster: Cluster, node: int, group: int) -> bool:
    return any(cluster.engines[node].scan(*layout.group_range(group)))


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "gossip")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip"])
def test_drop_finishes_while_the_only_replica_is_down_and_the_replica_erases_its_copy(mode: str) -> None:
    cluster, leader, replica = cluster_with_one_replica(mode)
    group = cluster.hosts[leader].metadata_group.catalogue.keyspaces["d"].number
    cluster.kill(replica)
    cluster.run(3100)
    assert cluster.call(leader, ("KEYSPACE", "DROP", "d", "DELETE"), within_ms=1000) == OK
    assert cluster.call(leader, ("DBSIZE",), within_ms=500) == b":0\r\n"
    assert stored(cluster, replica, group)
    cluster.start(replica)
    for _ in range(14):
        assert cluster.call(replica, ("GET", "d:a"), within_ms=500)[:2] != b"$1"
        cluster.run(1000)
    assert cluster.call(replica, ("GET", "d:a"), within_ms=500) == NIL
    assert not stored(cluster, replica, group)


@pytest.mark.slow
def test_drop_finishes_while_clients_keep_reading_from_a_partitioned_replica() -> None:
    cluster, leader, replica = cluster_with_one_replica("raft")
    cluster.cut = {pair for node in cluster.hosts for pair in ((node, replica), (replica, node))}
    cluster.send(leader, cluster.connect(leader), ("GET", "d:a"))
    dropping = cluster.connect(leader)
    cluster.send(leader, dropping, ("KEYSPACE", "DROP", "d", "DELETE"))
    cluster.run(2500)
    assert cluster.hosts[leader].metadata_group.catalogue.has_keyspace("d"), "a short outage is waited for"
    for _ in range(16):
        cluster.send(leader, cluster.connect(leader), ("GET", "d:a"))
        cluster.run(500)
    catalogue = cluster.hosts[leader].metadata_group.catalogue
    assert cluster.received(leader, dropping) == OK
    assert not catalogue.has_keyspace("d")
    assert f"d: dropped without node {replica}" in catalogue.decisions[-1][1]
    cluster.cut = set()
    cluster.run(2000)
    assert cluster.call(replica, ("GET", "d:a"), within_ms=500) == NIL


@pytest.mark.slow
@pytest.mark.parametrize("down_ms", [0, 3100])
def test_drop_does_not_wait_for_a_dead_node_without_a_replica(down_ms: int) -> None:
    cluster, leader, replica = cluster_with_one_replica("raft")
    cluster.kill(replica % 3 + 1)
    cluster.run(down_ms)
    assert cluster.call(leader, ("KEYSPACE", "DROP", "d", "DELETE"), within_ms=1500) == OK
    assert cluster.call(leader, ("GET", "d:a"), within_ms=500) == NIL
    decisions = cluster.hosts[leader].metadata_group.catalogue.decisions
    assert not any("its copy" in each[1] for each in decisions)
