"""Keyspaces continue without a node that cannot write its WAL, and that node's memory stays bounded."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.runtime.config import NodeLimits

OK = b"+OK\r\n"


def cluster_with(kind: str, bounds: NodeLimits | None = None) -> tuple[Cluster, int, int]:
    """Return a cluster, a follower whose disk is full, and the leader."""
    cluster = Cluster(3, bounds=bounds)
    leader = cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", kind), within_ms=3000) == OK
    cluster.run(1000)
    victim = next(node for node in cluster.hosts if node != leader)
    cluster.disk_full.add(victim)
    return cluster, victim, leader


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_leaderless_replication_does_not_pile_up_in_memory(kind: str) -> None:
    cluster, victim, other = cluster_with(kind, NodeLimits(unwritten_bytes=50_000))
    for number in range(300):
        assert cluster.call(other, ("SET", f"k:{number}", "x" * 1000), within_ms=500) == OK
    assert cluster.hosts[victim].wal.queued_bytes < 500_000
    assert cluster.call(victim, ("GET", "k:1")).startswith(b"-MISCONF")
    cluster.disk_full.clear()
    cluster.hosts[victim].on_wal_written(cluster.hosts[victim].wal.last_sequence)
    cluster.run(20_000)
    assert cluster.call(victim, ("GET", "k:299"), within_ms=500).startswith(b"$1000\r\n")


@pytest.mark.slow
@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("kind", ["chain", "primary-backup"])
def test_replica_with_a_full_disk_is_removed_from_the_view(kind: str) -> None:
    cluster, victim, other = cluster_with(kind)
    for host in cluster.hosts.values():
        # Supply fsync latencies, since the in-memory disks have none.
        host.disk.fsyncs_ns.extend([(host.context.now_ns, 1_000_000)] * 32)
    connection = cluster.connect(other)
    cluster.send(other, connection, ("SET", "k:a", 1))
    for _ in range(100):
        cluster.run(100)
        for node, host in cluster.hosts.items():
            if node != victim:
                host.disk.fsyncs_ns.extend([(host.context.now_ns, 1_000_000)] * 32)
    assert cluster.call(other, ("SET", "k:a", 1), within_ms=500) == OK
    assert victim not in cluster.hosts[other].metadata_group.catalogue.keyspaces["k"].view.nodes
