"""Short scenarios that each exercise one chain rule, with seeded timing and a final linearizability check."""

from collections.abc import Iterable
from functools import partial
from typing import Any

from tests.support.protocols.cluster import MS, SECOND, Faults
from tests.unit.protocols.chain.fault_run import Chain

from comity.protocols.chain import ChainOptions
from comity.protocols.chain.messages import Heartbeat
from comity.replica import View


def traffic(cluster: Chain, writers: Iterable[int], readers: Iterable[int], duration_ns: int) -> None:
    """Schedule periodic writes and reads of one key on these nodes."""
    for numbers, ask, pause_ns in ((writers, cluster.write, 43 * MS), (readers, cluster.read, 17 * MS)):
        for number in numbers:
            for at_ns in range(0, duration_ns, pause_ns):
                cluster.after(at_ns, partial(ask, number, b"k"))


def remove_last_nodes(
    seed: int, nodes: int = 3, gone: int = 1, drift_ppm: int = 0, late: float = 0.0, bounce: bool = False
) -> None:
    """Remove the last nodes from the chain without notifying them, while their clients keep reading."""
    faults = Faults(delay=(MS // 20, 2 * MS), slow=late, slow_delay=(2 * MS, 1500 * MS))
    cluster = Chain(seed, nodes, ChainOptions(reads="lease", clock_drift_ppm=drift_ppm), faults=faults)
    for node in cluster.nodes.values():
        node.rate_ppm = -drift_ppm if node.number == nodes else drift_ppm
    stay, left = range(1, nodes - gone + 1), range(nodes - gone + 1, nodes + 1)
    traffic(cluster, [1], left, SECOND)
    cluster.run(cluster.random.between(900, 1100) * MS)
    if not late:
        cluster.isolate(*left)
    cluster.latest = View(2, tuple(stay))
    for number in stay:
        cluster.deliver_view(number, cluster.latest)
    traffic(cluster, [1], [1, *left], 1200 * MS)
    cluster.run(cluster.random.between(5, 50) * MS)
    if bounce:
        cluster.crash(1)
        cluster.run(MS)
        cluster.restart(1)
        cluster.deliver_view(1, cluster.latest)
        traffic(cluster, [1], [1], 1100 * MS)
    cluster.run(2 * SECOND)
    cluster.verify()


def clock_drift(seed: int) -> None:
    """Run with a slow clock on the lease holder and fast clocks on the grantors."""
    remove_last_nodes(seed, drift_ppm=200_000)


def two_removed(seed: int) -> None:
    """Remove two nodes that can still reach each other."""
    remove_last_nodes(seed, nodes=4, gone=2)


def late_heartbeats(seed: int) -> None:
    """Let delayed heartbeats of the old epoch keep arriving at the removed node."""
    remove_last_nodes(seed, late=0.3)


def bounce(seed: int) -> None:
    """Restart the lease grantor, so that it forgets the grant."""
    remove_last_nodes(seed, nodes=2, bounce=True)


class HeartbeatDroppingChain(Chain):
    """A chain in which node 3 receives no heartbeats."""

    def transmit(self, sender: int, peer: int, message: Any) -> None:
        if peer != 3 or not isinstance(message, Heartbeat):
            super().transmit(sender, peer, message)


def takeover(seed: int) -> None:
    """Make a joining node the whole chain before it has received a heartbeat from the old tail.

    The old head is never notified and keeps serving reads.
    """
    cluster = HeartbeatDroppingChain(seed, 3, view=View(1, (1, 2)))
    cluster.run(300 * MS)
    cluster.isolate(3)
    cluster.issue_view(View(2, (1, 2), (3,)))
    traffic(cluster, [1], [1], SECOND)
    cluster.run(cluster.random.between(800, 950) * MS)
    cluster.cut -= {(2, 3), (3, 2)}
    cluster.run(3 * SECOND, lambda: bool(cluster[2].caught_up))
    cluster.isolate(1)
    cluster.deliver_view(3, View(3, (3,)))
    traffic(cluster, [3], [1, 3], SECOND)
    cluster.run(2 * SECOND)
    cluster.verify()


def unknown_commit(seed: int) -> None:
    """Let the new tail catch up a joining node while only the old tail knows of a commit."""
    cluster = Chain(seed, 4, ChainOptions(reads="confirm"), view=View(1, (1, 2, 3)))
    cluster.write(1, b"k")
    cluster.run(SECOND)
    cluster.cut = {(3, 1), (3, 2)}
    cluster.write(3, b"k")
    cluster.run(cluster.random.between(50, 400) * MS)
    assert cluster.nodes[3].disk.state.index > cluster.nodes[2].disk.state.index
    cluster.isolate(1)
    cluster.cut |= {(2, 3), (3, 2), (3, 4), (4, 3)}
    for number in (2, 4):
        cluster.deliver_view(number, View(2, (1, 2), (4,)))
    if cluster.run(2 * SECOND, lambda: bool(cluster[2].caught_up)):
        cluster.deliver_view(4, View(3, (4,)))
        traffic(cluster, [], [4], 500 * MS)
        cluster.run(SECOND)
    cluster.verify()


SCENARIOS = (clock_drift, two_removed, late_heartbeats, bounce, takeover, unknown_commit)
