"""A gossip replica that restarts on an earlier copy of its disk."""

from collections.abc import Callable
from functools import partial

import pytest
from tests.support.protocols.register_cluster import MemoryCells
from tests.unit.protocols.gossip.cluster import MS, Cluster

from comity.protocols.gossip import rollback
from comity.protocols.gossip.core import GossipCore
from comity.protocols.gossip.rollback import PEER_WAIT_NS, PeerWait
from comity.replica import EVENTUAL, Answered, NodeId, Refused

WAIT_MS = PEER_WAIT_NS // MS


class Copied(Cluster):
    """Three replicas, and a copy of the first one's disk after one write."""

    may_be_old_copy = True

    def __init__(self) -> None:
        super().__init__(3)
        self.run(200 * MS)
        self.write("copied")
        self.copy = dict(self.nodes[1].disk.durable)

    def write(self, *keys: str, level: str = "causal") -> None:
        for key in keys:
            assert isinstance(self.do(1, "SET", key, "1", level=level, timeout_ms=2 * WAIT_MS), Answered)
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


def test_copy_that_has_reached_no_peer_serves_reads_and_acknowledges_no_write() -> None:
    cluster = Copied()
    cluster.write("forgotten")
    cluster.isolate(1)
    cluster.roll_back()
    assert isinstance(cluster.do(1, "SET", "refused", "1", timeout_ms=2 * WAIT_MS), Refused)
    assert cluster.read(1, "copied") == b"$1\r\n1\r\n"
    assert cluster.common_keys() == {"copied", "forgotten"}
    cluster.write("new")
    assert cluster.common_keys() == {"copied", "forgotten", "new"}


def test_restarted_replica_writes_once_it_has_heard_one_peer_even_if_it_is_cut_off_again() -> None:
    cluster = Copied()
    cluster.crash(1)
    cluster.crash(2)
    cluster.isolate(1)
    cluster.restart(1)
    cluster.run(2 * PEER_WAIT_NS)
    cluster.partition(cluster.nodes)
    cluster.run(2000 * MS)
    cluster.write("waited")
    cluster.isolate(1)
    cluster.write("alone")
    cluster.restart(2)
    assert cluster.common_keys() == {"copied", "waited", "alone"}


def test_rollback_is_noticed_although_eventual_writes_in_a_partition_outnumber_the_forgotten() -> None:
    cluster = Copied()
    cluster.write("forgotten")
    cluster.isolate(1)
    cluster.roll_back()
    cluster.write("a", "b", "c", level=EVENTUAL)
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
    level = EVENTUAL if is_cut_off else "causal"
    assert isinstance(cluster.do(1, "SET", "new", "1", level=level, timeout_ms=WAIT_MS + 100), Answered)
    assert cluster.now_ns - began_ns < (PEER_WAIT_NS if is_cut_off else 0) + 100 * MS
    assert cluster.common_keys() == {"copied", "new"}
    assert cluster[1].status()["origin"] == 1


def first_peer_ends_the_wait(check: PeerWait, now_ns: int, peer: NodeId) -> None:
    check.withholds_writes = False
    if check.holds_clients:
        check.deadline_ns = now_ns


def no_peer_ends_the_wait(check: PeerWait, now_ns: int, peer: NodeId) -> None:
    check.withholds_writes = False


def own_counter(check: PeerWait) -> int:
    return check.metadata.counter


def reset_without_reports(core: GossipCore, now_ns: int, shared_writes: int | None = None) -> None:
    for peer in core.membership.peers.values():
        peer.reported_vector = {}
    RESET(core, now_ns, shared_writes)


RESET = GossipCore.reset_replica
KEPT = test_write_right_after_a_rollback_is_kept
INTACT = test_intact_replica_keeps_its_origin_and_waits_only_for_absent_peers
OUTNUMBERED = test_rollback_is_noticed_although_eventual_writes_in_a_partition_outnumber_the_forgotten
MUTANTS: dict[str, tuple[Callable[[], None], object, str, object]] = {
    "clients do not wait": (
        test_write_waits_for_the_only_peer_that_knows_of_the_rollback,
        PeerWait,
        "holds_clients",
        False,
    ),
    "copy writes alone": (
        test_copy_that_has_reached_no_peer_serves_reads_and_acknowledges_no_write,
        PeerWait,
        "rejects_writes",
        False,
    ),
    "first peer ends the wait": (
        test_write_waits_for_the_only_peer_that_knows_of_the_rollback,
        PeerWait,
        "on_heard",
        first_peer_ends_the_wait,
    ),
    "no peer ends the wait": (partial(INTACT, False), PeerWait, "on_heard", no_peer_ends_the_wait),
    "wait has no limit": (partial(INTACT, True), rollback, "PEER_WAIT_NS", 100 * PEER_WAIT_NS),
    "new writes hide the rollback": (OUTNUMBERED, PeerWait, "shared_writes", property(own_counter)),
    "origin is used again": (partial(KEPT, 2), GossipCore, "reset_replica", reset_without_reports),
}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutant_is_caught(monkeypatch: pytest.MonkeyPatch, mutant: str) -> None:
    test, owner, name, replacement = MUTANTS[mutant]
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError):
        test()
