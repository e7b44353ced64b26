"""Idle Raft groups quiesce and send no messages, and any activity wakes them."""

from collections.abc import Callable
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.runtime.messages.core import KIND_ALIVE
from comity.node.runtime.turn import Turn
from comity.replica import TransferLeadership

QUIET_MS = 1500
SILENT_MS = 2500
"""The time to detect a silent node and elect another leader."""
IDLE = "idle"


class IdleCluster(Cluster):
    """A cluster with an idle keyspace that records the group and kind of each message."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, int]] = []
        super().__init__(3, keyspaces=("default", IDLE))
        self.elect()
        self.run(QUIET_MS)

    def turned(self, node: int, turn: Turn) -> None:
        self.sent += [(number, kind) for _, envelopes in turn.frames for number, kind, _ in envelopes]

    def core(self, node: int) -> Any:
        return self.hosts[node].router.by_name[IDLE.encode()].core

    @property
    def leader(self) -> int:
        """The leader of the idle keyspace, on which all running nodes must agree."""
        (leader,) = {self.core(node).leader for node in self.hosts}
        return int(leader)

    @property
    def quiet(self) -> bool:
        return all(self.core(node).quiescence.quiesced for node in self.hosts)

    def isolate(self, node: int) -> None:
        self.cut |= {pair for other in (1, 2, 3) for pair in ((node, other), (other, node))}


def test_quiesced_group_sends_nothing_while_node_heartbeats_continue() -> None:
    cluster = IdleCluster()
    assert cluster.quiet
    cluster.sent.clear()
    cluster.run(1000)
    idle = cluster.hosts[1].router.by_name[IDLE.encode()].number
    assert not [number for number, _ in cluster.sent if number == idle]
    assert len([kind for _, kind in cluster.sent if kind == KIND_ALIVE]) == 10 * 3 * 2


def writes(cluster: IdleCluster, node: int) -> None:
    assert cluster.call(node, ("SET", f"{IDLE}:key", "x")) == b"+OK\r\n"


def reads(cluster: IdleCluster, node: int) -> None:
    assert cluster.call(node, ("GET", f"{IDLE}:key")) == b"$-1\r\n"


def transfers_leadership(cluster: IdleCluster, node: int) -> None:
    leader = cluster.leader
    cluster.hosts[leader].administer(IDLE, TransferLeadership(), lambda outcome: None)
    cluster.run(100)
    assert cluster.leader != leader


def restarts(cluster: IdleCluster, node: int) -> None:
    cluster.kill(node)
    cluster.start(node)
    cluster.run(QUIET_MS)


def is_cut_off(cluster: IdleCluster, node: int) -> None:
    """Partition the node until the others have noticed and continued without it, then heal."""
    cluster.isolate(node)
    cluster.run(SILENT_MS)
    other = node % 3 + 1
    assert cluster.core(other).leader not in {0, node}
    assert cluster.call(other, ("SET", f"{IDLE}:key", "x")) == b"+OK\r\n"
    cluster.run(QUIET_MS)
    assert cluster.core(other).quiescence.quiesced
    cluster.cut.clear()
    cluster.run(QUIET_MS)


def is_briefly_cut_off(cluster: IdleCluster, node: int) -> None:
    """Partition the node so that it misses a write, and heal before it is considered silent."""
    cluster.isolate(node)
    other = node % 3 + 1
    cluster.call(other, ("SET", f"{IDLE}:key", "x"), within_ms=300)
    cluster.cut.clear()
    cluster.run(QUIET_MS)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(
    "happens", [writes, reads, transfers_leadership, restarts, is_cut_off, is_briefly_cut_off]
)
@pytest.mark.parametrize("leads", [True, False])
def test_group_wakes_on_an_event_and_quiesces_again(
    happens: Callable[[IdleCluster, int], None], leads: bool
) -> None:
    cluster = IdleCluster()
    assert cluster.quiet
    happens(cluster, cluster.leader if leads else cluster.leader % 3 + 1)
    cluster.run(2 * QUIET_MS)
    assert cluster.leader
    assert cluster.quiet
    assert len({cluster.hosts[node].router.by_name[IDLE.encode()].digest() for node in (1, 2, 3)}) == 1


def test_paused_process_does_not_consider_its_peers_silent() -> None:
    cluster = IdleCluster()
    others = cluster.hosts
    cluster.hosts = {1: others[1]}
    cluster.now_ns += 60_000_000_000
    cluster.run(1)
    assert not cluster.hosts[1].peers.silent
    cluster.hosts = others
    cluster.run(500)
    assert cluster.quiet
