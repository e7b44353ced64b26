"""What each balancer makes of the same nodes and the same requests, where one node is slow, or dies.

Clients know nothing of one another. Requests come at random, and at the same rate everywhere: two fifths of
what three equal nodes can do. A node does one after the other, and tells with each answer how long it takes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import msgspec

from comity.placement.balancers import BALANCERS, Balancer
from comity.replica.rng import SeededRng
from comity.simulator.runtime.event_loop import EventLoop
from comity.workers import spread

MS = 1_000_000
CLIENTS = 16
NODES = 3
USUAL = 0.4
"""So much of what all can do at their best is asked of them."""
SERVICE_NS = 1 * MS
"""A request takes so long in the mean, at speed 1."""
SLOW = 1 / 3
LASTS_NS = 30_000 * MS
WARM_NS = 2_000 * MS
LATELY = 0.1
"""So much of what is taken for usual is the last request."""
AWAY_NS = 1_000 * MS
"""Whom a client could not reach it asks no more for so long."""
KEYS = 1_000

Speeds = Callable[[int], tuple[float, ...]]
"""What each node can do at a time; 0 where it is dead."""

SCENES: dict[str, Speeds] = {
    "equal": lambda _: (1, 1, 1),
    "one slow": lambda _: (1, 1, SLOW),
    "slowing down": lambda now_ns: (1, 1, max(SLOW, 1 - (1 - SLOW) * 2 * now_ns / LASTS_NS)),
    "one dies": lambda now_ns: (1, 1, 1 if now_ns < LASTS_NS // 2 else 0),
}


class Served(msgspec.Struct, frozen=True, kw_only=True):
    """What came of one balancer in one scene. Times are in milliseconds."""

    balancer: str
    scene: str
    per_second: float
    median_ms: float
    p99_ms: float
    shares: tuple[float, ...]
    """Which part of the requests each node has answered."""


class _Node:
    """One queue."""

    def __init__(self, world: EventLoop, number: int, speeds: Speeds) -> None:
        self.world, self.number, self.speeds = world, number, speeds
        self.answered = 0
        self.takes = 0.0
        self._free_ns = 0

    @property
    def speed(self) -> float:
        return self.speeds(self.world.now_ns)[self.number]

    def give(self, cost: float, answer: Callable[[float], None]) -> None:
        """Do this once all before it is done."""
        began_ns = max(self.world.now_ns, self._free_ns)
        self._free_ns = began_ns + int(cost * SERVICE_NS / self.speed)
        self.world.at(self._free_ns, self._done, self.world.now_ns, answer)

    def _done(self, since_ns: int, answer: Callable[[float], None]) -> None:
        now_ns = self.world.now_ns
        self.takes = lately(self.takes, now_ns - since_ns)
        self.answered += now_ns > WARM_NS
        answer(self.takes)


def lately(usual: float, last: float) -> float:
    """What is usual, once it has taken so long the last time."""
    return usual + LATELY * (last - usual) if usual else last


class _Seen:
    """A node, as one client knows it."""

    def __init__(self, node: _Node) -> None:
        self.node = node
        self.name = str(node.number)
        self.under_way = 0
        self.took = self.takes = 0.0
        self.away_until_ns = 0


class _Client:
    def __init__(self, world: EventLoop, nodes: list[_Node], balancer: Balancer, took: list[int]) -> None:
        self.world, self.balancer, self.took = world, balancer, took
        self.seen = [_Seen(node) for node in nodes]

    def ask(self, key: bytes, cost: float, since_ns: int) -> None:
        """Have a node do it; where it is dead, another."""
        now_ns = self.world.now_ns
        there = [each for each in self.seen if each.away_until_ns <= now_ns]
        chosen = self.balancer.choose(there, key)
        if not chosen.node.speed:
            chosen.away_until_ns = now_ns + AWAY_NS
            self.ask(key, cost, since_ns)
            return
        chosen.under_way += 1

        def answered(takes: float) -> None:
            chosen.under_way -= 1
            chosen.takes, chosen.took = takes, lately(chosen.took, self.world.now_ns - now_ns)
            if since_ns > WARM_NS:
                self.took.append(self.world.now_ns - since_ns)

        chosen.node.give(cost, answered)


def serve(balancer: str, scene: str, seed: int = 0) -> Served:
    """One run; the same again for the same words."""
    world = EventLoop()
    nodes = [_Node(world, number, SCENES[scene]) for number in range(NODES)]
    took: list[int] = []
    clients = [
        _Client(world, nodes, BALANCERS[balancer](SeededRng(seed, f"client {number}").unit), took)
        for number in range(CLIENTS)
    ]
    draws = SeededRng(seed, "requests")
    pause_ns = SERVICE_NS / (USUAL * NODES)

    def come() -> None:
        client = clients[draws.below(CLIENTS)]
        cost = -math.log(1 - draws.unit())
        client.ask(b"%d" % int(KEYS * draws.unit()), cost, world.now_ns)
        world.after(int(-math.log(1 - draws.unit()) * pause_ns), come)

    come()
    world.run_until(LASTS_NS)
    took.sort()
    answered = sum(node.answered for node in nodes)
    return Served(
        balancer=balancer,
        scene=scene,
        per_second=len(took) / (LASTS_NS - WARM_NS) * 1e9,
        median_ms=took[len(took) // 2] / MS,
        p99_ms=took[99 * len(took) // 100] / MS,
        shares=tuple(node.answered / answered for node in nodes),
    )


def compare(
    tell: Callable[[], None], jobs: int, backend: str = "loky"
) -> tuple[list[Served], dict[str, float]]:
    """All of them in all scenes, and which part of the keys moves with each when a node joins. tell: called
    after each run."""
    runs = [(balancer, scene) for balancer in BALANCERS for scene in SCENES]
    found = {}
    for served in spread(_serve, runs, jobs=jobs, backend=backend):
        found[served.balancer, served.scene] = served
        tell()
    return [found[run] for run in runs], {balancer: moved(balancer) for balancer in BALANCERS}


def _serve(run: tuple[str, str]) -> Served:
    return serve(*run)


def moved(balancer: str, seed: int = 0) -> float:
    """Which part of the keys goes to another node once there is one more."""
    few, more = ([_Seen(_Node(EventLoop(), number, SCENES["equal"])) for number in range(n)] for n in (3, 4))
    keys = [b"%d" % number for number in range(KEYS)]
    before, after = (
        _placed(BALANCERS[balancer](SeededRng(seed, "moved").unit), nodes, keys) for nodes in (few, more)
    )
    return sum(before[key] != after[key] for key in keys) / KEYS


def _placed(balancer: Balancer, nodes: list[_Seen], keys: list[bytes]) -> Mapping[bytes, str]:
    return {key: balancer.choose(nodes, key).name for key in keys}
