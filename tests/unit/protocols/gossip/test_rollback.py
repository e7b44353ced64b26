"""A gossip replica that restarts on an earlier copy of its disk."""

from __future__ import annotations

import pytest
from tests.support.protocols.register_cluster import MemoryCells
from tests.unit.protocols.gossip.cluster import MS, Cluster

from comity.protocols.gossip.rollback import PEER_WAIT_NS
from comity.replica import Answered

WAIT_MS = PEER_WAIT_NS // MS


class Copied(Cluster):
    """Three replicas, and a copy of the first one's disk after one write."""

    may_be_old_copy = True

    def __init__(self) -> None:
        super().__init__(3)
        self.run(200 * MS)
        self.write("copied")
        self.copy = dict(self.nodes[1].disk.durable)

    def write(self, *keys: str) -> None:
        for key in keys:
            assert isinstance(self.do(1, "SET", key, "1", timeout_ms=2 * WAIT_MS), Answered)
        self.run(300 * MS)

    def roll_back(self) -> None:
        self.crash(1)
        self.nodes[1].disk = MemoryCells(dict(self.copy))
        self.restart(1)

    def common_keys(self) -> set[str]:
        self.partition(self.nodes)
        self.run(3000 * MS)
        assert self.digest(1) == self.digest(2) == self.digest(3)
        return {key.decode() for key in self.digest(1)}


@pytest.mark.parametrize("times", [1, 2])
def test_write_right_after_a_rollback_is_kept(times: int) -> None:
    cluster = Copied()
    cluster.write("forgotten")
    for number in range(times):
        cluster.roll_back()
        cluster.write(f"new{number}")
    assert cluster.common_keys() == {"copied", "forgotten", *(f"new{number}" for number in range(times))}
    assert cluster[1].status()["discarded"] == 0


def test_write_waits_for_the_only_peer_that_knows_of_the_rollback() -> None:
    cluster = Copied()
    cluster.isolate(2)
    cluster.write("forgotten")
    cluster.isolate(3)
    cluster.roll_back()
    cluster.after(500 * MS, lambda: cluster.partition(cluster.nodes))
    cluster.write("new")
    assert cluster.common_keys() == {"copied", "forgotten", "new"}


def test_rollback_is_noticed_although_writes_in_a_partition_outnumber_the_forgotten() -> None:
    cluster = Copied()
    cluster.write("forgotten")
    cluster.isolate(1)
    cluster.roll_back()
    cluster.write("a", "b", "c")
    assert cluster.common_keys() == {"copied", "forgotten"}
    assert cluster[1].status()["discarded"] == 3


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_intact_replica_keeps_its_origin_and_waits_only_for_absent_peers(is_cut_off: bool) -> None:
    cluster = Copied()
    cluster.crash(1)
    if is_cut_off:
        cluster.isolate(1)
    cluster.restart(1)
    began_ns = cluster.now_ns
    assert isinstance(cluster.do(1, "SET", "new", "1", timeout_ms=WAIT_MS + 100), Answered)
    assert cluster.now_ns - began_ns < (PEER_WAIT_NS if is_cut_off else 0) + 100 * MS
    assert cluster.common_keys() == {"copied", "new"}
    assert cluster[1].status()["origin"] == 1
