"""Short commands that produce large values or replies in leaderless keyspaces use bounded memory.

The limits here are small relative to the values. The tests check every peer frame, every WAL write, and the
bytes buffered in memory.
"""

from typing import Any

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.replies import ReplyParser

from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import OVERLOADED
from comity.node.runtime.turn import Turn

VALUE = 100_000
BUDGET_BYTES = 300_000
BOUNDS = NodeLimits(
    register_bytes=BUDGET_BYTES,
    unwritten_bytes=BUDGET_BYTES,
    waiting_bytes=40 * VALUE,
    log_bytes=20 * VALUE,
    flush_bytes=2 * VALUE,
    segment_bytes=5 * VALUE,
    request_deadline_ns=60 * 10**9,
)
COUNT = 60


class PeakCluster(Cluster):
    """A cluster that records the peak size of frames, WAL writes, replies and buffers."""

    def __init__(self, nodes: int = 3, bounds: NodeLimits = BOUNDS) -> None:
        self.largest = {"frame": 0, "write": 0, "made": 0, "replies": 0, "unsynced": 0}
        super().__init__(nodes, bounds=bounds)

    def turned(self, node: int, turn: Turn) -> None:
        host = self.hosts[node]
        seen = {
            "frame": max((sum(len(body) for _, _, body in frame) for _, frame in turn.frames), default=0),
            "write": len(turn.wal_write.data) if turn.wal_write is not None else 0,
            "made": host.context.keyed_output_bytes,
            "replies": max((len(data) for _, data in turn.replies), default=0),
            "unsynced": host.jobs.unsynced_bytes,
        }
        self.largest = {name: max(size, seen[name]) for name, size in self.largest.items()}


def cluster_with(*args: str, nodes: int = 3, bounds: NodeLimits = BOUNDS) -> PeakCluster:
    cluster = PeakCluster(nodes, bounds)
    cluster.elect()
    create = ("KEYSPACE", "CREATE", "k", "REPLICATION", *args)
    assert cluster.call(1, create, within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    return cluster


def wait_for_replies(
    cluster: Cluster, node: int, connection: int, count: int, within_ms: int = 20_000
) -> list[Any]:
    """Wait for `count` replies, and return them with strings reduced to lengths and errors to codes."""
    reader = ReplyParser(error=lambda text: text.partition(" ")[0])
    found: list[Any] = []
    for _ in range(within_ms):
        reader.feed(cluster.received(node, connection))
        found += [len(reply) if isinstance(reply, bytes) else reply for reply in reader]
        if len(found) >= count:
            break
        cluster.run(1)
    return found


def check_bounds(cluster: PeakCluster, command_bytes: int = VALUE) -> None:
    """Assert that the peaks stayed within the limits. One command produces at most `command_bytes`."""
    largest = cluster.largest
    assert largest["made"] <= BUDGET_BYTES + command_bytes + 10_000, largest
    assert largest["frame"] <= BOUNDS.frame_bytes, largest
    assert largest["write"] <= 3 * BUDGET_BYTES + 4 * VALUE, largest
    assert largest["unsynced"] <= BOUNDS.log_bytes + 3 * BUDGET_BYTES + 4 * VALUE, largest
    for host in cluster.hosts.values():
        assert host.context.keyed_output_bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["paxos"])
def test_pipelined_commands_that_create_large_values_are_throttled(kind: str) -> None:
    cluster = cluster_with(kind)
    connection = cluster.connect(1)
    cluster.send(1, connection, *(("SETRANGE", f"k:{i}", VALUE - 1, "x") for i in range(COUNT)))
    assert wait_for_replies(cluster, 1, connection, COUNT) == [VALUE] * COUNT
    check_bounds(cluster)


@pytest.mark.slow
def test_large_values_created_by_many_clients_are_throttled() -> None:
    cluster = cluster_with("paxos")
    connections = [cluster.connect(1) for _ in range(COUNT)]
    for number, connection in enumerate(connections):
        cluster.hosts[1].client_input.on_data(connection, encode(("SETRANGE", f"k:{number}", VALUE - 1, "x")))
    cluster.turn(1)
    for connection in connections:
        assert wait_for_replies(cluster, 1, connection, 1) == [VALUE]
    check_bounds(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_repeated_reads_of_a_large_value_are_throttled(kind: str) -> None:
    cluster = cluster_with(kind)
    assert cluster.call(1, ("SET", "k:a", "x" * VALUE), within_ms=500) == b"+OK\r\n"
    connection = cluster.connect(1)
    reads = (("GET", "k:a") if i % 2 else ("GETRANGE", "k:a", i, -1) for i in range(COUNT))
    cluster.send(1, connection, *reads)
    assert wait_for_replies(cluster, 1, connection, COUNT) == [
        VALUE if i % 2 else VALUE - i for i in range(COUNT)
    ]
    check_bounds(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["paxos", "gossip"])
def test_small_updates_of_a_large_value_are_throttled(kind: str) -> None:
    cluster = cluster_with(kind)
    assert cluster.call(1, ("SET", "k:a", "x" * VALUE), within_ms=500) == b"+OK\r\n"
    connection = cluster.connect(1)
    cluster.send(1, connection, *(("EXPIRE", "k:a", 1000 + i) for i in range(COUNT)))
    assert wait_for_replies(cluster, 1, connection, COUNT) == [1] * COUNT
    check_bounds(cluster)


@pytest.mark.slow
def test_replication_messages_of_one_turn_are_split_at_the_frame_limit() -> None:
    bounds = NodeLimits(frame_bytes=1 << 20)
    cluster = cluster_with("quorum", bounds=bounds)
    connections = [cluster.connect(1) for _ in range(8)]
    for number, connection in enumerate(connections):
        cluster.hosts[1].client_input.on_data(connection, encode(("SET", f"k:{number}", b"x" * 900_000)))
    cluster.turn(1)
    for connection in connections:
        assert wait_for_replies(cluster, 1, connection, 1) == [len("OK")]
    assert cluster.largest["frame"] <= 1 << 20


@pytest.mark.slow
def test_reads_of_large_remote_values_succeed_or_get_tryagain() -> None:
    """The sizes are unknown until the values arrive, so excess reads are rejected without effect."""
    cluster = cluster_with("quorum", "OPTION", "n", "1", nodes=3)
    for number in range(COUNT):
        assert cluster.call(2, ("SET", f"k:{number}", "x" * VALUE), within_ms=500) == b"+OK\r\n"
    connection = cluster.connect(1)
    cluster.send(1, connection, *(("GET", f"k:{number}") for number in range(COUNT)))
    found = wait_for_replies(cluster, 1, connection, COUNT)
    assert len(found) == COUNT
    assert set(found) <= {VALUE, "TRYAGAIN"}
    assert found.count(VALUE) > COUNT // 2
    assert cluster.largest["frame"] <= BOUNDS.frame_bytes


@pytest.mark.slow
def test_oversized_mget_is_rejected_before_its_reply_is_built() -> None:
    cluster = cluster_with("gossip")
    for number in range(50):
        assert cluster.call(1, ("SET", f"k:{number}", "x" * VALUE), within_ms=500) == b"+OK\r\n"
    keys = [f"k:{number}" for number in range(50)]
    assert cluster.call(1, ("MGET", *keys), within_ms=500).startswith(b"-ERR the reply would exceed 4000000")
    assert cluster.call(1, ("MGET", *keys[:30]), within_ms=500).startswith(b"*30\r\n$100000\r\n")
    assert cluster.call(1, ("DEL", *keys), within_ms=5000) == b":50\r\n"
    check_bounds(cluster, command_bytes=30 * VALUE)


@pytest.mark.slow
def test_throttled_command_that_times_out_is_a_definite_failure() -> None:
    cluster = cluster_with("paxos", bounds=NodeLimits(register_bytes=1))
    cluster.cut = {(1, 2), (1, 3), (2, 1), (3, 1)}
    first, second = cluster.connect(1), cluster.connect(1)
    cluster.send(1, first, ("SET", "k:a", "x" * VALUE))
    cluster.send(1, second, ("SET", "k:b", "x" * VALUE))
    group = cluster.hosts[1].router.by_name[b"k"]
    assert isinstance(group, KeyedReplica)
    assert len(group.waiting_for_capacity) == 1
    cluster.run(6000)
    assert cluster.received(1, second) == OVERLOADED
    assert cluster.received(1, first)
    assert not group.waiting_for_capacity
    assert cluster.hosts[1].context.keyed_output_bytes == 0


@pytest.mark.slow
def test_idle_log_group_does_not_pin_leaderless_records_in_the_wal() -> None:
    """Otherwise the disk would fill up, and a restart would replay every write ever made."""
    cluster = cluster_with("paxos")
    assert cluster.call(1, ("SET", "kept", "1"), within_ms=500) == b"+OK\r\n"
    for number in range(10 * BOUNDS.log_bytes // VALUE):
        assert cluster.call(1, ("SET", f"k:{number % 10}", "x" * VALUE), within_ms=500) == b"+OK\r\n"
    assert all(host.wal.size < 2 * BOUNDS.log_bytes for host in cluster.hosts.values())
    for node in (1, 2, 3):
        cluster.kill(node)
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.elect()
    assert cluster.call(2, ("GET", "kept"), within_ms=2000) == b"$1\r\n1\r\n"
    assert cluster.call(2, ("STRLEN", "k:3"), within_ms=2000) == b":%d\r\n" % VALUE
