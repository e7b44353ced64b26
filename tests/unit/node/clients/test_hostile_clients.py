"""Under abusive client input, the node replies, stays up, and keeps its memory bounded."""

from typing import Any

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.dispatch.client_input import MAX_QUEUE_BYTES
from comity.node.host import Host
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import OVERLOADED

LARGE_NUMBER = b"9" * 5000
"""A number with more digits than int() accepts."""


def test_sequence_number_with_thousands_of_digits_is_rejected() -> None:
    cluster = Cluster(1)
    cluster.elect()
    for command in ((b"SET", b"a", b"b"), (b"CLIENT", b"ONCE", b"x", b"1", b"SET", b"a", b"b")):
        got = cluster.call(1, command, (b"CLIENT", b"ONCE", b"me", LARGE_NUMBER, b"SET", b"a", b"c"))
        assert got == b"+OK\r\n-ERR sequence is not an integer or out of range\r\n"


def send_in_pieces(cluster: Cluster, node: int, connection: int, data: bytes, piece: int) -> None:
    host = cluster.hosts[node]
    for start in range(0, len(data), piece):
        host.set_time(cluster.now_ns, cluster.wall_ms)
        host.client_input.on_data(connection, data[start : start + piece])
    cluster.turn(node)


@pytest.mark.parametrize("through_leader", [True, False])
def test_large_requests_go_in_separate_log_entries(through_leader: bool) -> None:
    bounds = NodeLimits(batch_bytes=1000, frame_bytes=4000, forwarded_bytes=4000)
    cluster = Cluster(3, bounds=bounds)
    leader = cluster.elect()
    node = leader if through_leader else leader % 3 + 1
    sizes = []
    cluster.turned = lambda _, turn: sizes.extend(len(body) for _, frame in turn.frames for *_, body in frame)
    connection = cluster.connect(node)
    requests = b"".join(encode(("SET", name, b"x" * 3000)) for name in "abcd")
    send_in_pieces(cluster, node, connection, requests, 512)
    cluster.run(2000)
    assert cluster.received(node, connection) == b"+OK\r\n" * 4
    # An append may carry several entries, but no entry holds two of these batches.
    assert all(len(entry.payload) < 4000 for entry in entries_of(cluster.hosts[leader]))
    assert max(sizes) > 3000


def entries_of(host: Host) -> list[Any]:
    log: Any = host.default.core
    return list(log.log.entries)


def test_reading_from_a_client_pauses_when_its_queue_is_full() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    host = cluster.hosts[leader]
    cluster.cut |= {(leader, node) for node in (1, 2, 3)} | {(node, leader) for node in (1, 2, 3)}
    connection = cluster.connect(leader)
    host.client_input.on_data(connection, encode(("GET", "key")))
    paused = False
    for _ in range(64):
        paused = host.client_input.on_data(connection, encode(("SET", "key", b"x" * 100_000)))
        host.turn()
        if paused:
            break
    assert paused
    assert host.clients.connections[connection].queue_bytes <= MAX_QUEUE_BYTES + 200_000


def test_completed_commands_do_not_count_as_waiting_bytes() -> None:
    cluster = Cluster(1)
    cluster.elect()
    connection = cluster.connect(1)
    for _ in range(100):
        cluster.send(1, connection, ("ECHO", b"x" * 10_000))
    host = cluster.hosts[1]
    host.client_input.on_data(connection, encode(("ECHO", b"y")) + encode(("SET", "key", "value")))
    assert host.default.writes.queue.waiting_bytes < 1000


def test_watched_keys_are_limited_in_bytes() -> None:
    cluster = Cluster(1, bounds=NodeLimits(transaction_bytes=1000))
    cluster.elect()
    connection = cluster.connect(1)
    cluster.send(1, connection, ("WATCH", b"a" * 600), ("WATCH", b"b" * 600))
    replies = cluster.received(1, connection)
    assert replies == b"+OK\r\n-ERR watched keys are too large: at most 1000 bytes\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("waits", ["half a request", "behind a read"])
def test_buffered_input_of_all_clients_is_bounded(waits: str) -> None:
    cluster = Cluster(3, bounds=NodeLimits(waiting_bytes=4 << 20))
    leader = cluster.elect()
    host = cluster.hosts[leader]
    cluster.cut = {(leader, node) for node in cluster.hosts}
    clients = [cluster.connect(leader) for _ in range(20)]
    request = encode(("SET", "k", b"x" * 900_000))
    for client in clients:
        if waits == "behind a read":
            host.client_input.on_data(client, encode(("GET", "k")))
        host.client_input.on_data(client, request[: -100 if waits == "half a request" else None])
        assert sum(connection.buffered_bytes for connection in host.clients.connections.values()) < 5 << 20
    cluster.cut = set()
    cluster.run(1000)
    for client in clients if waits == "behind a read" else clients[4:]:
        replies = cluster.received(leader, client)
        assert replies.startswith(b"$") == (waits == "behind a read")
        assert client in clients[:4] or replies.endswith(OVERLOADED)


def test_watched_keys_of_all_clients_share_one_limit() -> None:
    cluster = Cluster(1, bounds=NodeLimits(waiting_bytes=4 << 20))
    cluster.elect()
    clients = [cluster.connect(1) for _ in range(20)]
    for client in clients:
        cluster.send(1, client, ("WATCH", b"x" * 900_000))
        cluster.run(10)
        cluster.send(1, client, ("PING",))
    replies = [cluster.received(1, client) for client in clients]
    assert replies[:4] == [b"+OK\r\n+PONG\r\n"] * 4
    assert all(reply.endswith(OVERLOADED) for reply in replies[4:])


@pytest.mark.slow
def test_large_replies_to_local_commands_are_spread_over_turns() -> None:
    cluster = Cluster(1)
    host = cluster.hosts[cluster.elect()]
    client = cluster.connect(1)
    host.client_input.on_data(client, encode(("COMMAND", "DOCS")) * 600 + encode(("ECHO", "last")))
    received = b""
    while not received.endswith(b"$4\r\nlast\r\n"):
        replies = b"".join(data for _, data in host.turn().replies)
        assert 0 < len(replies) < 2 * READ_BYTES_PER_TURN
        received += replies
    assert len(received) > 2 * READ_BYTES_PER_TURN


@pytest.mark.slow
@pytest.mark.ci_cases("linearizable")
@pytest.mark.parametrize("level", ["eventual", "linearizable"])
def test_large_reads_of_many_clients_are_spread_over_turns(level: str) -> None:
    cluster = Cluster(1)
    host = cluster.hosts[cluster.elect()]
    assert cluster.call(1, ("SET", "k", b"x" * (1 << 20))) == b"+OK\r\n"
    clients = [cluster.connect(1) for _ in range(20)]
    for client in clients:
        cluster.send(1, client, ("COMITY.CONSISTENCY", level))
        assert cluster.received(1, client) == b"+OK\r\n"
    for client in clients:
        host.client_input.on_data(client, encode(("MGET", *["k"] * 10)))
    peak = 0
    while len(cluster.replies) < len(clients):
        host.set_time(cluster.now_ns, cluster.wall_ms)
        turn = host.turn()
        peak = max(peak, sum(len(data) for _, data in turn.replies))
        cluster.replies.update({(1, client): data for client, data in turn.replies})
        if turn.wal_write is not None:
            host.on_wal_written(turn.wal_write.sequence)
        cluster.now_ns += 1_000_000
    assert peak < 2 * READ_BYTES_PER_TURN + 10 * (1 << 20)
