"""A queueing simulation that compares client-side load balancers when one node is slow or fails.

Independent clients send Poisson traffic at 40 % of the capacity of three equal nodes. Each node serves its
queue in order, and reports its average latency with each reply.
"""

import math
from collections.abc import Callable, Mapping

import msgspec

from comity.placement.balancers import BALANCERS, Balancer
from comity.replica.rng import SeededRng
from comity.simulator.runtime.event_loop import EventLoop
from comity.units import MILLISECOND_NS
from comity.workers import spread

"""Nanoseconds per millisecond."""
CLIENTS = 16
NODES = 3
LOAD_FACTOR = 0.4
"""Offered load as a fraction of the nodes' full capacity."""
SERVICE_NS = 1 * MILLISECOND_NS
"""Mean service time of a request at speed 1."""
SLOW_NODE_SPEED = 1 / 3
DURATION_NS = 30_000 * MILLISECOND_NS
WARMUP_NS = 2_000 * MILLISECOND_NS
"""The initial period that the results leave out."""
EWMA_WEIGHT = 0.1
"""Weight of the newest sample in the moving average of latencies."""
BACKOFF_NS = 1_000 * MILLISECOND_NS
"""How long a client avoids a node that it could not reach."""
KEYS = 1_000

Speeds = Callable[[int], tuple[float, ...]]
"""A function from time to each node's speed, with 0 for a dead node."""

SCENARIOS: dict[str, Speeds] = {
    "equal": lambda _: (1, 1, 1),
    "one slow": lambda _: (1, 1, SLOW_NODE_SPEED),
    "slowing down": lambda now_ns: (
        1,
        1,
        max(SLOW_NODE_SPEED, 1 - (1 - SLOW_NODE_SPEED) * 2 * now_ns / DURATION_NS),
    ),
    "one dies": lambda now_ns: (1, 1, 1 if now_ns < DURATION_NS // 2 else 0),
}


class BalancerResult(msgspec.Struct, frozen=True, kw_only=True):
    """Throughput and latency of one balancer in one scenario."""

    balancer: str
    scene: str
    """The name of the scenario."""
    per_second: float
    """Requests completed per second."""
    median_ms: float
    p99_ms: float
    shares: tuple[float, ...]
    """The fraction of requests that each node served."""


class _Node:
    """A server with a single FIFO queue."""

    def __init__(self, world: EventLoop, number: int, speeds: Speeds) -> None:
        self.world, self.number, self.speeds = world, number, speeds
        self.answered_count = 0
        self.average_latency_ns = 0.0
        self._busy_until_ns = 0

    @property
    def speed(self) -> float:
        return self.speeds(self.world.now_ns)[self.number]

    def enqueue(self, cost: float, answer: Callable[[float], None]) -> None:
        """Queue a request, and call `answer` with the node's average latency when it has been served."""
        began_ns = max(self.world.now_ns, self._busy_until_ns)
        self._busy_until_ns = began_ns + int(cost * SERVICE_NS / self.speed)
        self.world.at(self._busy_until_ns, self._on_served, self.world.now_ns, answer)

    def _on_served(self, since_ns: int, answer: Callable[[float], None]) -> None:
        now_ns = self.world.now_ns
        self.average_latency_ns = ewma(self.average_latency_ns, now_ns - since_ns)
        self.answered_count += now_ns > WARMUP_NS
        answer(self.average_latency_ns)


def ewma(average: float, last: float) -> float:
    """Update an exponentially weighted moving average with the sample `last`."""
    return average + EWMA_WEIGHT * (last - average) if average else last


class _NodeView:
    """One client's view of a node, as passed to its balancer."""

    def __init__(self, node: _Node) -> None:
        self.node = node
        self.name = str(node.number)
        self.in_flight = 0
        self.observed_latency = self.reported_latency = 0.0
        self.avoid_until_ns = 0


class _Client:
    def __init__(self, world: EventLoop, nodes: list[_Node], balancer: Balancer, took: list[int]) -> None:
        self.world, self.balancer, self.latencies_ns = world, balancer, took
        self.node_views = [_NodeView(node) for node in nodes]

    def send(self, key: bytes, cost: float, since_ns: int) -> None:
        """Send a request to the node that the balancer chooses, retrying on another if it is dead."""
        now_ns = self.world.now_ns
        there = [each for each in self.node_views if each.avoid_until_ns <= now_ns]
        chosen = self.balancer.choose(there, key)
        if not chosen.node.speed:
            chosen.avoid_until_ns = now_ns + BACKOFF_NS
            self.send(key, cost, since_ns)
            return
        chosen.in_flight += 1

        def answered(takes: float) -> None:
            """Record the reply, in which the node reports its average latency `takes`."""
            chosen.in_flight -= 1
            chosen.reported_latency, chosen.observed_latency = (
                takes,
                ewma(chosen.observed_latency, self.world.now_ns - now_ns),
            )
            if since_ns > WARMUP_NS:
                self.latencies_ns.append(self.world.now_ns - since_ns)

        chosen.node.enqueue(cost, answered)


def simulate_balancer(balancer: str, scene: str, seed: int = 0) -> BalancerResult:
    """Simulate one balancer in one scenario, deterministically."""
    world = EventLoop()
    nodes = [_Node(world, number, SCENARIOS[scene]) for number in range(NODES)]
    took: list[int] = []
    clients = [
        _Client(world, nodes, BALANCERS[balancer](SeededRng(seed, f"client {number}").unit), took)
        for number in range(CLIENTS)
    ]
    draws = SeededRng(seed, "requests")
    pause_ns = SERVICE_NS / (LOAD_FACTOR * NODES)

    def come() -> None:
        """Send one request from a random client, and schedule the next arrival."""
        client = clients[draws.below(CLIENTS)]
        cost = -math.log(1 - draws.unit())
        client.send(b"%d" % int(KEYS * draws.unit()), cost, world.now_ns)
        world.after(int(-math.log(1 - draws.unit()) * pause_ns), come)

    come()
    world.run_until(DURATION_NS)
    took.sort()
    answered = sum(node.answered_count for node in nodes)
    return BalancerResult(
        balancer=balancer,
        scene=scene,
        per_second=len(took) / (DURATION_NS - WARMUP_NS) * 1e9,
        median_ms=took[len(took) // 2] / MILLISECOND_NS,
        p99_ms=took[99 * len(took) // 100] / MILLISECOND_NS,
        shares=tuple(node.answered_count / answered for node in nodes),
    )


def compare_balancers(
    on_progress: Callable[[], None], jobs: int, backend: str = "loky"
) -> tuple[list[BalancerResult], dict[str, float]]:
    """Run every balancer in every scenario, calling `on_progress` after each run.

    Return the results, and each balancer's share of keys that are remapped when a node joins.
    """
    runs = [(balancer, scene) for balancer in BALANCERS for scene in SCENARIOS]
    found = {}
    for result in spread(_simulate_pair, runs, jobs=jobs, backend=backend):
        found[result.balancer, result.scene] = result
        on_progress()
    return [found[run] for run in runs], {balancer: remapped_share(balancer) for balancer in BALANCERS}


def _simulate_pair(run: tuple[str, str]) -> BalancerResult:
    return simulate_balancer(*run)


def remapped_share(balancer: str, seed: int = 0) -> float:
    """Return the fraction of keys that a balancer sends to a different node after a fourth node joins."""
    few, more = (
        [_NodeView(_Node(EventLoop(), number, SCENARIOS["equal"])) for number in range(n)] for n in (3, 4)
    )
    keys = [b"%d" % number for number in range(KEYS)]
    before, after = (
        _node_by_key(BALANCERS[balancer](SeededRng(seed, "moved").unit), nodes, keys) for nodes in (few, more)
    )
    return sum(before[key] != after[key] for key in keys) / KEYS


def _node_by_key(balancer: Balancer, nodes: list[_NodeView], keys: list[bytes]) -> Mapping[bytes, str]:
    return {key: balancer.choose(nodes, key).name for key in keys}
