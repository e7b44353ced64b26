"""Answers are far larger than what asks for them: they come in order, and few are in memory at once."""

from __future__ import annotations

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node import NodeLimits
from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.store.limits import ReplicatedLimits, StoreLimits

MEBIBYTE = 1 << 20
KIBIBYTE = 1 << 10
SMALL = StoreLimits(replicated=ReplicatedLimits(made_per_entry=64 * KIBIBYTE, answer_bytes=128 * KIBIBYTE))
"""A thousandth of what nodes have."""


def bulk(data: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(data), data)


def cluster_with(values: dict[str, bytes], limits: StoreLimits | None = None) -> tuple[Cluster, int]:
    cluster = Cluster(3, bounds=NodeLimits(request_bytes=64 * MEBIBYTE), limits=limits)
    leader = cluster.elect()
    for key, value in values.items():
        assert cluster.call(leader, ("SET", key, value), within_ms=500) == b"+OK\r\n"
    return cluster, leader


def test_a_read_with_a_level_of_its_own_keeps_its_answer_when_the_next_ones_are_cut() -> None:
    """What is put back of a run of reads are those that were not answered, whatever came first."""
    large = {f"big{number}": bytes([65 + number]) * (READ_BYTES_PER_TURN * 2 // 3) for number in range(3)}
    cluster, leader = cluster_with({**large, "s": b"small"})
    connection = cluster.connect(leader)
    other = cluster.connect(leader)
    followers = [node for node in cluster.hosts if node != leader]
    cluster.cut = {(leader, node) for node in followers}
    # A round is under way, so the reads of this connection gather for the next.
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


def test_reads_behind_a_write_are_in_no_log_and_their_answers_are_made_one_turn_at_a_time() -> None:
    value = b"x" * MEBIBYTE
    cluster, leader = cluster_with({"k": value})
    host = cluster.hosts[leader]
    logged = host.journal.bytes_written
    connection = cluster.connect(leader)
    host.client_input.data(connection, encode(("SET", "n", 1)) + encode(("GET", "k")) * 100)
    most = received = 0
    for _ in range(400):
        host.at(cluster.now_ns, cluster.wall_ms)
        cluster.turn(leader)
        answers = cluster.received(leader, connection)
        most, received = max(most, len(answers)), received + len(answers)
        if received >= 100 * MEBIBYTE:
            break
        if not answers:
            cluster.run(1)
    assert received == len(b"+OK\r\n") + 100 * len(bulk(value))
    assert most <= 2 * READ_BYTES_PER_TURN + len(value)  # `turn` may take two of a host
    assert host.journal.bytes_written - logged < 1000


def test_reads_between_writes_see_the_first_and_not_the_second() -> None:
    cluster, _ = cluster_with({"k": b"0"})
    for node in cluster.hosts:
        got = cluster.call(
            node, ("SET", "k", 1), ("GET", "k"), ("SET", "k", 2), ("GET", "k"), ("GET", "k"), ("INCR", "k")
        )
        assert got == b"+OK\r\n$1\r\n1\r\n+OK\r\n$1\r\n2\r\n$1\r\n2\r\n:3\r\n"


def test_a_transaction_that_reads_too_much_still_writes_and_says_what_it_did_not_read() -> None:
    value = b"x" * (32 * KIBIBYTE)
    cluster, leader = cluster_with({"k": value}, SMALL)
    queued = [("MULTI",), *[("GET", "k")] * 6, ("INCR", "n"), ("EXEC",)]
    connection = cluster.connect(leader)
    cluster.send(leader, connection, *queued)
    cluster.run(100)
    got = cluster.received(leader, connection)
    assert got.count(b"-TRYAGAIN the replies of this pipeline or transaction are too large") == 2
    assert got.endswith(b":1\r\n")
    assert len({host.default.machine.digest() for host in cluster.hosts.values()}) == 1


def test_commands_that_make_much_of_little_are_refused_on_every_replica_alike() -> None:
    cluster, leader = cluster_with({}, SMALL)
    connection = cluster.connect(leader)
    cluster.send(leader, connection, *(("SETRANGE", f"k{number}", 20 * KIBIBYTE, "x") for number in range(9)))
    cluster.run(300)
    replies = cluster.received(leader, connection).split(b"\r\n")[:-1]
    assert replies[:3] == [b":20481"] * 3
    assert all(reply.startswith(b"-TRYAGAIN") for reply in replies[3:])
    assert cluster.call(leader, ("DBSIZE",)) == b":3\r\n"
    assert cluster.call(leader, ("SETRANGE", "k8", 20 * KIBIBYTE, "x"), within_ms=300) == b":20481\r\n"
    assert len({host.default.machine.digest() for host in cluster.hosts.values()}) == 1


@pytest.mark.parametrize("change", [("APPEND", "k", "x"), ("SETRANGE", "k", 0, "x")])
def test_small_changes_of_a_long_value_are_refused_before_they_take_seconds(change: tuple[str, ...]) -> None:
    cluster, leader = cluster_with({"k": b"x" * (40 * KIBIBYTE)}, SMALL)
    connection = cluster.connect(leader)
    cluster.send(leader, connection, *[change] * 200)
    cluster.run(300)
    replies = cluster.received(leader, connection).split(b"\r\n")[:-1]
    assert len(replies) == 200
    assert [reply[:1] for reply in replies[:20]] == [b":"] * 20
    assert all(reply.startswith(b"-TRYAGAIN") for reply in replies[30:])


def test_no_more_is_applied_than_the_engine_can_take_over() -> None:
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
