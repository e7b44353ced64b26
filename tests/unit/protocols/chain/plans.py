"""Short scenarios that each exercise one chain rule, with seeded timing and a final linearizability check."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

from tests.support.protocols.cluster import MS, SECOND, Faults
from tests.unit.protocols.chain.storm import Chain

from comity.protocols.chain import ChainOptions
from comity.protocols.chain.messages import Heartbeat
from comity.replica import View


def traffic(world: Chain, writers: Iterable[int], readers: Iterable[int], duration_ns: int) -> None:
    """Schedule periodic writes and reads of one key on these nodes."""
    for numbers, ask, pause_ns in ((writers, world.write, 43 * MS), (readers, world.read, 17 * MS)):
        for number in numbers:
            for at_ns in range(0, duration_ns, pause_ns):
                world.after(at_ns, partial(ask, number, b"k"))


def cut_out(
    seed: int, nodes: int = 3, gone: int = 1, drift_ppm: int = 0, late: float = 0.0, bounce: bool = False
) -> None:
    """Remove the last nodes from the chain without notifying them, while their clients keep reading."""
    faults = Faults(delay=(MS // 20, 2 * MS), slow=late, slow_delay=(2 * MS, 1500 * MS))
    world = Chain(seed, nodes, ChainOptions(clock_drift_ppm=drift_ppm), faults=faults)
    for node in world.nodes.values():
        node.rate_ppm = -drift_ppm if node.number == nodes else drift_ppm
    stay, left = range(1, nodes - gone + 1), range(nodes - gone + 1, nodes + 1)
    traffic(world, [1], left, SECOND)
    world.run(world.random.between(900, 1100) * MS)
    if not late:
        world.isolate(*left)
    world.latest = View(2, tuple(stay))
    for number in stay:
        world.give_view(number, world.latest)
    traffic(world, [1], [1, *left], 1200 * MS)
    world.run(world.random.between(5, 50) * MS)
    if bounce:
        world.crash(1)
        world.run(MS)
        world.restart(1)
        world.give_view(1, world.latest)
        traffic(world, [1], [1], 1100 * MS)
    world.run(2 * SECOND)
    world.judge()


def clocks(seed: int) -> None:
    """Run with a slow clock on the lease holder and fast clocks on the grantors."""
    cut_out(seed, drift_ppm=200_000)


def together(seed: int) -> None:
    """Remove two nodes that can still reach each other."""
    cut_out(seed, nodes=4, gone=2)


def late_promises(seed: int) -> None:
    """Let delayed heartbeats of the old epoch keep arriving at the removed node."""
    cut_out(seed, late=0.3)


def bounce(seed: int) -> None:
    """Restart the lease grantor, so that it forgets the grant."""
    cut_out(seed, nodes=2, bounce=True)


class Deaf(Chain):
    """A chain in which node 3 receives no heartbeats."""

    def transmit(self, sender: int, peer: int, message: Any) -> None:
        if peer != 3 or not isinstance(message, Heartbeat):
            super().transmit(sender, peer, message)


def takeover(seed: int) -> None:
    """Make a joining node the whole chain before it has received a heartbeat from the old tail.

    The old head is never notified and keeps serving reads.
    """
    world = Deaf(seed, 3, view=View(1, (1, 2)))
    world.run(300 * MS)
    world.isolate(3)
    world.give(View(2, (1, 2), (3,)))
    traffic(world, [1], [1], SECOND)
    world.run(world.random.between(800, 950) * MS)
    world.cut -= {(2, 3), (3, 2)}
    world.run(3 * SECOND, lambda: bool(world[2].caught_up))
    world.isolate(1)
    world.give_view(3, View(3, (3,)))
    traffic(world, [3], [1, 3], SECOND)
    world.run(2 * SECOND)
    world.judge()


def unheard(seed: int) -> None:
    """Let the new tail catch up a joining node while only the old tail knows of a commit."""
    world = Chain(seed, 4, ChainOptions(reads="confirm"), view=View(1, (1, 2, 3)))
    world.write(1, b"k")
    world.run(SECOND)
    world.cut = {(3, 1), (3, 2)}
    world.write(3, b"k")
    world.run(world.random.between(50, 400) * MS)
    assert world.nodes[3].disk.state.index > world.nodes[2].disk.state.index
    world.isolate(1)
    world.cut |= {(2, 3), (3, 2), (3, 4), (4, 3)}
    for number in (2, 4):
        world.give_view(number, View(2, (1, 2), (4,)))
    if world.run(2 * SECOND, lambda: bool(world[2].caught_up)):
        world.give_view(4, View(3, (4,)))
        traffic(world, [], [4], 500 * MS)
        world.run(SECOND)
    world.judge()


PLAYS = (clocks, together, late_promises, bounce, takeover, unheard)
