"""Small requests that ask for gigabytes, sent to three real nodes with default settings.

Only the node that the client is connected to builds replies, and no faster than the client reads them.
Replaying the log at startup must not exceed the memory limit either.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.real_nodes import Nodes, RespConnection, running_cluster
from tests.support.waiting import until

from comity.store.limits import MAX_STRING_BYTES

MEBIBYTE = 1 << 20
MAX_MEMORY_MB = 700


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with running_cluster(tmp_path, 3) as nodes:
        assert nodes.leader().call("SET", "k", b"x" * MEBIBYTE) == b"OK"
        yield nodes
        sizes = [node.peak_memory_mb() for node in nodes.all]
        assert max(sizes) < MAX_MEMORY_MB, sizes


def restart_all(nodes: Nodes) -> None:
    """Check each node's peak memory, kill all nodes, and restart them from their logs."""
    for node in nodes.all:
        assert node.peak_memory_mb() < MAX_MEMORY_MB
        node.kill()
    for node in nodes.all:
        node.start()
    for node in nodes.all:
        node.ready()


def send_pipeline(connection: RespConnection, *commands: tuple[str | bytes, ...]) -> None:
    """Send the commands in a single write."""
    parts = []
    for words in commands:
        encoded = [word.encode() if isinstance(word, str) else word for word in words]
        parts.append(b"*%d\r\n" % len(encoded))
        parts += [b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded]
    connection.socket.sendall(b"".join(parts))


def test_creating_1500_mb_or_reading_1800_mb_at_once_is_rejected_whole(nodes: Nodes) -> None:
    connection = nodes.follower().connect()
    assert connection("SET", "k", b"x" * (15 * MEBIBYTE)) == b"OK"
    send_pipeline(connection, ("MULTI",), *[("COPY", "k", f"k{n}") for n in range(100)], ("EXEC",))
    send_pipeline(connection, ("EVAL", "for n = 0, 99 do redis.pcall('COPY', 'k', n) end", "0"))
    for reply in [connection.reply() for _ in range(103)][-2:]:
        assert "a transaction or script can create at most" in str(reply)
    assert nodes.leader().call("DBSIZE") == 1
    connection.close()

    assert nodes.leader().call("SET", "k", b"x" * MEBIBYTE) == b"OK"
    for node in (nodes.leader(), nodes.follower()):
        connection = node.connect()
        send_pipeline(connection, ("MULTI",), *[("GET", "k")] * 1800, ("INCR", "n"), ("EXEC",))
        assert [connection.reply() for _ in range(1802)] == [b"OK", *[b"QUEUED"] * 1801]
        assert "the replies of a transaction can have at most" in str(connection.reply())
        connection.close()
    restart_all(nodes)
    assert nodes.leader().call("GET", "n") is None


@pytest.mark.soak
def test_pipelined_reads_of_1800_mb_after_write_stay_within_memory_limit(nodes: Nodes) -> None:
    connection = nodes.follower().connect()
    send_pipeline(connection, ("SET", "n", "1"), *[("GET", "k")] * 1800)
    assert connection.reply() == b"OK"
    assert all(connection.reply() == b"x" * MEBIBYTE for _ in range(1800))
    connection.close()
    restart_all(nodes)


@pytest.mark.soak_after_first
@pytest.mark.parametrize("count", [50, 100])
def test_setrange_amplification_is_throttled(nodes: Nodes, count: int) -> None:
    assert count * 15 > MAX_MEMORY_MB, "the values alone exceed the limit"
    connection = nodes.leader().connect()
    commands = [("SETRANGE", f"k{number}", str(15 * MEBIBYTE), "x") for number in range(count)]
    for _ in range(100):  # A slow disk may miss a deadline, and the command can safely be repeated.
        send_pipeline(connection, *commands)
        replies = [str(connection.reply()) for _ in commands]
        assert {reply.split()[0] for reply in replies} <= {"INDETERMINATE", "CLUSTERDOWN", "15728641"}
        commands = [each for each, reply in zip(commands, replies, strict=True) if reply != "15728641"]
    assert not commands
    connection.close()
    restart_all(nodes)


@pytest.mark.soak
def test_many_large_open_transactions_are_rejected(nodes: Nodes) -> None:
    node = nodes.leader()
    connections = [node.connect() for _ in range(100)]
    refused = 0
    for connection in connections:
        try:
            send_pipeline(connection, ("MULTI",), *[("SET", "k", b"x" * (3 * MEBIBYTE))] * 5)
            refused += any(str(connection.reply()).startswith("TRYAGAIN") for _ in range(6))
        except ConnectionError:
            refused += 1  # The node closed the connection in the middle of a request.
    assert refused > 50
    assert node.call("GET", "k") == b"x" * MEBIBYTE
    for connection in connections:
        connection.close()


@pytest.mark.soak
def test_client_once_reads_of_2_gb_are_throttled(nodes: Nodes) -> None:
    connection = nodes.leader().connect()
    send_pipeline(connection, *[("CLIENT", "ONCE", f"c{number}", "1", "GET", "k") for number in range(2000)])
    assert all(connection.reply() == b"x" * MEBIBYTE for _ in range(2000))
    connection.close()
    restart_all(nodes)


@pytest.mark.soak
def test_maximum_size_values_survive_restart_within_memory_limit(nodes: Nodes) -> None:
    last = MAX_STRING_BYTES - 1
    for number in range(4):
        until("a value", lambda: nodes.leader().call("SETRANGE", f"k{number}", str(last), "x") == last + 1)  # noqa: B023
    restart_all(nodes)
    until("a value", lambda: nodes.follower().call("STRLEN", "k3") == last + 1)
