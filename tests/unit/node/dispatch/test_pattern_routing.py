"""KEYS and SCAN are routed to the keyspace that their pattern names, in every mode and on every node."""

import json

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

MODES = ("raft", "paxos", "primary-backup", "chain", "quorum", "gossip")


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    cluster = Cluster(3)
    cluster.elect()
    for name, replication, replicas in (*((name, name, 3) for name in MODES), ("two", "gossip", 2)):
        args = ("KEYSPACE", "CREATE", name, "REPLICATION", replication, "REPLICAS", replicas)
        assert cluster.call(1, args, within_ms=2000) == b"+OK\r\n"
    cluster.run(500)
    for name in (*MODES, "two"):
        for number in range(30):
            reply = cluster.call(1, ("SET", f"{name}:{number}", number), within_ms=1000)
            assert reply == b"+OK\r\n", (name, reply)
        assert cluster.call(1, ("DEL", f"{name}:29"), within_ms=1000) == b":1\r\n"
        assert cluster.call(1, ("SET", f"{name}:28", "x", "PX", "5"), within_ms=1000) == b"+OK\r\n"
    assert cluster.call(1, ("SET", "plain", "x")) == b"+OK\r\n"
    assert cluster.call(1, ("SET", "nowhere:1", "x")) == b"+OK\r\n"
    cluster.run(2000)
    return cluster


def expected_keys(name: str) -> list[bytes]:
    return sorted(b"%s:%d" % (name.encode(), number) for number in range(28))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("name", [*MODES, "two"])
def test_keys_with_a_keyspace_prefix_lists_that_keyspace_on_every_node(
    cluster: Cluster, name: str, node: int
) -> None:
    # A log's clock advances only with writes.
    cluster.call(node, ("SET", f"{name}:0", "0"), within_ms=1000)
    cluster.run(100)
    assert sorted(parse_reply(cluster.call(node, ("KEYS", f"{name}:*"), within_ms=1000))) == expected_keys(
        name
    )
    some = parse_reply(cluster.call(node, ("KEYS", f"{name}:1[0-3]"), within_ms=1000))
    assert len(some) == 4


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("name", [*MODES, "two"])
def test_scan_with_a_keyspace_prefix_returns_each_key_once(cluster: Cluster, name: str, node: int) -> None:
    cursor, found = b"0", []
    while True:
        args = ("SCAN", cursor, "MATCH", f"{name}:*", "COUNT", "7")
        cursor, some = parse_reply(cluster.call(node, args, within_ms=1000))
        found += some
        if cursor == b"0":
            break
    assert sorted(found) == expected_keys(name)


def test_other_patterns_and_keyless_commands_cover_all_keyspaces(cluster: Cluster) -> None:
    everything = [b"nowhere:1", b"plain", *(key for name in (*MODES, "two") for key in expected_keys(name))]
    assert sorted(parse_reply(cluster.call(1, ("KEYS", "*")))) == sorted(everything)
    assert parse_reply(cluster.call(2, ("KEYS", "nowhere:*"))) == [b"nowhere:1"]
    cursor, found = parse_reply(cluster.call(2, ("SCAN", "0", "MATCH", "*:1", "COUNT", "1000")))
    assert (cursor, sorted(found)) == (b"0", sorted(key for key in everything if key.endswith(b":1")))
    assert parse_reply(cluster.call(3, ("DBSIZE",))) == len(everything)
    assert parse_reply(cluster.call(3, ("RANDOMKEY",))) in everything


@pytest.mark.parametrize("name", MODES)
def test_keys_reply_keeps_its_position_in_a_pipeline(cluster: Cluster, name: str) -> None:
    args = (("SET", f"{name}:x", "1"), ("KEYS", f"{name}:x"), ("DEL", f"{name}:x"), ("KEYS", "plain"))
    connection = cluster.connect(1)
    cluster.send(1, connection, *args)
    cluster.run(200)
    reply = cluster.received(1, connection)
    shown = b"$%d\r\n%b\r\n" % (len(name) + 2, f"{name}:x".encode())
    assert reply == b"+OK\r\n*1\r\n" + shown + b":1\r\n*1\r\n$5\r\nplain\r\n"


def test_keys_in_a_transaction_covers_the_keyspace_that_it_names(cluster: Cluster) -> None:
    reply = cluster.call(1, ("MULTI",), ("SET", "raft:0", "0"), ("KEYS", "raft:2"), ("EXEC",), within_ms=500)
    assert reply.endswith(b"*2\r\n+OK\r\n*1\r\n$6\r\nraft:2\r\n")
    reply = cluster.call(1, ("MULTI",), ("SET", "raft:0", "0"), ("KEYS", "chain:2"), ("EXEC",), within_ms=500)
    assert reply.endswith(b"*2\r\n+OK\r\n*1\r\n$7\r\nchain:2\r\n")
    reply = cluster.call(1, ("MULTI",), ("KEYS", "gossip:*"), ("EXEC",), within_ms=500)
    assert b"-ERR keyspace 'gossip' is leaderless and does not support transactions" in reply


@pytest.mark.parametrize("name", MODES)
def test_keyspace_info_reports_the_local_key_count(cluster: Cluster, name: str) -> None:
    found = json.loads(parse_reply(cluster.call(2, ("KEYSPACE", "INFO", name))))
    assert (found["keys"], found["keys_exact"]) == (28, True)


def test_node_without_a_replica_reports_no_key_count(cluster: Cluster) -> None:
    counts = []
    for node in (1, 2, 3):
        found = json.loads(parse_reply(cluster.call(node, ("KEYSPACE", "INFO", "two"))))
        counts.append((found["keys"], found["keys_exact"]))
    assert sorted(counts, key=str) == [(28, True), (28, True), (None, False)]


@pytest.mark.parametrize("name", MODES)
def test_malformed_scan_gets_the_redis_error(cluster: Cluster, name: str) -> None:
    reply = cluster.call(1, ("SCAN", "0", "MATCH", f"{name}:*", "COUNT", "0"))
    assert reply == b"-ERR syntax error\r\n"
    reply = cluster.call(1, ("SCAN", "x", "MATCH", f"{name}:*"))
    assert reply == b"-ERR invalid cursor\r\n"


def test_unsupported_command_or_level_is_rejected_with_the_reason(
    cluster: Cluster,
) -> None:
    reply = cluster.call(1, ("INCR", "quorum:1"))
    assert reply.startswith(b"-ERR INCR is not supported in keyspace 'quorum' (quorum): it depends on ")
    reply = cluster.call(1, ("COMITY.CONSISTENCY", "causal"), ("GET", "quorum:1"))
    assert reply.startswith(b"+OK\r\n-ERR keyspace 'quorum' (quorum) is not causal: ")
    reply = cluster.call(1, ("CLIENT", "ONCE", "c", "1", "KEYS", "gossip:*"))
    assert reply.startswith(b"-ERR CLIENT is not supported in keyspace 'gossip' (gossip): ")
    assert b"use a raft, chain or primary-backup keyspace" in reply


@pytest.mark.parametrize("name", MODES)
def test_keys_works_with_comity_at(cluster: Cluster, name: str) -> None:
    reply = cluster.call(2, ("COMITY.AT", "eventual", "KEYS", f"{name}:1"), within_ms=500)
    assert parse_reply(reply) == [b"%b:1" % name.encode()]
    reply = cluster.call(2, ("COMITY.AT", "linearizable", "KEYS", f"{name}:1"), within_ms=500)
    if name == "gossip":
        assert reply.startswith(b"-ERR keyspace 'gossip' (gossip) is not linearizable: ")
    else:
        assert parse_reply(reply) == [b"%b:1" % name.encode()]


@pytest.mark.parametrize("name", ["paxos", "quorum", "gossip"])
def test_pipelined_keys_commands_take_one_turn_each(
    cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = []
    monkeypatch.setattr(cluster, "turned", lambda node, turn: turns.extend(data for _, data in turn.replies))
    connection = cluster.connect(1)
    listing = ("KEYS", f"{name}:1")
    cluster.send(1, connection, listing, listing, ("COMITY.AT", "eventual", *listing), listing, ("PING",))
    one = b"*1\r\n$%d\r\n%b:1\r\n" % (len(name) + 2, name.encode())
    cluster.run(20)
    assert turns == [one, one, one, one, b"+PONG\r\n"]
    assert cluster.received(1, connection) == b"".join(turns)


def test_dbsize_counts_named_keyspaces_in_a_transaction_too() -> None:
    cluster = Cluster(1)
    cluster.elect()
    cluster.call(1, ("KEYSPACE", "CREATE", "o"), within_ms=4000)
    cluster.call(1, ("MSET", "a", 1, "o:a", 1), within_ms=4000)
    assert cluster.call(1, ("DBSIZE",)) == b":2\r\n"
    for key in ("a", "o:a"):
        reply = cluster.call(1, ("MULTI",), ("GET", key), ("DBSIZE",), ("EXEC",), within_ms=500)
        assert reply.endswith(b":2\r\n")
