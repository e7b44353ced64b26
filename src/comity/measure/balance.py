"""Who does the work of a cluster in which one node is slow: before it is balanced, and after.

A keyspace in many shards is written at a steady rate, at every node. First nothing may be moved; then the
cluster does what it thinks right, until it has decided nothing new for a while. What a node does is how long
its processor was busy, times its speed.
"""

from __future__ import annotations

import msgspec

from comity.measure.clients import OK, WRITE, Line, Sample
from comity.measure.keyspaces import MILLISECOND_NS, Kind, Measuring, settings_for
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.topologies import Topology
from comity.simulator.sim_profiles import NAME
from comity.simulator.workloads.clients import encode

SLOW = 1 / 3
"""The speed of the last node; the others have 1."""
SHARDS = 16
REPLICAS = 3
"""At most."""
KEYS = 512
PERIOD_MS = 50
"""Between two writes at one node."""
LOOK_MS = 10_000
QUIET_MS = 20_000
"""Who has decided nothing for so long is done."""
MOST_MS = 300_000


class Worker(msgspec.Struct, frozen=True, kw_only=True):
    """What one node does. Shares are of the work of all."""

    node: int
    speed: float
    before: float
    after: float
    busy_before: float
    busy_after: float
    """The part of its time that it works."""


class Balanced(msgspec.Struct, frozen=True, kw_only=True):
    """What came of it."""

    workers: list[Worker]
    decisions: list[str]
    """Why each group went where it is."""
    took_ms: int
    """From the first moment that something could be moved to the last decision."""


class _Balancing(Measuring):
    """A cluster with a keyspace that is written all the time."""

    def __init__(self, kind: Kind, topology: Topology, seed: int) -> None:
        nodes = len(topology.nodes)
        settings = settings_for(
            topology,
            2_500,
            zones=topology.nodes,
            speeds=(*[1.0] * (nodes - 1), SLOW),
            replicas=min(REPLICAS, nodes),
        )
        super().__init__(kind, topology, seed, settings)
        self.written = 0
        self.lines: dict[int, list[Line]] = {node: [] for node in self.processes}

    def tell(self, *words: str | int) -> None:
        """Have the first node carry out a command. Raises `ViolationFound` where it does not."""
        sample = Sample(kind=WRITE, node=1, key="", sent_ns=self.world.now_ns)
        Line(self, 1, "").ask(sample, encode(*words), _ignore)
        for _ in range(600):
            if sample.ended_ns >= 0:
                break
            self.pass_time(100)
        if sample.outcome != OK:
            answer = sample.answer or "no answer"
            raise ViolationFound("liveness", f"{' '.join(map(str, words))}: {answer}")

    def write(self, node: int) -> None:
        """One key after the other, at a steady rate."""
        self.world.after(PERIOD_MS * MILLISECOND_NS, self.write, node)
        line = next((line for line in self.lines[node] if line.free), None)
        if line is None:
            line = Line(self, node, "")
            self.lines[node].append(line)
        self.written += 1
        key = f"{NAME}:{self.written % KEYS}"
        sample = Sample(kind=WRITE, node=node, key=key, sent_ns=self.world.now_ns)
        line.ask(sample, encode("SET", key, self.written), _ignore)

    def work(self) -> dict[int, tuple[float, float]]:
        """By node, its share of the work of all for a while, and the part of its time that it worked."""
        processors = {node: process.processor for node, process in self.processes.items()}
        found = {node: each for node, each in processors.items() if each is not None}
        before = {node: each.spent_ns for node, each in found.items()}
        self.pass_time(LOOK_MS)
        busy = {
            node: (each.spent_ns - before[node]) / LOOK_MS / MILLISECOND_NS for node, each in found.items()
        }
        done = {node: busy[node] * each.speed for node, each in found.items()}
        return {node: (done[node] / sum(done.values()), busy[node]) for node in found}


def balance(kind: Kind, topology: Topology, seed: int) -> Balanced:
    """Measure one seed. Raises `ViolationFound`."""
    cluster = _Balancing(kind, topology, seed)
    cluster.settle()
    cluster.tell("CONFIG", "SET", "comity-balance", "no")
    cluster.begin()
    cluster.tell("KEYSPACE", "ALTER", NAME, "SHARDS", SHARDS)
    for node in cluster.processes:
        cluster.world.after(PERIOD_MS * MILLISECOND_NS * node // len(cluster.processes), cluster.write, node)
    cluster.pass_time(LOOK_MS)
    before = cluster.work()
    cluster.tell("CONFIG", "SET", "comity-balance", "yes")
    began_ns = last_ns = cluster.world.now_ns
    decided = 0
    while cluster.world.now_ns < min(
        last_ns + QUIET_MS * MILLISECOND_NS, began_ns + MOST_MS * MILLISECOND_NS
    ):
        cluster.pass_time(1_000)
        if len(cluster.catalogue().decisions) != decided:
            decided, last_ns = len(cluster.catalogue().decisions), cluster.world.now_ns
    after = cluster.work()
    return Balanced(
        workers=[
            Worker(
                node=node,
                speed=cluster.case.settings.speeds[node - 1],
                before=before[node][0],
                after=after[node][0],
                busy_before=before[node][1],
                busy_after=after[node][1],
            )
            for node in cluster.processes
        ],
        decisions=[reason for _, reason in cluster.catalogue().decisions],
        took_ms=(last_ns - began_ns) // MILLISECOND_NS,
    )


def _ignore(sample: Sample) -> None:
    """The sample itself is all there is."""
