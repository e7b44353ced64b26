"""Client-side caching: a tracking client gets an invalidation for every changed key, or for all keys."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

OK = b"+OK\r\n"


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return settled_cluster(Cluster(3))


@pytest.fixture(autouse=True)
def _empty(cluster: Cluster) -> None:
    assert cluster.call(1, ("FLUSHALL",)) == OK


def invalidation(*keys: str) -> bytes:
    names = b"_\r\n" if not keys else encode(keys)
    return b">2\r\n$10\r\ninvalidate\r\n" + names


def tracking(cluster: Cluster, node: int, *options: str) -> int:
    client = cluster.connect(node)
    cluster.send(node, client, ("HELLO", 3), ("CLIENT", "TRACKING", "ON", *options))
    assert cluster.received(node, client).endswith(OK)
    return client


def exchange(cluster: Cluster, node: int, client: int, *commands: tuple[str | int, ...]) -> bytes:
    cluster.send(node, client, *commands)
    cluster.run(20)
    return cluster.received(node, client)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize(
    "change",
    [
        ("SET", "k", "2"),
        ("DEL", "k"),
        ("EXPIRE", "k", 100),
        ("EVAL", "return redis.call('APPEND', 'k', 'x')", 0),
        ("FCALL", "append", 1, "k"),
    ],
)
def test_tracked_key_is_invalidated_once_by_a_write_on_any_node(
    cluster: Cluster, node: int, change: tuple[str | int, ...]
) -> None:
    body = "function(KEYS) return redis.call('APPEND', KEYS[1], 'x') end"
    code = f"#!lua name=l\nserver.register_function('append', {body})"
    cluster.call(1, ("FUNCTION", "LOAD", "REPLACE", code))
    cluster.call(1, ("MSET", "k", 1, "other", 1))
    client = tracking(cluster, node)
    assert exchange(cluster, node, client, ("GET", "k")) == b"$1\r\n1\r\n"
    cluster.call(3 - node % 2, ("SET", "other", 2))
    cluster.call(3 - node % 2, change)
    cluster.call(3 - node % 2, ("SET", "k", 3))
    cluster.run(20)
    assert cluster.received(node, client) == invalidation("k")


def test_key_read_and_written_in_one_entry_is_invalidated_after_the_reply(cluster: Cluster) -> None:
    client, other = tracking(cluster, 1), cluster.connect(1)
    host = cluster.hosts[1]
    host.client_input.on_data(client, encode(("INCR", "n")) + encode(("GET", "k")) + encode(("INCR", "n")))
    host.client_input.on_data(other, encode(("SET", "k", "new")))
    cluster.turn(1)
    cluster.run(50)
    replies = cluster.received(1, client)
    assert replies.index(b":2\r\n") < replies.index(invalidation("k")), "the client would cache the old value"


def test_reads_in_transactions_and_scripts_are_tracked(cluster: Cluster) -> None:
    client = tracking(cluster, 2)
    exchange(
        cluster, 2, client, ("MULTI",), ("GET", "a"), ("EXEC",), ("EVAL", "return redis.call('GET', 'b')", 0)
    )
    cluster.call(1, ("MSET", "a", 1, "b", 1))
    cluster.run(20)
    assert cluster.received(2, client) == invalidation("a") + invalidation("b")


def test_partitioned_node_invalidates_all_keys(cluster: Cluster) -> None:
    client = tracking(cluster, 3)
    exchange(cluster, 3, client, ("GET", "k"))
    for other in (1, 2):
        cluster.cut |= {(other, 3), (3, other)}
    cluster.run(3000)
    assert invalidation() in cluster.received(3, client), "a partitioned node cannot track changes"
    cluster.cut.clear()
    cluster.run(3000)


def test_bcast_invalidates_matching_prefixes_without_a_read(cluster: Cluster) -> None:
    client = tracking(cluster, 1, "BCAST", "PREFIX", "a", "PREFIX", "b")
    cluster.call(2, ("MSET", "a1", 1, "a2", 1, "b1", 1, "c1", 1))
    cluster.run(20)
    assert cluster.received(1, client) == invalidation("a1", "a2") + invalidation("b1")


def test_noloop_skips_own_writes_and_keeps_tracking_the_key(cluster: Cluster) -> None:
    client = tracking(cluster, 1, "NOLOOP")
    assert exchange(cluster, 1, client, ("GET", "k"), ("SET", "k", 1)) == b"_\r\n+OK\r\n"
    cluster.call(2, ("SET", "k", 2))
    cluster.run(20)
    assert cluster.received(1, client) == invalidation("k"), "the client may cache its own write"


def test_noloop_does_not_hide_another_clients_write_after_an_own_no_op(cluster: Cluster) -> None:
    client = tracking(cluster, 1, "NOLOOP")
    exchange(cluster, 1, client, ("GET", "k"), ("DEL", "missing"))  # The DEL changes nothing.
    cluster.call(1, ("SET", "k", 2))
    cluster.run(20)
    assert cluster.received(1, client) == invalidation("k")


LONG = "x" * (512 << 10)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("options", "commands", "kept"),
    [
        ((), [("SET", "a", LONG), ("GET", "k"), ("SET", "b", LONG), ("SET", "c", LONG)], "k"),
        ((), [("MULTI",), ("GET", "k"), ("EVAL", "return 1", 0), ("EXEC",)], "k"),
        ((), [("CLIENT", "ONCE", "me", 1, "GET", "k")], "k"),
        (("OPTIN",), [("CLIENT", "CACHING", "YES"), ("GET", "k"), ("GET", "j")], "k"),
        (("OPTIN",), [("CLIENT", "CACHING", "YES"), ("MULTI",), ("GET", "k"), ("GET", "j"), ("EXEC",)], "kj"),
        (("OPTOUT",), [("CLIENT", "CACHING", "NO"), ("GET", "k"), ("GET", "j")], "j"),
        (("OPTOUT",), [("CLIENT", "CACHING", "NO"), ("PING",), ("GET", "k")], "k"),
        (("OPTOUT",), [("CLIENT", "CACHING", "NO"), ("SET", "z", 1), ("GET", "k")], "k"),
    ],
)
def test_tracking_covers_pipelines_transactions_optin_and_optout(
    cluster: Cluster, options: tuple[str, ...], commands: list[tuple[str | int, ...]], kept: str
) -> None:
    client = tracking(cluster, 2, *options)
    exchange(cluster, 2, client, *commands)
    cluster.run(200)
    cluster.received(2, client)
    cluster.call(1, ("SET", "k", 2), ("SET", "j", 2))
    cluster.run(20)
    assert cluster.received(2, client) == b"".join(map(invalidation, kept))


def test_read_in_a_leaderless_keyspace_is_invalidated_immediately(cluster: Cluster) -> None:
    cluster.call(1, ("KEYSPACE", "CREATE", "r", "REPLICATION", "quorum"), within_ms=3000)
    client = tracking(cluster, 1)
    assert exchange(cluster, 1, client, ("GET", "r:1")) == b"_\r\n" + invalidation("r:1")


def test_full_tracking_table_invalidates_the_oldest_key(cluster: Cluster) -> None:
    assert cluster.call(1, ("CONFIG", "SET", "tracking-table-max-keys", 2)) == OK
    client = tracking(cluster, 1)
    reply = exchange(cluster, 1, client, *(("GET", key) for key in "abc"))
    assert reply == b"_\r\n" * 3 + invalidation("a") or invalidation("a") in reply
    assert cluster.call(1, ("CONFIG", "SET", "tracking-table-max-keys", 1000000)) == OK


def test_consistency_change_invalidates_all_keys() -> None:
    cluster = settled_cluster(Cluster(3))
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "CONSISTENCY", "session"), within_ms=3000) == OK
    cluster.run(500)
    client = tracking(cluster, 2)
    assert cluster.call(1, ("KEYSPACE", "ALTER", "k", "CONSISTENCY", "linearizable"), within_ms=3000) == OK
    cluster.run(500)
    assert invalidation() in cluster.received(2, client)


def test_transaction_keys_are_invalidated_before_the_next_reply(cluster: Cluster) -> None:
    leader = next(node for node, host in cluster.hosts.items() if host.default.is_leader)
    client = tracking(cluster, leader)
    exchange(cluster, leader, client, ("GET", "k"))
    replies = exchange(
        cluster, leader, client, ("MULTI",), ("INCR", "k"), ("CLIENT", "ONCE", "me", 1, "EXEC"), ("PING",)
    )
    assert replies.index(invalidation("k")) < replies.index(b"PONG")
