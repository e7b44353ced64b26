"""Commands that the node handles itself reply as Redis 7.0.15 does."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.runtime.config import NodeLimits

BAD_EXEC = b"-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command\r\n"
NOT_AN_INTEGER = b"-ERR value is not an integer or out of range\r\n"
COMMAND = bytes | str | int


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    cluster = Cluster(1)
    cluster.elect()
    return cluster


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        ([("SELECT", " 0")], [NOT_AN_INTEGER]),
        ([("SELECT", "+0")], [NOT_AN_INTEGER]),
        ([("SELECT", "00")], [NOT_AN_INTEGER]),
        ([("SELECT", 1 << 40)], [NOT_AN_INTEGER]),
        ([("SELECT", 16)], [b"-ERR DB index is out of range\r\n"]),
        ([("EXEC", "x")], [BAD_EXEC]),
        ([("BGSAVE", "x")], [b"-ERR syntax error\r\n"]),
        ([("BGSAVE", "SCHEDULE", "x")], [b"-ERR syntax error\r\n"]),
        ([("SCAN", -1)], [b"*2\r\n$1\r\n0\r\n*0\r\n"]),
        ([("CLIENT", "ID", "x")], [b"-ERR wrong number of arguments for 'client|id' command\r\n"]),
        ([("CONFIG", "GET")], [b"-ERR wrong number of arguments for 'config|get' command\r\n"]),
        (
            [(b"f\xc3\xa4\xff", b"\xe4")],
            [b"-ERR unknown command 'f\xc3\xa4\xff', with args beginning with: \r\n"],
        ),
        ([("CLIENT", b"\xe4\xff")], [b"-ERR unknown subcommand '\xe4\xff'. Try CLIENT HELP.\r\n"]),
        ([("HELLO", 2, b"\xe4\xff")], [b"-ERR Syntax error in HELLO option '(redacted)'\r\n"]),
        (
            [("MULTI",), ("COMMAND", "GETKEYS", "GET", "a"), ("CLIENT", "GETNAME"), ("EXEC",)],
            [b"+OK\r\n", b"+QUEUED\r\n", b"+QUEUED\r\n", b"*2\r\n*1\r\n$1\r\na\r\n$-1\r\n"],
        ),
        (
            [("MULTI",), ("SET", "a", 1), ("EXEC", "x"), ("EXEC",), ("PING",)],
            [
                b"+OK\r\n",
                b"+QUEUED\r\n",
                BAD_EXEC,
                b"-ERR EXEC without MULTI\r\n",
                b"+PONG\r\n",
            ],
        ),
    ],
)
def test_replies_match_redis_byte_for_byte(
    cluster: Cluster, commands: list[tuple[COMMAND, ...]], replies: list[bytes]
) -> None:
    assert cluster.call(1, *commands) == b"".join(replies)


def test_queued_bytes_of_all_open_transactions_are_bounded() -> None:
    cluster = Cluster(1, bounds=NodeLimits(waiting_bytes=8 << 20))
    cluster.elect()
    connections = [cluster.connect(1) for _ in range(6)]
    for connection in connections:
        cluster.send(1, connection, ("MULTI",), *(("SET", "k", b"x" * (600 << 10)) for _ in range(4)))
    held = sum(connection.buffered_bytes for connection in cluster.hosts[1].clients.connections.values())
    assert held < 9 << 20
    rejected = [b"-TRYAGAIN" in cluster.received(1, connection) for connection in connections]
    assert rejected == [False] * 3 + [True] * 3
    cluster.send(1, connections[-1], ("EXEC",))
    cluster.run(10)
    assert cluster.received(1, connections[-1]).startswith(b"-EXECABORT")
    cluster.send(1, connections[0], ("EXEC",))
    cluster.run(100)
    assert cluster.received(1, connections[0]) == b"*4\r\n" + b"+OK\r\n" * 4


@pytest.mark.slow
def test_replies_to_local_commands_count_toward_the_transaction_limit() -> None:
    cluster = Cluster(1, bounds=NodeLimits(transaction_commands=10_000, transaction_bytes=16 << 20))
    cluster.elect()
    connection = cluster.connect(1)
    cluster.send(1, connection, ("MULTI",), *[("COMMAND",)] * 2000, ("EXEC",))
    cluster.run(10)
    got = cluster.received(1, connection)
    limit = cluster.bounds.transaction_bytes
    assert got.endswith(b"not executed, because the transaction's replies exceed %d bytes\r\n" % limit)
    assert len(got) < limit + (1 << 20)


def test_wait_role_and_module_list_reply_like_a_redis_master() -> None:
    cluster = settled_cluster(Cluster(3))
    assert cluster.call(2, ("WAIT", 1, 100)) == b":1\r\n"
    assert cluster.call(2, ("WAIT", 1, -1)) == b"-ERR timeout is negative\r\n"
    assert cluster.call(2, ("WAITAOF", 1, 1, 100)) == b"*2\r\n:1\r\n:1\r\n"
    assert cluster.call(2, ("ROLE",)).startswith(b"*3\r\n$6\r\nmaster\r\n:")
    assert cluster.call(2, ("MODULE", "LIST")).startswith(b"*3\r\n*8\r\n$4\r\nname\r\n$2\r\nbf\r\n")


def test_client_kill_closes_a_blocked_client() -> None:
    cluster = settled_cluster(Cluster(1))
    waits = cluster.connect(1)
    cluster.send(1, waits, ("BLPOP", "l", 0))
    assert b"blocked_clients:1\r\n" in cluster.call(1, ("INFO", "clients"))
    assert cluster.call(1, ("CLIENT", "KILL", "ID", waits)) == b":1\r\n"
    assert cluster.received(1, waits) == b"*-1\r\n"
    assert cluster.hosts[1].clients.connections[waits].closing
    assert cluster.call(1, ("CLIENT", "KILL", "nobody:1")) == b"-ERR No such client\r\n"
    assert cluster.call(1, ("CLIENT", "KILL", "TYPE", "normal", "x")) == b"-ERR syntax error\r\n"
