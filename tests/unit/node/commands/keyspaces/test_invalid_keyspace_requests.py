"""Invalid or oversized keyspace requests get an error reply and never crash a node."""

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.log import reads
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import INDETERMINATE, NO_QUORUM, OVERLOADED, PARTLY_EXECUTED
from comity.store.crdt.cell import MAX_LATTICE_BYTES, TOO_LARGE_FOR_LATTICES
from comity.store.leaderless.registers import MAX_REGISTER_BYTES, TOO_LARGE
from comity.store.leaderless.semantics import KEY_TOO_LONG, MAX_KEY_BYTES

CREATE = ("KEYSPACE", "CREATE")
EVENTUAL = ("REPLICATION", "quorum", "CONSISTENCY", "eventual", "OPTION", "r", "1", "OPTION", "w", "1")


def cluster_with(*keyspaces: tuple[str, ...], nodes: int = 3, bounds: NodeLimits | None = None) -> Cluster:
    cluster = Cluster(nodes, bounds=bounds)
    cluster.elect()
    for args in keyspaces:
        assert cluster.call(1, (*CREATE, *args), within_ms=3000) == b"+OK\r\n"
    cluster.run(300)
    return cluster


@pytest.mark.parametrize(
    "args",
    [
        ("x", "REPLICAS", "\u00b2"),
        ("x", "REPLICAS", "-1"),
        ("x", "OPTION", "retry_ns", "9" * 30),
        ("x", "REPLICATION", "gossip", "OPTION", "idle_ns", "18446744073709551615"),
        ("x", "CONSISTENCY", "a\r\n+OK"),
        ("x", "OPTION", "heartbeat_ns", "nan"),
        ("\u200b", "REPLICATION", "gossip"),
    ],
)
def test_invalid_keyspace_definition_is_rejected(args: tuple[str, ...]) -> None:
    cluster = Cluster(1)
    cluster.elect()
    reply = cluster.call(1, (*CREATE, *args))
    assert reply.startswith(b"-ERR")
    assert reply.count(b"\r\n") == 1


@pytest.mark.parametrize("kind", [("REPLICATION", "gossip"), EVENTUAL])
def test_mset_without_the_last_value_is_rejected(kind: tuple[str, ...]) -> None:
    cluster = cluster_with(("k", *kind))
    assert cluster.call(1, ("MSET", "k:a", 1, "k:b")) == (
        b"-ERR wrong number of arguments for 'mset' command\r\n"
    )
    assert cluster.call(1, ("MSET", "k:a", 1, "k:b", 2)) == b"+OK\r\n"


def _group(cluster: Cluster, name: bytes = b"k") -> KeyedReplica:
    group = cluster.hosts[1].router.by_name[name]
    assert isinstance(group, KeyedReplica)
    return group


def test_partly_executed_command_is_reported_as_indeterminate() -> None:
    cluster = cluster_with(("k", *EVENTUAL))
    group = _group(cluster)
    connection = cluster.connect(1)
    host = cluster.hosts[1]
    host.client_input.on_data(
        connection, b"*5\r\n$4\r\nMSET\r\n$3\r\nk:a\r\n$1\r\n1\r\n$3\r\nk:b\r\n$1\r\n2\r\n"
    )
    (run,) = group.pending_requests.values()
    first, second = run.in_flight.values()
    group._record_reply(first, NO_QUORUM)
    group._record_reply(second, b"+OK\r\n")
    group.core_callbacks.clear()
    assert b"".join(host.clients.connections[connection].output) == PARTLY_EXECUTED


def test_queued_operations_time_out_at_their_own_deadline() -> None:
    cluster = cluster_with(("k", "REPLICATION", "quorum"))
    cluster.cut = {(1, 2), (1, 3), (2, 1), (3, 1)}
    deadline_ms = cluster.bounds.request_deadline_ns // 1_000_000
    early, late = cluster.connect(1), cluster.connect(1)
    cluster.send(1, early, ("SET", "k:a", 1), ("SET", "k:a", 2), ("SET", "k:a", 3))
    arrived_ns = cluster.now_ns
    cluster.run(100)
    cluster.send(1, late, ("SET", "k:b", 1))
    assert _group(cluster).oldest_ns() == arrived_ns
    cluster.run(deadline_ms - 90)
    replies = cluster.received(1, early)
    assert replies.count(b"\r\n") == 3
    assert replies.endswith(NO_QUORUM * 2)
    assert cluster.received(1, late) == b""
    cluster.run(100)
    assert cluster.received(1, late) in (NO_QUORUM, INDETERMINATE)
    assert _group(cluster).idle


@pytest.mark.slow
def test_pipelined_session_writes_execute_in_order() -> None:
    """Otherwise another client could see the second write without the first, violating monotonic writes."""
    cluster = cluster_with(("k", "REPLICATION", "quorum"))
    cluster.cut = {(1, 2), (1, 3), (2, 1), (3, 1)}
    connection = cluster.connect(1)
    cluster.send(1, connection, ("COMITY.CONSISTENCY", "session"), ("SET", "k:a", 1), ("SET", "k:b", 2))
    assert len(_group(cluster).core_callbacks) == 1
    cluster.cut.clear()
    cluster.run(500)  # One retry interval to suspect the loss, and one to confirm it.
    assert cluster.received(1, connection) == b"+OK\r\n" * 3


def test_requeued_read_keeps_its_consistency_level(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a deferred linearizable read would be served from local state."""
    monkeypatch.setattr(reads, "READ_BYTES_PER_TURN", 3000)
    cluster = Cluster(3)
    node = cluster.elect() % 3 + 1
    assert cluster.call(node, ("SET", "a", "x" * 2000)) == b"+OK\r\n"
    connections = [cluster.connect(node) for _ in range(6)]
    for connection in connections:
        cluster.send(node, connection, ("COMITY.CONSISTENCY", "eventual"))
        cluster.received(node, connection)
    host = cluster.hosts[node]
    for connection in connections:
        host.client_input.on_data(connection, encode(("COMITY.AT", "linearizable", "GET", "a")))
    cluster.turn(node)
    cluster.run(100)
    assert all(len(cluster.received(node, connection)) == 2009 for connection in connections)
    assert host.metrics.local_reads == 0


@pytest.mark.slow
def test_write_that_grows_a_register_over_the_limit_is_rejected() -> None:
    cluster = cluster_with(("k", "REPLICATION", "paxos"))
    assert cluster.call(1, ("SETRANGE", "k:a", MAX_REGISTER_BYTES, "x"), within_ms=500) == TOO_LARGE
    assert cluster.call(1, ("GET", "k:a"), within_ms=500) == b"$-1\r\n"
    size = MAX_REGISTER_BYTES - 1
    assert cluster.call(1, ("SETRANGE", "k:a", size, "x"), within_ms=500) == b":%d\r\n" % (size + 1)
    assert cluster.call(1, ("APPEND", "k:a", "x"), within_ms=500) == TOO_LARGE


@pytest.mark.parametrize("replicas", [3, 1])
def test_queued_leaderless_requests_are_limited_in_bytes(replicas: int) -> None:
    cluster = Cluster(3, bounds=NodeLimits(waiting_bytes=10_000))
    cluster.elect()
    args = (*CREATE, "k", "REPLICATION", "quorum", "REPLICAS", replicas)
    assert cluster.call(1, args, within_ms=3000) == b"+OK\r\n"
    cluster.run(300)
    node = next(
        node for node, host in cluster.hosts.items() if host.router.by_name[b"k"].keyed == (replicas == 3)
    )
    cluster.cut = {(first, second) for first in cluster.hosts for second in cluster.hosts}
    connections = [cluster.connect(node) for _ in range(6)]
    for connection in connections:
        cluster.send(node, connection, ("SET", "k:a", "x" * 4000))
    replies = [cluster.received(node, connection) for connection in connections]
    assert replies == [b""] * 3 + [OVERLOADED] * 3
    cluster.run(6000)
    assert all(cluster.received(node, connection) for connection in connections[:3])
    cluster.hosts[node].check()


def test_flushall_in_a_transaction_on_a_marked_keyspace_spares_it() -> None:
    cluster = cluster_with(("k", "REPLICATION", "chain", "SPAREDFROM", "all"))
    assert cluster.call(1, ("SET", "k:a", 1), within_ms=500) == b"+OK\r\n"
    connection = cluster.connect(1)
    cluster.send(1, connection, ("MULTI",), ("SET", "k:b", 1), ("FLUSHALL",), ("EXEC",))
    cluster.run(100)
    assert cluster.received(1, connection).endswith(b"*2\r\n+OK\r\n+OK\r\n")
    cluster.send(1, connection, ("MULTI",), ("SET", "b", 1), ("FLUSHALL",), ("DBSIZE",), ("EXEC",))
    cluster.run(100)
    assert cluster.received(1, connection).endswith(b"*3\r\n+OK\r\n+OK\r\n:2\r\n")
    assert cluster.call(1, ("MGET", "k:a", "k:b"), within_ms=500) == b"*2\r\n$1\r\n1\r\n$1\r\n1\r\n"


@pytest.mark.parametrize(
    ("kind", "max_bytes", "error"),
    [
        (("REPLICATION", "gossip"), MAX_LATTICE_BYTES, TOO_LARGE_FOR_LATTICES),
        (EVENTUAL, MAX_REGISTER_BYTES, TOO_LARGE),
    ],
)
def test_oversized_key_or_value_is_rejected_in_leaderless_keyspaces(
    kind: tuple[str, ...], max_bytes: int, error: bytes
) -> None:
    cluster = cluster_with(("k", *kind), bounds=NodeLimits(request_bytes=2 * max_bytes))
    assert cluster.call(1, ("SET", "k:a", b"x" * (max_bytes + 1)), within_ms=500) == error
    assert cluster.call(1, ("SET", "k:" + "a" * MAX_KEY_BYTES, "x"), within_ms=500) == KEY_TOO_LONG
    assert cluster.call(1, ("GET", "k:a"), within_ms=500) == b"$-1\r\n"


def test_command_sent_during_keyspace_create_is_answered_after_it() -> None:
    cluster = Cluster(3)
    node = cluster.elect()
    cluster.run(1000)
    connection = cluster.connect(node)
    cluster.send(node, connection, ("KEYSPACE", "CREATE", "k", "REPLICATION", "paxos"))
    cluster.send(node, connection, ("INCR", "n"))
    cluster.run(3000)
    assert cluster.received(node, connection) == b"+OK\r\n:1\r\n"
