"""Impossibly high version numbers from a faulty member are ignored, and every key stays writable."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.node import Envelope, Turn
from comity.node.runtime.messages import KIND_CORE

LIES = (1 << 60, (1 << 62) - 2, (1 << 62), (1 << 63) - 1, (1 << 64) - 1)
KEYS = ("k:a", "k:b", "k:c")
EACH = 7


class Deceived(Cluster):
    """A cluster that, while `deceived` is set, precedes each keyspace message of node 3 with corrupted
    copies.
    """

    def __init__(self) -> None:
        self.kind = 0
        self.deceived = False
        self.told = 0
        self.random = random.Random(1)
        super().__init__(3)

    def turned(self, node: int, turn: Turn) -> None:
        if node != 3 or not self.deceived:
            return
        for peer, frame in turn.frames:
            for number, kind, body in frame:
                if number != self.kind or kind != KIND_CORE:
                    continue
                versions = list(lies(msgspec.msgpack.decode(body)))
                self.told += 1
                for lie in self.random.sample(versions, len(versions) // EACH + 1):
                    self.hosts[peer].at(self.now_ns, self.wall_ms)
                    envelope: Envelope = (number, kind, msgspec.msgpack.encode(lie))
                    self.hosts[peer].peer_input.frame(3, [envelope])


def lies(value: Any) -> Iterator[Any]:
    """Yield copies of a value with one integer made huge, including integers in nested msgpack."""
    if isinstance(value, int) and not isinstance(value, bool):
        yield from LIES
    elif isinstance(value, list):
        for place, item in enumerate(value):
            for lie in lies(item):
                yield [*value[:place], lie, *value[place + 1 :]]
    elif isinstance(value, bytes) and value[:1] >= b"\x90":
        try:
            inner = msgspec.msgpack.decode(value)
        except msgspec.DecodeError:
            return
        for lie in lies(inner):
            yield msgspec.msgpack.encode(lie)


def used(cluster: Cluster, value: str) -> None:
    """Write every key at every node, and assert that all nodes read each write."""
    for node in cluster.hosts:
        for key in KEYS:
            written = f"{value}{node}"
            assert cluster.call(node, ("SET", key, written), within_ms=2000) == b"+OK\r\n", (node, key)
            cluster.run(50)
            for reader in cluster.hosts:
                found = cluster.call(reader, ("GET", key), within_ms=2000)
                assert found == b"$%d\r\n%b\r\n" % (len(written), written.encode()), (node, reader, key)


@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_keys_stay_writable_after_a_peer_sends_huge_numbers(kind: str) -> None:
    cluster = Deceived()
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", kind), within_ms=3000) == b"+OK\r\n"
    cluster.run(300)
    cluster.kind = cluster.hosts[1].directory.by_name[b"k"].number
    used(cluster, "before")
    cluster.deceived = True
    for round_ in range(30):
        for node in cluster.hosts:
            for key in KEYS:
                command = ("DEL", key) if round_ % 5 == 4 else ("SET", key, round_)
                cluster.call(node, command, ("GET", key), within_ms=20)
    assert cluster.told > 100
    cluster.deceived = False
    cluster.run(6000)
    used(cluster, "after")
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
        cluster.run(3000)
    used(cluster, "restarted")
