"""Commands for a keyspace without a local replica are proxied, executed once, and answered truthfully."""

import gc
import sys

import msgspec
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.waiting import until

from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.errors import MOVED
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.core import KIND_RELAY, KIND_RELAYED, Relay, Relayed
from comity.node.runtime.turn import Turn


def cluster_with(*args: str, nodes: int = 3) -> Cluster:
    cluster = Cluster(nodes)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", *args), within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    return cluster


def find_proxy(cluster: Cluster) -> tuple[int, GroupProxy]:
    """Return a node without a replica of the keyspace, and its proxy for the group."""
    for node, host in cluster.hosts.items():
        group = host.router.by_name[b"k"]
        if isinstance(group, GroupProxy):
            return node, group
    raise AssertionError("every node holds the keyspace")


def proxy_replies(turn: Turn) -> list[Relayed]:
    return [
        messages.decode(Relayed, body)
        for _, envelopes in turn.frames
        for _, kind, body in envelopes
        if kind == KIND_RELAYED
    ]


def test_reply_addressed_to_an_earlier_incarnation_is_ignored() -> None:
    cluster = cluster_with("REPLICATION", "gossip", "REPLICAS", "1")
    node, _ = find_proxy(cluster)
    cluster.kill(node)
    cluster.start(node)
    cluster.run(1000)
    group = cluster.hosts[node].router.by_name[b"k"]
    assert isinstance(group, GroupProxy)
    replica = group.replica_nodes[0]
    cluster.cut.add((replica, node))
    connection = cluster.connect(node)
    cluster.send(node, connection, ("GET", "k:a"))
    request = next(iter(group.requests))
    host = cluster.hosts[node]
    late = Relayed(host.incarnation - 1, request, [b"$5\r\nwrong\r\n"], b"")
    host.peer_input.on_frame(replica, [(group.number, KIND_RELAYED, messages.encode(late))])
    cluster.turn(node)
    assert cluster.received(node, connection) == b""
    now = Relayed(host.incarnation, request, [b"$5\r\nright\r\n"], b"")
    host.peer_input.on_frame(replica, [(group.number, KIND_RELAYED, messages.encode(now))])
    cluster.turn(node)
    assert cluster.received(node, connection) == b"$5\r\nright\r\n"


def test_malformed_proxy_messages_do_not_crash_the_node() -> None:
    cluster = cluster_with("REPLICATION", "gossip", "REPLICAS", "1")
    _, remote = find_proxy(cluster)
    host = cluster.hosts[remote.replica_nodes[0]]
    body = messages.encode(Relay(1, 1, 2, "name", b"", [[b"GET", b"k:a"]]))
    rejected = host.metrics.peer_messages_refused
    host.peer_input.on_frame(9, [(remote.number, KIND_RELAY, body.replace(b"name", b"\xff\xfe\xff\xfe"))])
    assert host.metrics.peer_messages_refused == rejected + 1
    for args in ((), (1,), ("a", 1, 2, "", b"", [[b"GET"]]), (1, 1, 4, "", b"", [[b"GET"]])):
        host.peer_input.on_frame(9, [(remote.number, KIND_RELAY, msgspec.msgpack.encode(args))])
        host.peer_input.on_frame(9, [(remote.number, KIND_RELAYED, msgspec.msgpack.encode(args))])
    host.turn()
    host.check()


def test_node_without_a_replica_answers_a_proxy_request_with_moved() -> None:
    cluster = cluster_with("REPLICATION", "gossip", "REPLICAS", "1")
    node, remote = find_proxy(cluster)
    host = cluster.hosts[node]
    relay = messages.encode(Relay(1, 7, 2, "", b"", [[b"SET", b"k:a", b"1"], [b"GET", b"k:a"]]))
    host.peer_input.on_frame(remote.replica_nodes[0], [(remote.number, KIND_RELAY, relay)] * 2)
    assert proxy_replies(host.turn()) == [Relayed(1, 7, [MOVED, MOVED], b"", {})]


def test_proxied_write_updates_the_session_token() -> None:
    cluster = cluster_with("REPLICATION", "chain", "REPLICAS", "2")
    node, remote = find_proxy(cluster)
    connection = cluster.connect(node)
    cluster.send(node, connection, ("COMITY.CONSISTENCY", "session"), ("SET", "k:a", 1))
    cluster.run(50)
    assert cluster.received(node, connection) == b"+OK\r\n" * 2
    token = cluster.hosts[node].clients.connections[connection].session.tokens[remote.number]
    applied = max(
        cluster.hosts[replica].router.replicas[remote.number].machine.applied
        for replica in remote.replica_nodes
    )
    assert 0 < int.from_bytes(token, "big") <= applied
    # The token accompanies the next command to any replica, and can be passed to another connection.
    other = cluster.connect(node)
    cluster.send(node, connection, ("COMITY.SESSION",))
    given = cluster.received(node, connection).split(b"\r\n")[1]
    cluster.send(node, other, ("COMITY.SESSION", given))
    assert cluster.received(node, other) == b"+OK\r\n"
    assert cluster.hosts[node].clients.connections[other].session.tokens[remote.number] == token


@pytest.mark.slow
def test_proxied_replies_over_the_output_limit_all_arrive() -> None:
    cluster = cluster_with("REPLICATION", "chain", "REPLICAS", "1")
    node, _ = find_proxy(cluster)
    cluster.call(node, ("SETRANGE", "k:a", 40 << 20, "x"), within_ms=2000)
    connection = cluster.connect(node)
    cluster.send(node, connection, ("GET", "k:a"), ("GET", "k:a"), ("GET", "k:b"))
    cluster.run(100)
    replies = cluster.received(node, connection)
    is_complete = replies == b"$%d\r\n%bx\r\n" % ((40 << 20) + 1, bytes(40 << 20)) * 2 + b"$-1\r\n"
    assert is_complete


def exchange(cluster: Cluster, node: int, connection: int, *command: bytes | str | int) -> bytes:
    cluster.send(node, connection, command)
    cluster.run(100)
    return cluster.received(node, connection)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", ["raft", "chain", "primary-backup"])
def test_proxied_transaction_executes_at_the_replica(kind: str) -> None:
    cluster = cluster_with("REPLICATION", kind, "REPLICAS", "1")
    node, remote = find_proxy(cluster)
    connection = cluster.connect(node)
    assert exchange(cluster, node, connection, "SET", "k:a", 1) == b"+OK\r\n"
    assert exchange(cluster, node, connection, "WATCH", "k:a", "k:b") == b"+OK\r\n"
    assert exchange(cluster, node, connection, "MULTI") == b"+OK\r\n"
    assert exchange(cluster, node, connection, "INCR", "k:a") == b"+QUEUED\r\n"
    assert exchange(cluster, node, connection, "GET", "k:a") == b"+QUEUED\r\n"
    assert exchange(cluster, node, connection, "EXEC") == b"*2\r\n:2\r\n$1\r\n2\r\n"
    replica = remote.replica_nodes[0]
    assert cluster.call(replica, ("GET", "k:a")) == b"$1\r\n2\r\n"


def test_proxied_transaction_aborts_if_a_watched_key_changed() -> None:
    cluster = cluster_with("REPLICATION", "raft", "REPLICAS", "1")
    node, remote = find_proxy(cluster)
    connection = cluster.connect(node)
    assert exchange(cluster, node, connection, "WATCH", "k:a") == b"+OK\r\n"
    assert cluster.call(remote.replica_nodes[0], ("SET", "k:a", "theirs")) == b"+OK\r\n"
    cluster.send(node, connection, ("MULTI",), ("SET", "k:a", "mine"))
    cluster.run(10)
    cluster.received(node, connection)
    assert exchange(cluster, node, connection, "EXEC") == b"*-1\r\n"
    assert cluster.call(remote.replica_nodes[0], ("GET", "k:a")) == b"$6\r\ntheirs\r\n"


@pytest.mark.slow
def test_lost_reply_is_indeterminate_for_exec_and_a_definite_failure_for_watch() -> None:
    cluster = cluster_with("REPLICATION", "raft", "REPLICAS", "1")
    node, remote = find_proxy(cluster)
    connection = cluster.connect(node)
    cluster.cut.add((remote.replica_nodes[0], node))
    cluster.send(node, connection, ("MULTI",), ("SET", "k:a", 1), ("EXEC",))
    cluster.run(7000)
    assert cluster.received(node, connection).startswith(b"+OK\r\n+QUEUED\r\n-INDETERMINATE ")
    assert cluster.call(remote.replica_nodes[0], ("GET", "k:a")) == b"$1\r\n1\r\n"
    cluster.send(node, connection, ("WATCH", "k:a"))
    cluster.run(7000)
    assert cluster.received(node, connection).startswith(b"-CLUSTERDOWN ")


def test_leaderless_keyspace_rejects_transactions_on_every_node() -> None:
    cluster = cluster_with("REPLICATION", "paxos", "REPLICAS", "1")
    for node in cluster.hosts:
        connection = cluster.connect(node)
        assert exchange(cluster, node, connection, "WATCH", "k:a").startswith(
            b"-ERR keyspace 'k' is leaderless and does not support tr"
        )
        cluster.send(node, connection, ("MULTI",), ("SET", "k:a", 1), ("EXEC",))
        cluster.run(100)
        assert b"-ERR keyspace 'k' is leaderless and does not support transactions" in cluster.received(
            node, connection
        )


@pytest.mark.slow
def test_proxied_commands_create_no_reference_cycles() -> None:
    cluster = cluster_with("SHARDS", "4", nodes=5)
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(60)  # Threads that earlier tests have left must not add their garbage.
    gc.disable()
    try:
        until("finalizers have stopped making garbage", lambda: gc.collect() == 0)
        for node in cluster.hosts:
            for command in (("SET", "k:a", 1), ("GET", "k:a"), ("MGET", "k:a", "k:b", "k:c")):
                assert cluster.call(node, command, within_ms=500)[:1] in b"+$*"
        assert gc.collect() == 0
    finally:
        gc.enable()
        sys.setswitchinterval(interval_s)
