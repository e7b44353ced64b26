"""A node whose disk is full accepts the commands that only remove data, and rejects all other writes."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.dispatch.removals import REMOVAL_COMMANDS
from comity.store.command_table import TABLE

OK = b"+OK\r\n"


def full_cluster(*options: str | int) -> Cluster:
    """Return three nodes with full disks. The keyspaces `k` and `default` each hold the keys 0 to 19."""
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", *options), within_ms=3000) == OK
    cluster.run(1000)
    for number in range(20):
        for key in (f"k:{number}", number):
            assert cluster.call(1, ("SET", key, 1), within_ms=500) == OK
    cluster.run(500)
    for node, host in cluster.hosts.items():
        host.disk.on_space_low("No space left on device")
        cluster.turn(node)
    cluster.run(2000)
    return cluster


def reply_codes(cluster: Cluster, node: int, *commands: tuple[str | int, ...]) -> list[bytes]:
    """Send a pipeline, and return the first word of each reply line."""
    connection = cluster.connect(node)
    cluster.send(node, connection, *commands)
    cluster.run(200)
    return [line.split()[0] for line in cluster.received(node, connection).splitlines()]


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("layout", [(), ("REPLICAS", 1, "SHARDS", 3)], ids=["local", "sharded"])
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip"])
def test_deletions_succeed_and_additions_fail_in_every_mode(mode: str, layout: tuple[str | int, ...]) -> None:
    cluster = full_cluster("REPLICATION", mode, *layout)
    for node in cluster.hosts:
        pipeline = ("DEL", f"k:{node}"), ("SET", f"k:{node}", 2), ("UNLINK", f"k:1{node}")
        assert reply_codes(cluster, node, *pipeline) == [b":1", b"-MISCONF", b":1"]
        assert reply_codes(cluster, node, ("EXISTS", f"k:{node}"), ("SET", "k:0", 2)) == [b":0", b"-MISCONF"]
    assert reply_codes(cluster, 1, ("DEL", *range(5))) == [b":5"]
    assert reply_codes(cluster, 2, ("FLUSHDB",), ("FLUSHALL",)) == [b"+OK", b"+OK"]
    assert reply_codes(cluster, 1, ("KEYSPACE", "CREATE", "other")) == [b"-MISCONF"]
    assert cluster.call(3, ("KEYSPACE", "DROP", "k", "DELETE"), within_ms=3000) == OK
    cluster.run(1000)
    assert reply_codes(cluster, 1, ("DBSIZE",)) == [b":0"]


@pytest.mark.slow
@pytest.mark.parametrize("layout", [(), ("REPLICAS", 1), ("SHARDS", 3), ("REPLICAS", 1, "SHARDS", 3)])
def test_a_transaction_is_accepted_only_if_it_adds_nothing(layout: tuple[str | int, ...]) -> None:
    cluster = full_cluster(*layout)
    for node in cluster.hosts:
        delete = ("DEL", f"k:{node}"), ("DEL", f"k:1{node}")
        assert reply_codes(cluster, node, ("MULTI",), *delete, ("SET", "k:0", 2), ("EXEC",))[4:] == [
            b"-MISCONF"
        ]
        done = reply_codes(cluster, node, ("MULTI",), *delete, ("EXISTS", "k:0"), ("EXEC",))
        assert done[4:] == [b"*3", b":1", b":1", b":1"]
    assert reply_codes(cluster, 1, ("DEL", *(f"k:{number}" for number in range(4, 10)))) == [b":6"]


@pytest.mark.slow
def test_client_once_is_admitted_according_to_its_inner_command() -> None:
    cluster = full_cluster()
    assert reply_codes(cluster, 1, ("CLIENT", "ONCE", "c", 1, "DEL", "0")) == [b":1"]
    assert reply_codes(cluster, 1, ("CLIENT", "ONCE", "c", 2, "SET", "0", 1)) == [b"-MISCONF"]


@pytest.mark.slow
def test_a_deletion_is_rejected_while_the_log_cannot_be_written() -> None:
    cluster = full_cluster()
    cluster.hosts[1].disk.on_wal_failed("No space left on device")
    assert reply_codes(cluster, 1, ("DEL", "0")) == [b"-MISCONF"]


def test_each_listed_removal_is_a_write_that_maxmemory_also_allows() -> None:
    for name in REMOVAL_COMMANDS:
        assert "write" in TABLE[name].flags
        assert "denyoom" not in TABLE[name].flags
