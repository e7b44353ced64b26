"""Blocking commands: clients are woken in order by writes on any node, and never after they disconnect."""

import gc

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.node.dispatch.blocking.waiters import Waiter


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return settled_cluster(Cluster(3))


@pytest.fixture(autouse=True)
def _empty(cluster: Cluster) -> None:
    assert cluster.call(1, ("FLUSHALL",)) == b"+OK\r\n"


def blocked_client(cluster: Cluster, node: int, *command: str | int) -> int:
    """Send a command on a new connection, assert that it blocks, and return the connection."""
    connection = cluster.connect(node)
    cluster.send(node, connection, command)
    cluster.run(20)
    assert cluster.received(node, connection) == b""
    return connection


def reply(*args: str) -> bytes:
    return encode(args)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize(
    ("command", "write", "expected", "read_back"),
    [
        ("BLPOP l other 0", "RPUSH l a b", reply("l", "a"), "LRANGE l 0 -1"),
        ("BRPOP l 0", "LPUSH l b a", reply("l", "b"), "LRANGE l 0 -1"),
        ("BLMOVE l l2 LEFT RIGHT 0", "RPUSH l a", b"$1\r\na\r\n", "LRANGE l2 0 -1"),
        ("BRPOPLPUSH l l2 0", "RPUSH l a", b"$1\r\na\r\n", "LRANGE l2 0 -1"),
        (
            "BLMPOP 0 2 k l LEFT COUNT 2",
            "RPUSH l a b c",
            b"*2\r\n$1\r\nl\r\n" + reply("a", "b"),
            "LRANGE l 0 -1",
        ),
        ("BZPOPMIN z 0", "ZADD z 1 a 2 b", reply("z", "a", "1"), "ZRANGE z 0 -1"),
        ("BZPOPMAX z 0", "ZADD z 1 a 2 b", reply("z", "b", "2"), "ZRANGE z 0 -1"),
        ("BZMPOP 0 1 z MIN", "ZADD z 1 a", b"*2\r\n$1\r\nz\r\n*1\r\n" + reply("a", "1"), "ZRANGE z 0 -1"),
        ("BLPOP l 0", "LMOVE filled l LEFT LEFT", reply("l", "x"), "LRANGE l 0 -1"),
        ("BLPOP l 0", "RENAME filled l", reply("l", "x"), "LRANGE l 0 -1"),
        ("BLPOP l 0", "COPY filled l", reply("l", "x"), "LRANGE l 0 -1"),
        ("BLPOP l 0", "SORT filled ALPHA STORE l", reply("l", "x"), "LRANGE l 0 -1"),
    ],
)
def test_blocked_client_is_woken_by_a_write_on_any_node(
    cluster: Cluster, node: int, command: str, write: str, expected: bytes, read_back: str
) -> None:
    cluster.call(2, ("RPUSH", "filled", "x", "y"))
    client = blocked_client(cluster, node, *command.split())
    cluster.call(2, tuple(write.split()))
    cluster.run(20)
    assert cluster.received(node, client) == expected
    contents = {digest(cluster, node, read_back) for node in (1, 2, 3)}
    assert len(contents) == 1


def digest(cluster: Cluster, node: int, command: str) -> bytes:
    return cluster.call(node, tuple(command.split()))


def test_blocked_clients_are_served_in_fifo_order(cluster: Cluster) -> None:
    clients = [blocked_client(cluster, 1, "BLPOP", "l", 0) for _ in range(5)]
    cluster.call(3, ("RPUSH", "l", *range(4)))
    cluster.run(50)
    assert [cluster.received(1, client) for client in clients] == [
        *(reply("l", str(number)) for number in range(4)),
        b"",
    ]
    cluster.call(3, ("RPUSH", "l", "last"))
    cluster.run(20)
    assert cluster.received(1, clients[-1]) == reply("l", "last")


def test_each_element_wakes_exactly_one_client_in_the_cluster(cluster: Cluster) -> None:
    clients = [(node, blocked_client(cluster, node, "BLPOP", "l", 0)) for node in (1, 2, 3) for _ in range(3)]
    for count in range(1, 10):
        cluster.call(1, ("RPUSH", "l", count))
        cluster.run(20)
        woken = [client for client in clients if client in cluster.replies]
        assert len(woken) == count
    assert sorted(cluster.received(*client) for client in clients) == [
        reply("l", str(n)) for n in range(1, 10)
    ]


def test_nothing_is_popped_for_a_disconnected_client(cluster: Cluster) -> None:
    client = blocked_client(cluster, 1, "BLPOP", "l", 0)
    cluster.hosts[1].client_input.on_disconnect(client)
    cluster.call(2, ("RPUSH", "l", "a"))
    cluster.run(20)
    assert cluster.call(2, ("LLEN", "l")) == b":1\r\n"
    assert not cluster.hosts[1].blocked_clients.waiters


def test_blocking_times_out_and_the_pipeline_continues(cluster: Cluster) -> None:
    client = cluster.connect(1)
    cluster.send(1, client, ("BLPOP", "l", "0.1"), ("SET", "k", "v"), ("GET", "k"))
    cluster.run(90)
    assert cluster.received(1, client) == b""
    cluster.run(40)
    assert cluster.received(1, client) == b"*-1\r\n+OK\r\n$1\r\nv\r\n"


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("BLPOP l x", b"-ERR timeout is not a float or out of range\r\n"),
        ("BLPOP l -1", b"-ERR timeout is negative\r\n"),
        ("BZPOPMIN s 0", b"-WRONGTYPE"),
        ("BLMPOP 0 0 l LEFT", b"-ERR numkeys should be greater than 0\r\n"),
        ("XREAD BLOCK x STREAMS s 0", b"-ERR timeout is not an integer or out of range\r\n"),
        ("XREAD BLOCK -1 STREAMS s $", b"-"),
        ("XREAD BLOCK 0 STREAMS s $ 1", b"-ERR Unbalanced"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS nothing >", b"-NOGROUP"),
        ("XREAD BLOCK", b"-ERR wrong number"),
        ("XREAD BLOCK 0 COUNT", b"-ERR syntax error\r\n"),
    ],
)
def test_invalid_blocking_command_fails_immediately(cluster: Cluster, command: str, error: bytes) -> None:
    cluster.call(1, ("SET", "s", "v"))
    assert cluster.call(1, tuple(command.split())).startswith(error)


def test_all_blocked_xread_clients_get_a_new_entry(cluster: Cluster) -> None:
    cluster.call(1, ("XADD", "s", "1-1", "old", "x"))
    clients = [
        blocked_client(cluster, 1 + number % 3, "XREAD", "BLOCK", 0, "STREAMS", "t", "s", "$", "$")
        for number in range(6)
    ]
    cluster.call(2, ("XADD", "s", "1-2", "new", "y"))
    cluster.run(20)
    news = b"*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-2\r\n" + reply("new", "y")
    assert [cluster.received(1 + number % 3, client) for number, client in enumerate(clients)] == [news] * 6


def test_blocked_group_consumers_share_entries_and_get_nogroup_after_destroy(cluster: Cluster) -> None:
    cluster.call(1, ("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM"), ("XGROUP", "CREATE", "s", "h", "$"))
    command = ("XREADGROUP", "GROUP", "g")
    clients = [blocked_client(cluster, 1, *command, name, "BLOCK", 0, "STREAMS", "s", ">") for name in "abc"]
    other = blocked_client(cluster, 1, "XREADGROUP", "GROUP", "h", "d", "BLOCK", 0, "STREAMS", "s", ">")
    cluster.call(2, ("XADD", "s", "1-1", "f", "1"))
    cluster.call(2, ("XADD", "s", "1-2", "f", "2"))
    cluster.run(20)
    first, second, third = (cluster.received(1, client) for client in clients)
    assert b"1-1" in first
    assert b"1-2" in second
    assert third == b""
    assert b"1-1" in cluster.received(1, other)
    cluster.call(2, ("XGROUP", "DESTROY", "s", "g"))
    cluster.run(20)
    assert cluster.received(1, clients[2]).startswith(b"-NOGROUP")


def test_client_stays_blocked_while_the_key_has_another_type(cluster: Cluster) -> None:
    client = blocked_client(cluster, 1, "BLPOP", "l", 0)
    cluster.call(1, ("ZADD", "l", 1, "a"))
    cluster.run(20)
    assert cluster.received(1, client) == b""
    cluster.call(1, ("DEL", "l"), ("RPUSH", "l", "b"))
    cluster.run(20)
    assert cluster.received(1, client) == reply("l", "b")


def test_commands_do_not_block_in_a_transaction(cluster: Cluster) -> None:
    client = cluster.connect(1)
    cluster.send(1, client, ("MULTI",), ("BLPOP", "l", 0), ("RPUSH", "l", "a"), ("BRPOP", "l", 0), ("EXEC",))
    cluster.run(20)
    expected = b"+OK\r\n" + b"+QUEUED\r\n" * 3 + b"*3\r\n*-1\r\n:1\r\n" + reply("l", "a")
    assert cluster.received(1, client) == expected


def test_client_unblock_wakes_a_blocked_client(cluster: Cluster) -> None:
    clients = [blocked_client(cluster, 1, "BLPOP", "l", 0) for _ in range(2)]
    assert cluster.call(1, ("CLIENT", "UNBLOCK", clients[0])) == b":1\r\n"
    assert cluster.call(1, ("CLIENT", "UNBLOCK", clients[1], "ERROR")) == b":1\r\n"
    assert cluster.call(1, ("CLIENT", "UNBLOCK", clients[1])) == b":0\r\n"
    assert cluster.received(1, clients[0]) == b"*-1\r\n"
    assert cluster.received(1, clients[1]).startswith(b"-UNBLOCKED")


def test_client_stays_blocked_across_a_leader_change() -> None:
    cluster = settled_cluster(Cluster(3))
    leader = cluster.elect()
    node = leader % 3 + 1
    client = blocked_client(cluster, node, "BLPOP", "l", 0)
    cluster.kill(leader)
    cluster.elect()
    cluster.call(node, ("RPUSH", "l", "a"), within_ms=5000)
    cluster.run(2000)
    assert cluster.received(node, client) == reply("l", "a")


def test_loading_a_snapshot_marks_blocked_keys_as_ready() -> None:
    machine = Cluster(1).hosts[1].default.machine
    machine.blocked_keys.add(b"l")
    machine._load()
    assert list(machine.drain_ready_keys()) == [b"l"]


@pytest.mark.slow
@pytest.mark.parametrize("replication", ["paxos", "chain"])
def test_blocking_works_in_paxos_and_chain_keyspaces(replication: str) -> None:
    cluster = settled_cluster(Cluster(4))
    create = ("KEYSPACE", "CREATE", "q", "REPLICATION", replication, "REPLICAS", 3)
    assert cluster.call(1, create, within_ms=5000) == b"+OK\r\n"
    clients = {node: blocked_client(cluster, node, "BLPOP", "q:l", 0) for node in (1, 2, 3, 4)}
    for count in range(1, 5):
        assert cluster.call(2, ("RPUSH", "q:l", count), within_ms=1000) == b":1\r\n"
        cluster.run(2500)
    found = sorted(cluster.received(node, client) for node, client in clients.items())
    assert found == [reply("q:l", str(number)) for number in range(1, 5)]


@pytest.mark.slow
def test_large_entries_at_the_ends_of_streams_hide_no_new_ones(cluster: Cluster) -> None:
    for key in "abc":
        cluster.call(1, ("XADD", key, "1-1", "f", "x" * 5_000_000), within_ms=500)
    command = ("XREAD", "BLOCK", 0, "STREAMS", "a", "b", "c", "$", "$", "$")
    clients = [blocked_client(cluster, 1, *command) for _ in range(12)]
    cluster.call(2, ("XADD", "b", "1-2", "f", "y" * 1_000_000), within_ms=500)
    cluster.run(100)
    assert [b"1-2" in cluster.received(1, client)[:60] for client in clients] == [True] * 12


def test_blocked_move_to_a_wrong_type_fails_and_keeps_the_element(cluster: Cluster) -> None:
    cluster.call(1, ("SET", "target", "no list"))
    client = blocked_client(cluster, 1, "BRPOPLPUSH", "l", "target", 0)
    cluster.call(1, ("RPUSH", "l", "a"))
    cluster.run(20)
    assert cluster.received(1, client).startswith(b"-WRONGTYPE")
    assert cluster.call(1, ("LRANGE", "l", 0, -1)) == reply("a")


def test_dropping_a_keyspace_with_a_blocked_client_leaves_no_waiter() -> None:
    cluster = settled_cluster(Cluster(1))
    assert cluster.call(1, ("KEYSPACE", "CREATE", "q", "REPLICATION", "raft"), within_ms=3000) == b"+OK\r\n"
    client = blocked_client(cluster, 1, "BLPOP", "q:l", 0)
    assert cluster.call(1, ("KEYSPACE", "DROP", "q", "DELETE"), within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    cluster.hosts[1].client_input.on_disconnect(client)
    assert not cluster.hosts[1].blocked_clients.waiters
    assert cluster.call(1, ("SET", "k", "v")) == b"+OK\r\n"


def test_push_in_the_same_entry_wakes_the_blocked_client(cluster: Cluster) -> None:
    host, client, other = cluster.hosts[1], cluster.connect(1), cluster.connect(1)
    host.client_input.on_data(client, encode(("BLPOP", "l", "0")))
    host.client_input.on_data(other, encode(("RPUSH", "l", "a")))  # Both commands go in the same log entry.
    cluster.turn(1)
    cluster.run(50)
    assert cluster.received(1, client) == reply("l", "a")


def test_client_that_disconnects_before_it_blocks_pops_nothing(cluster: Cluster) -> None:
    host, client = cluster.hosts[2], cluster.connect(2)
    host.client_input.on_data(client, encode(("BLPOP", "l", "0")))
    cluster.turn(2)
    host.client_input.on_disconnect(client)
    cluster.run(50)
    cluster.call(1, ("RPUSH", "l", "a"))
    cluster.run(50)
    assert cluster.call(1, ("LLEN", "l")) == b":1\r\n"


def test_push_does_not_wake_a_client_for_which_the_key_is_the_destination(cluster: Cluster) -> None:
    mover = blocked_client(cluster, 1, "BLMOVE", "a", "l", "LEFT", "RIGHT", 0)
    client = blocked_client(cluster, 1, "BLPOP", "l", 0)
    cluster.call(1, ("RPUSH", "l", "x"))
    cluster.run(20)
    assert cluster.received(1, client) == reply("l", "x")
    cluster.call(2, ("RPUSH", "a", "y"))
    cluster.run(20)
    assert cluster.received(1, mover) == b"$1\r\ny\r\n"


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("end", ["served", "timeout", "disconnect"])
@pytest.mark.parametrize(
    ("command", "write"), [("BLPOP l 0.1", "RPUSH l a"), ("XREAD BLOCK 100 STREAMS s $", "XADD s * f v")]
)
def test_ended_wait_is_freed_without_a_collection(
    cluster: Cluster, node: int, end: str, command: str, write: str
) -> None:
    """A long wait makes its objects old, and a server seldom collects those."""
    gc.collect(0)
    gc.disable()
    try:
        connection = blocked_client(cluster, node, *command.split())
        assert any(isinstance(each, Waiter) for each in gc.get_objects(0))
        if end == "served":
            cluster.call(2, tuple(write.split()))
        elif end == "disconnect":
            cluster.hosts[node].client_input.on_disconnect(connection)
        cluster.run(200)
        assert not any(isinstance(each, Waiter) for each in gc.get_objects(0))
    finally:
        gc.enable()
