"""A session that has used several connections can continue at any node."""

import base64

import msgspec
import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.runtime.errors import PARK_TIMEOUT


@pytest.mark.slow_after_first
@pytest.mark.parametrize("protocol", ["gossip", "quorum", "paxos"])
def test_node_without_a_replica_merges_session_tokens(protocol: str) -> None:
    cluster = settled_cluster(Cluster(3))
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", protocol, "REPLICAS", 2, "NODES", "1,2")
    assert cluster.call(1, args, within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    reader = cluster.connect(3)
    for node in (1, 2):
        writer = cluster.connect(node)
        cluster.send(node, writer, ("SET", f"k:{node}", node), ("COMITY.SESSION",))
        cluster.run(100)
        token = cluster.received(node, writer).split()[-1].decode()
        cluster.send(3, reader, ("COMITY.SESSION", token))
    cluster.send(3, reader, ("GET", "k:1"), ("GET", "k:2"))
    cluster.run(500)
    assert cluster.received(3, reader) == b"+OK\r\n+OK\r\n$1\r\n1\r\n$1\r\n2\r\n"


OK, OLD, NEW = b"+OK\r\n", b"$3\r\nold\r\n", b"$3\r\nnew\r\n"
GET = ("GET", "k:a")
RAFT = "KEYSPACE CREATE k REPLICATION raft CONSISTENCY session"
RESHARD = "KEYSPACE ALTER k SHARDS 2"


def after_missed_change(create: str, change: str) -> Cluster:
    """Return a cluster in which `k:a` is "old", and node 3 was cut off before the command `change`."""
    cluster = settled_cluster(Cluster(3))
    assert cluster.call(1, tuple(create.split()), within_ms=3000) == OK
    assert cluster.call(1, ("SET", "k:a", "old"), within_ms=3000) == OK
    cluster.run(1000)
    cluster.cut = {(1, 3), (2, 3), (3, 1), (3, 2)}
    cluster.run(3000)
    finish_change(cluster, change)
    return cluster


def finish_change(cluster: Cluster, change: str) -> None:
    assert cluster.call(1, tuple(change.split()), within_ms=20_000) == OK
    for _ in range(100):
        cluster.run(500)
        if not cluster.hosts[1].metadata_group.catalogue.desired:
            return
    raise AssertionError("the change did not finish")


def token_after(cluster: Cluster, node: int, *commands: tuple[bytes | str, ...]) -> bytes:
    connection = cluster.connect(node)
    cluster.send(node, connection, *commands, ("COMITY.SESSION",))
    cluster.run(1000)
    replies = cluster.received(node, connection)
    assert replies.startswith(OK * len(commands))
    return replies.split()[-1]


def resume(cluster: Cluster, token: bytes) -> int:
    connection = cluster.connect(3)
    cluster.send(3, connection, ("COMITY.CONSISTENCY", "session"), ("COMITY.SESSION", token))
    assert cluster.received(3, connection) == OK * 2
    return connection


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "change"),
    [
        (RAFT, RESHARD),
        (RAFT, "KEYSPACE ALTER k REPLICATION gossip"),
        (RAFT, "KEYSPACE DROP k DELETE"),
        ("KEYSPACE CREATE k REPLICATION paxos", RESHARD),
        ("KEYSPACE CREATE k REPLICATION gossip", f"{RESHARD} FORCE"),
        ("SET other 1", RAFT),
        ("SET other 1", "SWAPDB 0 1"),
    ],
)
def test_session_waits_at_a_node_that_missed_a_change_of_owner(create: str, change: str) -> None:
    cluster = after_missed_change(create, change)
    connection = resume(cluster, token_after(cluster, 1, ("SET", "k:a", "new")))
    cluster.send(3, connection, ("COMITY.AT", "eventual", *GET))
    cluster.run(10)
    assert cluster.received(3, connection) == OLD
    cluster.send(3, connection, GET)
    cluster.run(6000)
    assert cluster.received(3, connection) == PARK_TIMEOUT
    cluster.send(3, connection, GET)
    cluster.cut.clear()
    cluster.run(4000)
    assert cluster.received(3, connection) == NEW


@pytest.mark.slow
def test_no_form_of_read_or_of_token_escapes_a_missed_reshard() -> None:
    cluster = after_missed_change(RAFT, RESHARD)
    earlier = token_after(cluster, 1)
    token = token_after(cluster, 1, ("SET", "k:a", "new"))
    positions = msgspec.msgpack.decode(base64.urlsafe_b64decode(token))
    released = {number: each for number, each in positions.items() if number < 0xFFFF_FFFF}
    script = ("EVAL_RO", "return redis.call('GET', KEYS[1])", 1, "k:a")
    readers = []
    for given, commands in [
        (base64.urlsafe_b64encode(msgspec.msgpack.encode(released)), [GET]),
        (token_after(cluster, 3, ("COMITY.SESSION", token)), [GET]),
        (token, [("COMITY.SESSION", earlier), GET]),
        (token, [("MGET", "k:a", "k:b")]),
        (token, [("COMITY.AT", "causal", *GET)]),
        (token, [("COMITY.CONSISTENCY", "default"), ("MULTI",), GET, ("EXEC",)]),
        (token, [script] * 3),
    ]:
        readers.append(resume(cluster, given))
        cluster.send(3, readers[-1], *commands)
    cluster.run(100)
    cluster.cut.clear()
    cluster.run(4000)
    for reader in readers:
        replies = cluster.received(3, reader)
        assert NEW in replies
        assert OLD not in replies


@pytest.mark.slow
def test_session_continues_at_a_node_that_missed_only_a_setting() -> None:
    cluster = after_missed_change("KEYSPACE CREATE k REPLICATION gossip", "CONFIG SET slowlog-max-len 7")
    connection = resume(cluster, token_after(cluster, 1, ("SET", "other", "1")))
    cluster.send(3, connection, GET)
    cluster.run(10)
    assert cluster.received(3, connection) == OLD


@pytest.mark.slow
def test_session_waits_at_a_gateway_that_missed_a_reshard_with_its_replica() -> None:
    cluster = settled_cluster(Cluster(5))
    assert cluster.call(1, (*RAFT.split(), "REPLICAS", 3, "NODES", "1,2,4"), within_ms=3000) == OK
    assert cluster.call(1, ("SET", "k:a", "old"), within_ms=3000) == OK
    cluster.cut = {link for far in (3, 4) for near in (1, 2, 5) for link in ((far, near), (near, far))}
    cluster.run(3000)
    finish_change(cluster, RESHARD)
    connection = resume(cluster, token_after(cluster, 1, ("SET", "k:a", "new")))
    cluster.send(3, connection, ("COMITY.AT", "eventual", *GET), GET)
    cluster.run(500)
    assert cluster.received(3, connection) == OLD
    cluster.cut.clear()
    cluster.run(4000)
    assert cluster.received(3, connection) == NEW
