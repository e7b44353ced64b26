"""What a node does not take now is refused in words that say so, and is certainly not done."""

from __future__ import annotations

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node import Host, HostConfig, NodeLimits, WriteAheadLog
from comity.protocols import load
from comity.replica import Member, RemoveMember
from comity.store.engines.memory import MemoryEngine


def answers_of(host: Host, *commands: tuple[str, ...]) -> bytes:
    host.client_input.connected(1, "test")
    host.client_input.data(1, b"".join(encode(command) for command in commands))
    return b"".join(data for _, data in host.turn().replies)


def test_a_node_whose_journal_is_not_open_yet_is_loading() -> None:
    config = HostConfig(node=1, members=(Member(1, "host1:1"),))
    host = Host(config, WriteAheadLog.recover(()), MemoryEngine(), load(), seed=1)
    host.start()
    said = answers_of(host, ("SET", "key", "value"), ("PING",))
    assert said == b"-LOADING comity is starting: its write-ahead log is not open yet\r\n+PONG\r\n"


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (("paxos",), b"-ERR keyspace 'orders' (paxos) is leaderless, "),
        (("primary-backup", "OPTION", "mode", "async"), b"-ERR keyspace 'orders' (primary-backup) can lose "),
    ],
)
def test_a_keyspace_that_can_vote_on_nothing_is_refused_by_name_and_nothing_is_done(
    kind: tuple[str, ...], reason: bytes
) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert (
        cluster.call(1, ("KEYSPACE", "CREATE", "orders", "REPLICATION", *kind), within_ms=2000) == b"+OK\r\n"
    )
    cluster.run(500)
    for command in (("MSET", "orders:1", "a", "plain", "b"), ("RENAME", "plain", "orders:1")):
        said = cluster.call(1, command, within_ms=200)
        assert said.startswith(reason)
        assert b"nothing was done" in said
    assert cluster.call(1, ("GET", "orders:1"), ("GET", "plain"), within_ms=200).startswith(b"$-1\r\n")


def test_a_node_with_too_many_commands_waiting_says_try_again_and_does_not_do_them_later() -> None:
    cluster = Cluster(3, bounds=NodeLimits(commands_waiting=5, batches_in_flight=1))
    leader = cluster.elect()
    cluster.cut.update((leader, peer) for peer in (1, 2, 3))
    connections = [cluster.connect(leader) for _ in range(9)]
    for connection in connections:
        cluster.send(leader, connection, ("INCR", "count"))
    refusal = b"-TRYAGAIN too many commands are waiting on this node: nothing was done; try again later\r\n"
    refused = [each for each in connections if cluster.received(leader, each) == refusal]
    assert len(refused) == 3, "one is in flight, five wait"
    cluster.cut.clear()
    cluster.run(500)
    assert cluster.call(leader, ("GET", "count")) == b"$1\r\n6\r\n"


def test_a_node_that_was_removed_says_so() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    removed = leader % 3 + 1
    cluster.hosts[leader].administer("default", RemoveMember(removed), lambda outcome: None)
    cluster.turn(leader)
    cluster.run(3000)
    said = cluster.call(removed, ("SET", "key", "value"))
    assert said.startswith(b"-CLUSTERDOWN this node is not a member of the cluster"), said
    assert cluster.call(leader, ("GET", "key")) == b"$-1\r\n"
