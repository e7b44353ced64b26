"""COMITY.RANGE lists the keys of a range-partitioned keyspace in order, on any node."""

from __future__ import annotations

import json
from typing import Any

import hiredis
import pytest
from tests.support.memory_cluster import Cluster

OK = b"+OK\r\n"
CREATE = ("KEYSPACE", "CREATE", "o", "PARTITION", "range")


def ask(cluster: Cluster, *words: str | bytes | int, node: int = 1) -> Any:
    reader = hiredis.Reader()
    reader.feed(cluster.call(node, words, within_ms=4000))
    return reader.gets()


def listed(cluster: Cluster, node: int, *options: str | int) -> list[bytes]:
    """Return all keys of the keyspace, following the pagination of COMITY.RANGE."""
    start: str | bytes = "o:"
    end: str | bytes = "o;"
    found: list[bytes] = []
    for _ in range(100):
        answer = ask(cluster, "COMITY.RANGE", start, end, *options, node=node)
        assert isinstance(answer, list), answer
        following, some = answer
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
        assert ask(cluster, "SET", f"o:{number:02}", number) == b"OK"
    assert ask(cluster, "SET", "p:1", 1) == b"OK"
    return cluster


@pytest.mark.parametrize("words", [("REPLICATION", "raft"), ("REPLICATION", "chain", "REPLICAS", 1)])
def test_every_node_lists_existing_and_new_keys_in_order(
    cluster: Cluster, words: tuple[str | int, ...]
) -> None:
    assert ask(cluster, *CREATE, *words) == b"OK"
    for node in cluster.hosts:
        assert ask(cluster, "SET", f"o:{2 * node + 1:02}", "x", node=node) == b"OK"
        assert ask(cluster, "DEL", f"o:{2 * node:02}", node=node) == 1
        now = keys(*(number for number in range(40) if number % 2 == 0 or 3 <= number <= 2 * node + 1))
        now = [key for key in now if key not in keys(*range(2, 2 * node + 1, 2))]
        assert listed(cluster, node) == listed(cluster, node, "LIMIT", 7) == now
        assert listed(cluster, node, "REV", "LIMIT", 7) == now[::-1]


def test_key_order_survives_restarts_and_migrations(cluster: Cluster) -> None:
    assert ask(cluster, *CREATE) == b"OK"
    expected = keys(*range(0, 40, 2))
    for node in (1, 2, 3):
        cluster.run(300)
        cluster.kill(node)
        cluster.start(node)
        cluster.elect()
        cluster.run(1000)
        assert listed(cluster, node, "LIMIT", 9) == expected
    mover = cluster.connect(2)
    cluster.send(2, mover, ("KEYSPACE", "ALTER", "o", "REPLICATION", "chain"))
    for number in range(1, 400):
        if number < 40 and number % 2:
            assert ask(cluster, "SET", f"o:{number:02}", "x") == b"OK"
            expected = sorted([*expected, *keys(number)])
        assert listed(cluster, 3) == expected
        cluster.run(5)
    assert cluster.received(2, mover) == OK
    assert listed(cluster, 1) == expected


def test_expired_keys_are_not_listed(cluster: Cluster) -> None:
    assert ask(cluster, *CREATE) == b"OK"
    assert ask(cluster, "PEXPIRE", "o:00", 100) == 1
    cluster.run(200)
    assert ask(cluster, "SET", "o:50", 1) == b"OK"
    assert listed(cluster, 2) == keys(*range(2, 40, 2), 50)


def test_range_is_allowed_in_transactions_but_not_in_scripts(cluster: Cluster) -> None:
    assert ask(cluster, *CREATE) == b"OK"
    connection = cluster.connect(1)
    cluster.send(
        1, connection, ("MULTI",), ("SET", "o:01", 1), ("COMITY.RANGE", "o:", "o:02", "LIMIT", 2), ("EXEC",)
    )
    cluster.run(100)
    assert cluster.received(1, connection).endswith(
        b"*2\r\n+OK\r\n*2\r\n$-1\r\n*2\r\n$4\r\no:00\r\n$4\r\no:01\r\n"
    )
    said = ask(cluster, "EVAL", "return redis.call('COMITY.RANGE', KEYS[1], 'o;')", 1, "o:")
    assert "not allowed from script" in str(said)


def test_range_fails_until_the_keyspace_is_altered_to_range_partitioning(cluster: Cluster) -> None:
    assert "KEYSPACE ALTER o PARTITION range" in str(ask(cluster, "COMITY.RANGE", "o:", "o;"))
    assert ask(cluster, "KEYSPACE", "CREATE", "o", "SHARDS", 2) == b"OK"
    assert "KEYSPACE ALTER o PARTITION range" in str(ask(cluster, "COMITY.RANGE", "o:", "o;"))
    assert "too many" in str(ask(cluster, "KEYSPACE", "ALTER", "o", "PARTITION", "range"))
    assert ask(cluster, "KEYSPACE", "ALTER", "o", "PARTITION", "range", "SHARDS", 1) == b"OK"
    assert listed(cluster, 3) == keys(*range(0, 40, 2))
    assert b'"partition": "range"' in ask(cluster, "KEYSPACE", "INFO", "o")
    assert "too few keys" in str(ask(cluster, "KEYSPACE", "ALTER", "o", "SHARDS", 21))


@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_leaderless_keyspaces_do_not_support_ranges(cluster: Cluster, kind: str) -> None:
    assert "does not support range partitioning" in str(ask(cluster, *CREATE, "REPLICATION", kind))
    assert ask(cluster, "KEYSPACE", "CREATE", "o", "REPLICATION", kind) == b"OK"
    assert "order" in str(ask(cluster, "COMITY.RANGE", "o:", "o;"))
    assert ask(cluster, "KEYSPACE", "ALTER", "o", "SHARDS", 2) == b"OK"
    assert "order" in str(ask(cluster, "COMITY.RANGE", "o:", "o;"))
    assert "does not support range partitioning" in str(
        ask(cluster, "KEYSPACE", "ALTER", "o", "PARTITION", "range")
    )


def test_default_keyspace_can_be_range_partitioned(cluster: Cluster) -> None:
    assert ask(cluster, "KEYSPACE", "ALTER", "default", "PARTITION", "range") == b"OK"
    assert ask(cluster, "COMITY.RANGE", "o:3", "z", "LIMIT", 3) == [b"o:34\0", keys(30, 32, 34)]
    assert ask(cluster, "KEYSPACE", "CREATE", "o") == b"OK"
    cluster.run(2000)
    assert ask(cluster, "COMITY.RANGE", "a", "z") == [None, [b"p:1"]]


def test_split_points_give_shards_equal_key_counts(cluster: Cluster) -> None:
    assert "too many" in str(ask(cluster, *CREATE, "SHARDS", 2))
    assert ask(cluster, *CREATE) == b"OK"
    expected = keys(*range(0, 40, 2))
    for count in (4, 3, 1, 2):
        assert ask(cluster, "KEYSPACE", "ALTER", "o", "SHARDS", count) == b"OK"
        cluster.run(300)
        shards = json.loads(ask(cluster, "KEYSPACE", "INFO", "o"))["shards"]
        assert len(shards) == count
        assert all(20 // count <= shard["keys"] <= 20 // count + 1 for shard in shards)
        for node in cluster.hosts:
            assert listed(cluster, node) == listed(cluster, node, "LIMIT", 3) == expected
            assert listed(cluster, node, "REV") == listed(cluster, node, "REV", "LIMIT", 4) == expected[::-1]
        assert ask(cluster, "COMITY.RANGE", "o:11", "o:31", "LIMIT", 1) == [b"o:12\0", [b"o:12"]]
        assert ask(cluster, "COMITY.RANGE", "o:11", "o:31", "REV", "LIMIT", 1) == [b"o:30", [b"o:30"]]
        assert ask(cluster, "COMITY.RANGE", "o:11", "o:14") == [None, [b"o:12"]]
        assert ask(cluster, "COMITY.RANGE", "o:31", "o:11") == [None, []]
        assert "syntax" in str(ask(cluster, "COMITY.RANGE", "o:", "o;", "LIMITED"))
    assert ask(cluster, "KEYSPACE", "ALTER", "o", "REPLICATION", "chain") == b"OK"
    assert len(json.loads(ask(cluster, "KEYSPACE", "INFO", "o"))["shards"]) == 2
    assert listed(cluster, 2, "LIMIT", 3) == expected


def test_range_scans_are_complete_during_splits_and_merges(cluster: Cluster) -> None:
    assert ask(cluster, *CREATE) == b"OK"
    mover, expected = cluster.connect(2), keys(*range(0, 40, 2))
    for count in (3, 2):
        cluster.send(2, mover, ("KEYSPACE", "ALTER", "o", "SHARDS", count))
        said = b""
        for number in range(1000):
            key = keys(1 + 2 * (number % 20))[0]
            assert ask(cluster, "SET", key, "x") == b"OK"
            assert listed(cluster, 3, "LIMIT", 8) == sorted([*expected, key])
            assert ask(cluster, "DEL", key, node=3) == 1
            assert listed(cluster, 1, "REV") == expected[::-1]
            cluster.run(3)
            said = said or cluster.received(2, mover)
            if said and number > 100:
                break
        assert said == OK
