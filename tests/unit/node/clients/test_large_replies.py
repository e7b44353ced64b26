"""Replies much larger than their requests arrive in order, with few of them in memory at once."""

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.runtime.config import NodeLimits

MEBIBYTE = 1 << 20


def bulk(data: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(data), data)


def cluster_with(values: dict[str, bytes]) -> tuple[Cluster, int]:
    cluster = Cluster(3, bounds=NodeLimits(request_bytes=64 * MEBIBYTE))
    leader = cluster.elect()
    for key, value in values.items():
        assert cluster.call(leader, ("SET", key, value), within_ms=500) == b"+OK\r\n"
    return cluster, leader


@pytest.mark.slow
def test_comity_at_read_keeps_its_reply_when_later_reads_are_deferred() -> None:
    """Only the unanswered reads of a pipeline are requeued, whichever command came first."""
    large = {f"big{number}": bytes([65 + number]) * (READ_BYTES_PER_TURN * 2 // 3) for number in range(3)}
    cluster, leader = cluster_with({**large, "s": b"small"})
    connection = cluster.connect(leader)
    other = cluster.connect(leader)
    followers = [node for node in cluster.hosts if node != leader]
    cluster.cut = {(leader, node) for node in followers}
    # With a ReadIndex round in flight, the reads of `connection` are batched into the next round.
    cluster.send(leader, other, ("GET", "s"))
    for command in (
        ("COMITY.AT", "linearizable", "GET", "big0"),
        ("GET", "big1"),
        ("GET", "big2"),
        ("GET", "s"),
    ):
        cluster.send(leader, connection, command)
    cluster.cut = set()
    cluster.run(200)
    assert cluster.received(leader, connection) == b"".join(map(bulk, large.values())) + bulk(b"small")


@pytest.mark.slow
def test_reads_after_a_write_are_not_logged_and_are_spread_over_turns() -> None:
    value = b"x" * MEBIBYTE
    cluster, leader = cluster_with({"k": value})
    host = cluster.hosts[leader]
    logged = host.wal.bytes_written
    connection = cluster.connect(leader)
    host.client_input.on_data(connection, encode(("SET", "n", 1)) + encode(("GET", "k")) * 100)
    peak = received = 0
    for _ in range(400):
        host.set_time(cluster.now_ns, cluster.wall_ms)
        cluster.turn(leader)
        replies = cluster.received(leader, connection)
        peak, received = max(peak, len(replies)), received + len(replies)
        if received >= 100 * MEBIBYTE:
            break
        if not replies:
            cluster.run(1)
    assert received == len(b"+OK\r\n") + 100 * len(bulk(value))
    assert peak <= 2 * READ_BYTES_PER_TURN + len(value)  # `Cluster.turn` may run two turns of the host.
    assert host.wal.bytes_written - logged < 1000


def test_reads_between_pipelined_writes_see_only_earlier_writes() -> None:
    cluster, _ = cluster_with({"k": b"0"})
    for node in cluster.hosts:
        got = cluster.call(
            node, ("SET", "k", 1), ("GET", "k"), ("SET", "k", 2), ("GET", "k"), ("GET", "k"), ("INCR", "k")
        )
        assert got == b"+OK\r\n$1\r\n1\r\n+OK\r\n$1\r\n2\r\n$1\r\n2\r\n:3\r\n"


@pytest.mark.slow
def test_applying_pauses_while_the_engine_flush_is_behind() -> None:
    cluster = Cluster(1, bounds=NodeLimits(unflushed_bytes=1 << 20, flush_bytes=1 << 30, log_bytes=1 << 40))
    cluster.elect()
    host = cluster.hosts[1]
    jobs, run = [], cluster._run
    cluster._run = lambda host, job: jobs.append(job)  # type: ignore[method-assign]
    connection = cluster.connect(1)
    for number in range(8):
        cluster.send(1, connection, ("SET", f"k{number}", b"x" * (400 << 10)))
        cluster.run(20)
    assert host.default.machine.dirty_bytes() < 2 << 20
    assert cluster.received(1, connection).count(b"OK") < 8
    cluster._run = run  # type: ignore[method-assign]
    while jobs:
        run(host, jobs.pop(0))
        cluster.turn(1)
    cluster.run(100)
    assert cluster.call(1, ("DBSIZE",)) == b":8\r\n"
