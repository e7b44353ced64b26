"""Short plays in which one rule matters, with their timing drawn from a seed. Each ends with a verdict."""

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
    """Writes and reads of one key at these nodes, all along."""
    for numbers, ask, pause_ns in ((writers, world.write, 43 * MS), (readers, world.read, 17 * MS)):
        for number in numbers:
            for at_ns in range(0, duration_ns, pause_ns):
                world.after(at_ns, partial(ask, number, b"k"))


def cut_out(
    seed: int, nodes: int = 3, gone: int = 1, drift_ppm: int = 0, late: float = 0.0, bounce: bool = False
) -> None:
    """The last nodes of the chain are left out and do not hear of it; their clients go on reading."""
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
    """A slow clock holds the lease, fast ones promised it."""
    cut_out(seed, drift_ppm=200_000)


def together(seed: int) -> None:
    """Two are left out, who still hear each other."""
    cut_out(seed, nodes=4, gone=2)


def late_promises(seed: int) -> None:
    """Heartbeats of the old epoch go on arriving at the one who was left out."""
    cut_out(seed, late=0.3)


def bounce(seed: int) -> None:
    """The one who promised forgets it in a crash."""
    cut_out(seed, nodes=2, bounce=True)


class Deaf(Chain):
    """Node 3 hears no heartbeats."""

    def transmit(self, sender: int, peer: int, message: Any) -> None:
        if peer != 3 or not isinstance(message, Heartbeat):
            super().transmit(sender, peer, message)


def takeover(seed: int) -> None:
    """A node joins and becomes the whole chain at once, before it has heard a heartbeat of the old tail; the
    old head never heard of it and goes on reading."""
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
    """Only the old tail knows of a commit; the new one brings a node up to date without hearing of it."""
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
