"""COMITY.RANGE lists the keys of a range-partitioned keyspace in order, on any node."""

import json
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

OK = b"+OK\r\n"
CREATE = ("KEYSPACE", "CREATE", "o", "PARTITION", "range")


def call(cluster: Cluster, *args: str | bytes | int, node: int = 1) -> Any:
    return parse_reply(cluster.call(node, args, within_ms=4000))


def list_range(cluster: Cluster, node: int, *options: str | int) -> list[bytes]:
    """Return all keys of the keyspace, following the pagination of COMITY.RANGE."""
    start: str | bytes = "o:"
    end: str | bytes = "o;"
    found: list[bytes] = []
    for _ in range(100):
        reply = call(cluster, "COMITY.RANGE", start, end, *options, node=node)
        assert isinstance(reply, list), reply
        following, some = reply
        found += some
        if following is None:
            return found
        start, end = (start, following) if "REV" in options else (following, end)
    raise AssertionError("the range does not end")


def keys(*numbers: int) -> list[bytes]:
    return [b"o:%02d" % number for number in numbers]


@pytest.fixture
def cluster() -> Cluster:
    """Return a cluster with keys that were written before their keyspace exists."""
    cluster = Cluster(3)
    cluster.elect()
    for number in range(0, 40, 2):
        assert call(cluster, "SET", f"o:{number:02}", number) == b"OK"
    assert call(cluster, "SET", "p:1", 1) == b"OK"
    return cluster


@pytest.mark.slow_after_first
@pytest.mark.parametrize("args", [("REPLICATION", "raft"), ("REPLICATION", "chain", "REPLICAS", 1)])
def test_every_node_lists_existing_and_new_keys_in_order(
    cluster: Cluster, args: tuple[str | int, ...]
) -> None:
    assert call(cluster, *CREATE, *args) == b"OK"
    for node in cluster.hosts:
        assert call(cluster, "SET", f"o:{2 * node + 1:02}", "x", node=node) == b"OK"
        assert call(cluster, "DEL", f"o:{2 * node:02}", node=node) == 1
        now = keys(*(number for number in range(40) if number % 2 == 0 or 3 <= number <= 2 * node + 1))
        now = [key for key in now if key not in keys(*range(2, 2 * node + 1, 2))]
        assert list_range(cluster, node) == list_range(cluster, node, "LIMIT", 7) == now
        assert list_range(cluster, node, "REV", "LIMIT", 7) == now[::-1]


@pytest.mark.slow
def test_key_order_survives_restarts_and_migrations(cluster: Cluster) -> None:
    assert call(cluster, *CREATE) == b"OK"
    expected = keys(*range(0, 40, 2))
    for node in (1, 2, 3):
        cluster.run(300)
        cluster.kill(node)
        cluster.start(node)
        cluster.elect()
        cluster.run(1000)
        assert list_range(cluster, node, "LIMIT", 9) == expected
    mover = cluster.connect(2)
    cluster.send(2, mover, ("KEYSPACE", "ALTER", "o", "REPLICATION", "chain"))
    for number in range(1, 400):
        if number < 40 and number % 2:
            assert call(cluster, "SET", f"o:{number:02}", "x") == b"OK"
            expected = sorted([*expected, *keys(number)])
        assert list_range(cluster, 3) == expected
        cluster.run(5)
    assert cluster.received(2, mover) == OK
    assert list_range(cluster, 1) == expected


def test_expired_keys_are_not_listed(cluster: Cluster) -> None:
    assert call(cluster, *CREATE) == b"OK"
    assert call(cluster, "PEXPIRE", "o:00", 100) == 1
    cluster.run(200)
    assert call(cluster, "SET", "o:50", 1) == b"OK"
    assert list_range(cluster, 2) == keys(*range(2, 40, 2), 50)


def test_range_is_allowed_in_transactions_but_not_in_scripts(cluster: Cluster) -> None:
    assert call(cluster, *CREATE) == b"OK"
    connection = cluster.connect(1)
    cluster.send(
        1, connection, ("MULTI",), ("SET", "o:01", 1), ("COMITY.RANGE", "o:", "o:02", "LIMIT", 2), ("EXEC",)
    )
    cluster.run(100)
    assert cluster.received(1, connection).endswith(
        b"*2\r\n+OK\r\n*2\r\n$-1\r\n*2\r\n$4\r\no:00\r\n$4\r\no:01\r\n"
    )
    reply = call(cluster, "EVAL", "return redis.call('COMITY.RANGE', KEYS[1], 'o;')", 1, "o:")
    assert "not allowed from script" in str(reply)


def test_range_fails_until_the_keyspace_is_altered_to_range_partitioning(cluster: Cluster) -> None:
    assert "KEYSPACE ALTER o PARTITION range" in str(call(cluster, "COMITY.RANGE", "o:", "o;"))
    assert call(cluster, "KEYSPACE", "CREATE", "o", "SHARDS", 2) == b"OK"
    assert "KEYSPACE ALTER o PARTITION range" in str(call(cluster, "COMITY.RANGE", "o:", "o;"))
    assert "too many" in str(call(cluster, "KEYSPACE", "ALTER", "o", "PARTITION", "range"))
    assert call(cluster, "KEYSPACE", "ALTER", "o", "PARTITION", "range", "SHARDS", 1) == b"OK"
    assert list_range(cluster, 3) == keys(*range(0, 40, 2))
    assert b'"partition": "range"' in call(cluster, "KEYSPACE", "INFO", "o")
    assert "too few keys" in str(call(cluster, "KEYSPACE", "ALTER", "o", "SHARDS", 21))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_leaderless_keyspaces_do_not_support_ranges(cluster: Cluster, kind: str) -> None:
    assert "does not support range partitioning" in str(call(cluster, *CREATE, "REPLICATION", kind))
    assert call(cluster, "KEYSPACE", "CREATE", "o", "REPLICATION", kind) == b"OK"
    assert "order" in str(call(cluster, "COMITY.RANGE", "o:", "o;"))
    assert call(cluster, "KEYSPACE", "ALTER", "o", "SHARDS", 2) == b"OK"
    assert "order" in str(call(cluster, "COMITY.RANGE", "o:", "o;"))
    assert "does not support range partitioning" in str(
        call(cluster, "KEYSPACE", "ALTER", "o", "PARTITION", "range")
    )


def test_default_keyspace_can_be_range_partitioned(cluster: Cluster) -> None:
    assert call(cluster, "KEYSPACE", "ALTER", "default", "PARTITION", "range") == b"OK"
    assert call(cluster, "COMITY.RANGE", "o:3", "z", "LIMIT", 3) == [b"o:34\0", keys(30, 32, 34)]
    assert call(cluster, "KEYSPACE", "CREATE", "o") == b"OK"
    cluster.run(2000)
    assert call(cluster, "COMITY.RANGE", "a", "z") == [None, [b"p:1"]]


@pytest.mark.slow
def test_split_points_give_shards_equal_key_counts(cluster: Cluster) -> None:
    assert "too many" in str(call(cluster, *CREATE, "SHARDS", 2))
    assert call(cluster, *CREATE) == b"OK"
    expected = keys(*range(0, 40, 2))
    for count in (4, 3, 1, 2):
        assert call(cluster, "KEYSPACE", "ALTER", "o", "SHARDS", count) == b"OK"
        cluster.run(300)
        shards = json.loads(call(cluster, "KEYSPACE", "INFO", "o"))["shards"]
        assert len(shards) == count
        assert all(20 // count <= shard["keys"] <= 20 // count + 1 for shard in shards)
        for node in cluster.hosts:
            assert list_range(cluster, node) == list_range(cluster, node, "LIMIT", 3) == expected
            assert (
                list_range(cluster, node, "REV")
                == list_range(cluster, node, "REV", "LIMIT", 4)
                == expected[::-1]
            )
        assert call(cluster, "COMITY.RANGE", "o:11", "o:31", "LIMIT", 1) == [b"o:12\0", [b"o:12"]]
        assert call(cluster, "COMITY.RANGE", "o:11", "o:31", "REV", "LIMIT", 1) == [b"o:30", [b"o:30"]]
        assert call(cluster, "COMITY.RANGE", "o:11", "o:14") == [None, [b"o:12"]]
        assert call(cluster, "COMITY.RANGE", "o:31", "o:11") == [None, []]
        assert "syntax" in str(call(cluster, "COMITY.RANGE", "o:", "o;", "LIMITED"))
    assert call(cluster, "KEYSPACE", "ALTER", "o", "REPLICATION", "chain") == b"OK"
    assert len(json.loads(call(cluster, "KEYSPACE", "INFO", "o"))["shards"]) == 2
    assert list_range(cluster, 2, "LIMIT", 3) == expected


@pytest.mark.slow
def test_range_scans_are_complete_during_splits_and_merges(cluster: Cluster) -> None:
    assert call(cluster, *CREATE) == b"OK"
    mover, expected = cluster.connect(2), keys(*range(0, 40, 2))
    for count in (3, 2):
        cluster.send(2, mover, ("KEYSPACE", "ALTER", "o", "SHARDS", count))
        reply = b""
        for number in range(1000):
            key = keys(1 + 2 * (number % 20))[0]
            assert call(cluster, "SET", key, "x") == b"OK"
            assert list_range(cluster, 3, "LIMIT", 8) == sorted([*expected, key])
            assert call(cluster, "DEL", key, node=3) == 1
            assert list_range(cluster, 1, "REV") == expected[::-1]
            cluster.run(3)
            reply = reply or cluster.received(2, mover)
            if reply and number > 100:
                break
        assert reply == OK
