"""Scatter-gather: each group executes its part of a multi-key command, and the replies are merged."""

from typing import Any

import pytest
from tests.support.memory_client import Client
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

from comity.node.clients.manager import ClientManager
from comity.node.dispatch import scatter_gather
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.turn import Turn
from comity.replica import NEVER

OK = b"+OK\r\n"
COUNT = 40


def call(cluster: Cluster, *args: str | bytes | int, node: int = 1) -> Any:
    return parse_reply(cluster.call(node, args, within_ms=2000))


def sharded(kind: str, replicas: int = 3, bounds: NodeLimits | None = None) -> Cluster:
    """Return a cluster with a keyspace of four shards, and one key in `default`."""
    cluster = Cluster(3, bounds=bounds)
    cluster.elect()
    args = ("KEYSPACE", "CREATE", "o", "REPLICATION", kind, "SHARDS", 4, "REPLICAS", replicas)
    assert cluster.call(1, args, within_ms=4000) == OK
    cluster.run(500)
    for number in range(COUNT):
        assert cluster.call(1, ("SET", f"o:{number}", number), within_ms=1000) == OK
    assert cluster.call(1, ("SET", "plain", "x"), within_ms=1000) == OK
    cluster.run(300)
    return cluster


def keys(first: int = 0, last: int = COUNT) -> list[str]:
    return [f"o:{number}" for number in range(first, last)]


def scan(cluster: Cluster, *args: str | int, node: int = 1) -> list[bytes]:
    cursor, found = b"0", []
    for _ in range(1000):
        cursor, some = call(cluster, "SCAN", cursor, *args, node=node)
        found += some
        if cursor == b"0":
            return sorted(found)
    raise AssertionError("the scan does not end")


@pytest.mark.slow
@pytest.mark.ci_cases("raft-3", "gossip-2")
@pytest.mark.parametrize(("kind", "replicas"), [("raft", 3), ("raft", 1), ("paxos", 3), ("gossip", 2)])
def test_multi_key_commands_reach_the_keys_of_every_shard(kind: str, replicas: int) -> None:
    cluster = sharded(kind, replicas)
    everything = sorted(key.encode() for key in [*keys(), "plain"])
    for node in cluster.hosts:
        got = call(cluster, "MGET", "o:7", "plain", *keys(), "o:none", "o:7", node=node)
        assert got == [b"7", b"x", *(b"%d" % number for number in range(COUNT)), None, b"7"]
        assert call(cluster, "EXISTS", "plain", "o:none", *keys(), "o:1", node=node) == COUNT + 2
        assert sorted(call(cluster, "KEYS", "*", node=node)) == everything
        assert sorted(call(cluster, "KEYS", "o:*", node=node)) == everything[:-1]
        assert call(cluster, "DBSIZE", node=node) == COUNT + 1
        assert scan(cluster, node=node) == everything
        assert scan(cluster, "MATCH", "o:*", "COUNT", 3, node=node) == everything[:-1]
        assert call(cluster, "RANDOMKEY", node=node) in everything
    assert call(cluster, "DEL", "plain", *keys(0, 10), "o:none", node=2) == 11
    assert call(cluster, "UNLINK", *keys(5, 15), node=3) == 5
    cluster.run(300)
    assert sorted(call(cluster, "KEYS", "*")) == sorted(key.encode() for key in keys(15))


@pytest.mark.slow
def test_atomic_commands_work_across_raft_shards() -> None:
    cluster = sharded("raft")
    assert call(cluster, "MSET", "o:1", "a", "o:2", "b", "o:3", "c") == b"OK"
    assert call(cluster, "RENAME", "o:1", "plain") == b"OK"
    assert call(cluster, "MGET", "o:1", "o:2", "plain") == [None, b"b", b"a"]
    connection = cluster.connect(1)
    cluster.send(1, connection, ("MULTI",), ("DEL", *keys()), ("EXEC",))
    cluster.run(500)
    assert cluster.received(1, connection).endswith(b"*1\r\n:%d\r\n" % (COUNT - 1))


@pytest.mark.slow
def test_flushall_works_in_a_transaction_with_other_shards() -> None:
    cluster = sharded("raft")
    assert Client(cluster).pipeline("MULTI", "SET o:1 a", "FLUSHALL", "EXEC")[-1] == [b"OK", b"OK"]
    assert call(cluster, "MGET", "o:1", "plain") == [None, None]


@pytest.mark.slow
def test_flushall_empties_all_shards_of_default_and_no_spared_keyspace() -> None:
    cluster = sharded("raft")
    assert call(cluster, "CONFIG", "SET", "o:comity-spared-from", "all") == b"OK"
    assert call(cluster, "KEYSPACE", "ALTER", "default", "SHARDS", 3) == b"OK"
    assert call(cluster, "MSET", "{a}1", 1, "{a}2", 2) == b"OK"
    for number in range(20):
        assert call(cluster, "SET", number, "x") == b"OK"
    assert call(cluster, "DBSIZE", node=2) == COUNT + 23
    assert len(call(cluster, "KEYS", "nowhere:*")) == 0
    assert call(cluster, "FLUSHALL", node=2) == b"OK"
    assert call(cluster, "DBSIZE", node=3) == COUNT
    assert cluster.call(1, ("FLUSHDB", "NEVER"), within_ms=500) == b"-ERR syntax error\r\n"
    assert call(cluster, "GET", "o:1") == b"1"


@pytest.mark.slow
def test_combined_reply_over_the_output_limit_is_an_error() -> None:
    cluster = sharded("raft", bounds=NodeLimits(connection_output_bytes=100_000))
    for key in keys(0, 20):
        assert call(cluster, "SET", key, "x" * 10_000) == b"OK"
    reply = cluster.call(1, ("MGET", *keys(0, 20)), within_ms=500)
    assert reply.startswith(b"-ERR the combined reply of all shards is too large")
    assert call(cluster, "EXISTS", *keys(0, 20)) == 20
    assert cluster.hosts[1].scatter_gather.buffered_bytes == 0


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_large_shard_replies_are_spread_over_turns(level: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(1)
    cluster.elect()
    assert call(cluster, "KEYSPACE", "CREATE", "o", "SHARDS", 6) == b"OK"
    cluster.run(300)
    catalogue = cluster.hosts[1].metadata_group.catalogue
    found = {catalogue.shards["o"].group_of(b"o:%d" % number): f"o:{number}" for number in range(200)}
    assert len(found) == 6
    for key in found.values():
        assert call(cluster, "SET", key, "x" * 9_000_000) == b"OK"
    read: list[int] = []
    collect = ClientManager.collect_output

    def collected(clients: ClientManager, turn: Turn) -> None:
        read.append(clients.read_bytes)
        collect(clients, turn)

    monkeypatch.setattr(ClientManager, "collect_output", collected)
    values = call(cluster, "COMITY.AT", level, "MGET", *found.values())
    assert [len(each) for each in values] == [9_000_000] * 6
    assert sum(read) > 54_000_000
    assert sorted(read)[-2] < 20_000_000  # The merged reply is delivered in a single turn.


@pytest.mark.slow
def test_merged_replies_keep_their_position_in_a_pipeline() -> None:
    cluster = sharded("raft")
    connection = cluster.connect(1)
    cluster.send(
        1,
        connection,
        ("SET", "o:1", "a"),
        ("MGET", "o:1", "o:2"),
        ("DEL", "o:1", "o:2", "o:3"),
        ("COMITY.AT", "eventual", "MGET", "o:1", "o:4"),
        ("GET", "o:2"),
        ("EXISTS", "o:3", "o:4"),
        ("PING",),
    )
    cluster.run(500)
    assert cluster.received(1, connection) == (
        b"+OK\r\n*2\r\n$1\r\na\r\n$1\r\n2\r\n:3\r\n*2\r\n$-1\r\n$1\r\n4\r\n$-1\r\n:1\r\n+PONG\r\n"
    )


@pytest.mark.slow
def test_pipelined_writes_go_to_all_shards_in_parallel_and_reply_in_order() -> None:
    cluster = sharded("raft")
    connection = cluster.connect(2)
    rounds = [("INCRBY", f"o:{number % 20}", 100) for number in range(100)]
    cluster.cut = {(2, 1), (2, 3), (1, 2), (3, 2)}
    cluster.send(
        2, connection, *rounds, ("GET", "o:1"), ("DEL", "o:1"), ("MULTI",), ("GET", "o:1"), ("EXEC",)
    )
    busy = [
        group for group in cluster.hosts[2].router.tables[0].owners[b"o"].groups if group.oldest_ns() != NEVER
    ]
    assert len(busy) == 4
    cluster.cut.clear()
    cluster.run(2000)
    counted = b"".join(b":%d\r\n" % (at % 20 + 100 * (at // 20 + 1)) for at in range(100))
    rest = b"$3\r\n501\r\n:1\r\n+OK\r\n+QUEUED\r\n*1\r\n$-1\r\n"
    assert cluster.received(2, connection) == counted + rest


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raft", "paxos"])
def test_pipelined_reads_go_to_all_shards_in_parallel_and_reply_in_order(kind: str) -> None:
    cluster = sharded(kind)
    connection = cluster.connect(2)
    cluster.send(2, connection, *(("GET", key) for key in keys()), ("SET", "o:3", "new"), ("GET", "o:3"))
    for _ in range(20):  # Reading the groups sequentially would take a round trip for almost every key.
        cluster.run(1)
    expected = b"".join(b"$%d\r\n%d\r\n" % (len(str(number)), number) for number in range(COUNT))
    assert cluster.received(2, connection) == expected + b"+OK\r\n$3\r\nnew\r\n"


@pytest.mark.slow
def test_pipelined_reads_over_the_output_limit_all_get_replies() -> None:
    cluster = sharded("raft", bounds=NodeLimits(connection_output_bytes=3000))
    for key in keys(0, 10):
        assert call(cluster, "SET", key, key[-1] * 1000) == b"OK"
    connection = cluster.connect(1)
    for deleted in (b":1\r\n", b":0\r\n"):
        cluster.send(1, connection, *(("GET", key) for key in keys(0, 10)), ("DEL", "o:11"), ("GET", "o:9"))
        cluster.run(500)
        reply = cluster.received(1, connection)
        wanted = [b"$1000\r\n%b\r\n" % (b"%d" % number * 1000) for number in range(10)]
        assert reply == b"".join(wanted) + deleted + wanted[9]
    cluster.send(1, connection, *(("EXISTS", key) for key in keys()))
    cluster.run(20)
    assert cluster.received(1, connection).count(b":1") == COUNT - 1, "reads are parallel again"


@pytest.mark.slow
def test_connection_closes_while_large_reads_are_in_flight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    closed: list[int] = []
    monkeypatch.setattr(Cluster, "turned", lambda _, node, turn: closed.extend(turn.close))
    monkeypatch.setattr(scatter_gather, "READ_BYTES_PER_TURN", 3000)
    cluster = sharded("raft")
    for key in keys(0, 10):
        assert call(cluster, "SET", key, "x" * 10_000) == b"OK"
    connection = cluster.connect(1)
    cluster.cut = {(1, 2), (1, 3), (2, 1), (3, 1)}
    cluster.send(1, connection, *(("GET", key) for key in keys(0, 10)))
    cluster.hosts[1].clients.close(cluster.hosts[1].clients.connections[connection])
    cluster.cut = set()
    cluster.run(100)
    assert closed == [connection]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raft", "paxos"])
def test_no_key_is_lost_or_duplicated_during_resharding(kind: str) -> None:
    cluster = sharded(kind)
    mover = cluster.connect(2)
    cluster.send(2, mover, ("KEYSPACE", "ALTER", "o", "SHARDS", 3))
    left, moved = COUNT, b""
    for _ in range(1000):
        assert call(cluster, "MGET", *keys(left - 3, left)) == [b"%d" % at for at in range(left - 3, left)]
        found = call(cluster, "KEYS", "*")
        assert sorted(found) == sorted(key.encode() for key in [*keys(0, left), "plain"])
        assert set(scan(cluster, "COUNT", 7)) == set(found)
        if left > 10:
            assert call(cluster, "DEL", *keys(left - 2, left)) == 2
            left -= 2
        cluster.run(5)
        moved = moved or cluster.received(2, mover)
        if moved and left <= 10:
            break
    assert moved == OK
    assert call(cluster, "DBSIZE") == left + 1


@pytest.mark.slow
def test_unavailable_shard_fails_only_the_commands_that_touch_it() -> None:
    cluster = sharded("raft", replicas=1)
    groups = cluster.hosts[1].router.tables[0].owners[b"o"].groups
    held = {node: host.router for node, host in cluster.hosts.items()}
    number = next(group.number for group in groups if group.number not in held[1].replicas)
    away = next(node for node in (2, 3) if number in held[node].replicas)
    cluster.kill(away)
    cluster.run(3000)
    others = [
        key for key in keys() if held[1].tables[0].route_key(key.encode()).number not in held[away].replicas
    ]
    lost = next(key for key in keys() if held[1].tables[0].route_key(key.encode()).number == number)

    def reply(*args: str) -> bytes:
        return cluster.call(1, args, within_ms=12_000)

    assert reply("EXISTS", *others) == b":%d\r\n" % len(others)
    assert reply("MGET", others[0], lost).startswith(b"-CLUSTERDOWN ")
    assert reply("DEL", others[0], lost).startswith(b"-CLUSTERDOWN ")
    assert reply("EXISTS", *others) == b":%d\r\n" % len(others)
    in_parts = reply("COMITY.AT", "session", "DEL", others[1], lost)
    assert in_parts.startswith(b"-INDETERMINATE the command was executed on some keys")
    assert reply("KEYS", "*").startswith(b"-CLUSTERDOWN ")


@pytest.mark.slow
def test_pipelined_writes_execute_once_and_in_order_during_resharding() -> None:
    cluster = sharded("raft")
    mover, writer = cluster.connect(2), cluster.connect(3)
    cluster.send(2, mover, ("KEYSPACE", "ALTER", "o", "SHARDS", 3))
    reply = moved = b""
    rounds = 0
    while rounds < 200 and not (moved and rounds > 20):
        rounds += 1
        cluster.send(3, writer, *(("APPEND", key, "x") for key in keys(10, 20)), ("DEL", "o:1", "o:2", "o:3"))
        cluster.run(7)
        reply += cluster.received(3, writer)
        moved = moved or cluster.received(2, mover)
    cluster.run(1000)
    reply += cluster.received(3, writer)
    assert moved == OK
    lengths = [b":%d\r\n" % (2 + number) * 10 for number in range(1, rounds + 1)]
    assert reply == b"".join(each + (b":0\r\n" if at else b":3\r\n") for at, each in enumerate(lengths))
