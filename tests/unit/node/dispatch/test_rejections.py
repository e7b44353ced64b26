"""A command that a node cannot accept gets an explanatory error and is never executed."""

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.host import Host
from comity.node.runtime.config import HostConfig, NodeLimits
from comity.node.storage.wal import WriteAheadLog
from comity.protocols import load
from comity.replica import Member, RemoveMember
from comity.store.engines.memory import MemoryEngine


def replies_of(host: Host, *commands: tuple[str, ...]) -> bytes:
    host.client_input.on_connect(1, "test")
    host.client_input.on_data(1, b"".join(encode(command) for command in commands))
    return b"".join(data for _, data in host.turn().replies)


def test_node_replies_loading_until_its_wal_is_open() -> None:
    config = HostConfig(node=1, members=(Member(1, "host1:1"),))
    host = Host(config, WriteAheadLog.recover(()), MemoryEngine(), load(), seed=1)
    host.start()
    reply = replies_of(host, ("SET", "key", "value"), ("PING",))
    assert reply == b"-LOADING comity is starting: its write-ahead log is not open yet\r\n+PONG\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (("paxos",), b"-ERR keyspace 'orders' (paxos) is leaderless, "),
        (("primary-backup", "OPTION", "mode", "async"), b"-ERR keyspace 'orders' (primary-backup) can lose "),
    ],
)
def test_cross_shard_write_is_rejected_by_a_keyspace_without_transactions(
    kind: tuple[str, ...], reason: bytes
) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert (
        cluster.call(1, ("KEYSPACE", "CREATE", "orders", "REPLICATION", *kind), within_ms=2000) == b"+OK\r\n"
    )
    cluster.run(500)
    for command in (("MSET", "orders:1", "a", "plain", "b"), ("RENAME", "plain", "orders:1")):
        reply = cluster.call(1, command, within_ms=200)
        assert reply.startswith(reason)
        assert b"nothing was done" in reply
    assert cluster.call(1, ("GET", "orders:1"), ("GET", "plain"), within_ms=200).startswith(b"$-1\r\n")


def test_overloaded_node_replies_tryagain_and_never_executes_the_command() -> None:
    cluster = Cluster(3, bounds=NodeLimits(commands_waiting=5, batches_in_flight=1))
    leader = cluster.elect()
    cluster.cut.update((leader, peer) for peer in (1, 2, 3))
    connections = [cluster.connect(leader) for _ in range(9)]
    for connection in connections:
        cluster.send(leader, connection, ("INCR", "count"))
    rejection = b"-TRYAGAIN too many commands are waiting on this node: nothing was done; try again later\r\n"
    rejected = [each for each in connections if cluster.received(leader, each) == rejection]
    assert len(rejected) == 3, "one is in flight, five wait"
    cluster.cut.clear()
    cluster.run(500)
    assert cluster.call(leader, ("GET", "count")) == b"$1\r\n6\r\n"


def test_removed_node_replies_clusterdown() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    removed = leader % 3 + 1
    cluster.hosts[leader].administer("default", RemoveMember(removed), lambda outcome: None)
    cluster.turn(leader)
    cluster.run(3000)
    reply = cluster.call(removed, ("SET", "key", "value"))
    assert reply.startswith(b"-CLUSTERDOWN this node is not a member of the cluster"), reply
    assert cluster.call(leader, ("GET", "key")) == b"$-1\r\n"
