"""Impossibly high version numbers from a faulty member are ignored, and every key stays writable."""

import random
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.node.runtime.messages.core import KIND_CORE
from comity.node.runtime.turn import Envelope, Turn

HUGE_NUMBERS = (1 << 60, (1 << 62) - 2, (1 << 62), (1 << 63) - 1, (1 << 64) - 1)
KEYS = ("k:a", "k:b", "k:c")
SAMPLE_ONE_IN = 7


class CorruptingCluster(Cluster):
    """A cluster that, while `corrupting` is set, precedes each keyspace message of node 3 with corrupted
    copies.
    """

    def __init__(self) -> None:
        self.group_id = 0
        self.corrupting = False
        self.corrupted_count = 0
        self.random = random.Random(1)
        super().__init__(3)

    def turned(self, node: int, turn: Turn) -> None:
        if node != 3 or not self.corrupting:
            return
        for peer, frame in turn.frames:
            for number, kind, body in frame:
                if number != self.group_id or kind != KIND_CORE:
                    continue
                versions = list(corruptions(msgspec.msgpack.decode(body)))
                self.corrupted_count += 1
                for corrupted in self.random.sample(versions, len(versions) // SAMPLE_ONE_IN + 1):
                    self.hosts[peer].set_time(self.now_ns, self.wall_ms)
                    envelope: Envelope = (number, kind, msgspec.msgpack.encode(corrupted))
                    self.hosts[peer].peer_input.on_frame(3, [envelope])


def corruptions(value: Any) -> Iterator[Any]:
    """Yield copies of a value with one integer made huge, including integers in nested msgpack."""
    if isinstance(value, int) and not isinstance(value, bool):
        yield from HUGE_NUMBERS
    elif isinstance(value, list):
        for place, item in enumerate(value):
            for corrupted in corruptions(item):
                yield [*value[:place], corrupted, *value[place + 1 :]]
    elif isinstance(value, bytes) and value[:1] >= b"\x90":
        try:
            inner = msgspec.msgpack.decode(value)
        except msgspec.DecodeError:
            return
        for corrupted in corruptions(inner):
            yield msgspec.msgpack.encode(corrupted)


def assert_keys_writable(cluster: Cluster, value: str) -> None:
    """Write every key at every node, and assert that all nodes read each write."""
    for node in cluster.hosts:
        for key in KEYS:
            written = f"{value}{node}"
            assert cluster.call(node, ("SET", key, written), within_ms=2000) == b"+OK\r\n", (node, key)
            cluster.run(50)
            for reader in cluster.hosts:
                found = cluster.call(reader, ("GET", key), within_ms=2000)
                assert found == b"$%d\r\n%b\r\n" % (len(written), written.encode()), (node, reader, key)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_keys_stay_writable_after_a_peer_sends_huge_numbers(kind: str) -> None:
    cluster = CorruptingCluster()
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", kind), within_ms=3000) == b"+OK\r\n"
    cluster.run(300)
    cluster.group_id = cluster.hosts[1].router.by_name[b"k"].number
    assert_keys_writable(cluster, "before")
    cluster.corrupting = True
    for round_ in range(30):
        for node in cluster.hosts:
            for key in KEYS:
                command = ("DEL", key) if round_ % 5 == 4 else ("SET", key, round_)
                cluster.call(node, command, ("GET", key), within_ms=20)
    assert cluster.corrupted_count > 100
    cluster.corrupting = False
    cluster.run(6000)
    assert_keys_writable(cluster, "after")
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
        cluster.run(3000)
    assert_keys_writable(cluster, "restarted")
