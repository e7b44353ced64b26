"""How a node behaves while its disk is full."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.runtime.config import NodeLimits


@pytest.mark.slow
def test_leader_that_cannot_write_its_wal_steps_down() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    other = leader % 3 + 1
    cluster.disk_full.add(leader)
    connection = cluster.connect(other)
    for number in range(50):
        cluster.send(other, connection, ("SET", f"key{number}", b"x" * 100_000))
        cluster.run(20)
    assert cluster.received(other, connection) == b"+OK\r\n" * 50
    assert cluster.hosts[other].default.core.leader not in (0, leader)
    core = cluster.hosts[leader].default.core.status()
    assert core["role"] == "follower"


SMALL = NodeLimits(log_bytes=40_000, flush_bytes=5_000, flush_interval_ns=100_000_000)


@pytest.mark.slow
def test_failed_engine_flush_is_retried_and_limits_log_growth() -> None:
    cluster = Cluster(1, bounds=SMALL)
    cluster.elect()
    host = cluster.hosts[1]
    cluster.engines[1].full = True
    acknowledged = 0
    while (reply := cluster.call(1, ("SET", f"key{acknowledged}", "x" * 1000))) == b"+OK\r\n":
        acknowledged += 1
        assert acknowledged < 100, "the log grew without bound"
    assert reply.startswith(b"-MISCONF this node cannot write to its disk (the disk is full)")
    assert acknowledged > 20, "writes continue until the log limit"
    cluster.run(30_000)
    assert cluster.call(1, ("GET", "key0")) == b"$1000\r\n%b\r\n" % (b"x" * 1000)
    assert host.fatal is None
    assert [event for _, event, _ in cluster.notes if event.startswith("state engine")] == [
        "state engine cannot write, and is tried until it can"
    ], "logged once"
    cluster.engines[1].full = False
    cluster.run(17_000)
    assert cluster.call(1, ("SET", "after", "1")) == b"+OK\r\n"
    cluster.run(1000)
    cluster.kill(1)
    cluster.start(1)
    cluster.elect()
    assert cluster.call(1, ("DBSIZE",)) == b":%d\r\n" % (acknowledged + 1)


@pytest.mark.slow
def test_cluster_continues_without_a_leader_whose_engine_is_full() -> None:
    cluster = Cluster(3, bounds=SMALL)
    leader = cluster.elect()
    other = leader % 3 + 1
    cluster.engines[leader].full = True
    connection = cluster.connect(other)
    for number in range(200):
        cluster.send(other, connection, ("SET", f"key{number}", "x" * 1000))
        cluster.run(20)
    assert cluster.received(other, connection) == b"+OK\r\n" * 200
    assert cluster.hosts[other].default.core.leader not in (0, leader)
    cluster.engines[leader].full = False
    cluster.run(30_000)
    digests = {host.default.digest() for host in cluster.hosts.values()}
    assert len(digests) == 1, "the former leader has caught up"


def test_engine_failure_other_than_a_full_disk_is_fatal() -> None:
    cluster = Cluster(1)
    cluster.elect()
    cluster.engines[1].close()
    cluster.call(1, ("SET", "a", "1"))
    cluster.run(6000)
    assert "the storage engine failed: " in (cluster.hosts[1].fatal or "")


def test_node_on_its_disk_reserve_rejects_writes_and_serves_reads() -> None:
    cluster = Cluster(1)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", "paxos"), within_ms=3000) == b"+OK\r\n"
    cluster.run(1000)
    assert cluster.call(1, ("SET", "a", "1"), ("SET", "k:a", "1")) == b"+OK\r\n+OK\r\n"
    disk = cluster.hosts[1].disk
    disk.on_space_low("No space left on device")
    for key in ("a", "k:a"):
        assert cluster.call(1, ("SET", key, "2")).startswith(
            b"-MISCONF this node cannot write to its disk (No sp"
        )
        assert cluster.call(1, ("GET", key)) == b"$1\r\n1\r\n"
    cluster.hosts[1].on_disk_space_restored()
    for key in ("a", "k:a"):
        assert cluster.call(1, ("SET", key, "2")) == b"+OK\r\n"


def test_a_graceful_stop_does_not_wait_for_a_full_disk() -> None:
    cluster = Cluster(1, bounds=SMALL)
    cluster.elect()
    cluster.engines[1].full = True
    for number in range(20):
        cluster.call(1, ("SET", f"key{number}", "x" * 1000))
    host = cluster.hosts[1]
    host.stop()
    cluster.run(2000)
    assert host.stopped
