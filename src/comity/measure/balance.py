"""Measurement of how load is spread over a cluster with one slow node, before and after automatic
rebalancing.

Every node writes to a sharded keyspace at a steady rate. Load is measured with the balancer off, and again
after it has stopped making decisions or has run for `MAX_BALANCING_MS`. A node's work is its CPU time
multiplied by its speed.
"""

import msgspec

from comity.measure.clients import OK, WRITE, ProbeConnection, Sample
from comity.measure.keyspaces import KeyspaceMode, MeasuredCluster, settings_for
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.topologies import Topology
from comity.simulator.sim_profiles import NAME
from comity.simulator.workloads.clients import encode_command
from comity.units import MILLISECOND_NS

SLOW_NODE_SPEED = 1 / 3
"""Relative CPU speed of the last node. The others have speed 1."""
SHARDS = 16
REPLICAS = 3
"""Replicas per shard, or fewer if the cluster is smaller."""
KEYS = 512
PERIOD_MS = 50
"""Interval between writes on each node."""
SAMPLE_MS = 10_000
"""How long each measurement of the load lasts."""
QUIET_MS = 20_000
"""Rebalancing counts as finished after this long without a decision."""
MAX_BALANCING_MS = 300_000


class NodeLoad(msgspec.Struct, frozen=True, kw_only=True):
    """One node's load. `before` and `after` are its shares of the cluster's total work."""

    node: int
    speed: float
    before: float
    after: float
    busy_before: float
    busy_after: float
    """`busy_before` and `busy_after` are the node's CPU utilization, from 0 to 1."""


class BalanceResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one rebalancing measurement."""

    workers: list[NodeLoad]
    """The load of each node."""
    decisions: list[str]
    """The balancer's stated reason for each of its decisions."""
    took_ms: int
    """Time from enabling the balancer to its last decision."""


class _LoadedCluster(MeasuredCluster):
    """A simulated cluster with one slow node, under a constant write load."""

    def __init__(self, kind: KeyspaceMode, topology: Topology, seed: int) -> None:
        nodes = len(topology.nodes)
        settings = settings_for(
            topology,
            2_500,
            zones=topology.nodes,
            speeds=(*[1.0] * (nodes - 1), SLOW_NODE_SPEED),
            replicas=min(REPLICAS, nodes),
        )
        super().__init__(kind, topology, seed, settings)
        self.write_count = 0
        self.connections: dict[int, list[ProbeConnection]] = {node: [] for node in self.processes}

    def execute(self, *args: str | int) -> None:
        """Run a command on node 1 and wait for it. Raises `ViolationFound` if it fails or times out."""
        sample = Sample(kind=WRITE, node=1, key="", sent_ns=self.world.now_ns)
        ProbeConnection(self, 1, "").send(sample, encode_command(*args), _ignore)
        for _ in range(600):
            if sample.ended_ns >= 0:
                break
            self.pass_time(100)
        if sample.outcome != OK:
            answer = sample.answer or "no answer"
            raise ViolationFound("liveness", f"{' '.join(map(str, args))}: {answer}")

    def write(self, node: int) -> None:
        """Write the next key through `node`, and schedule the following write."""
        self.world.after(PERIOD_MS * MILLISECOND_NS, self.write, node)
        line = next((line for line in self.connections[node] if line.is_idle), None)
        if line is None:
            line = ProbeConnection(self, node, "")
            self.connections[node].append(line)
        self.write_count += 1
        key = f"{NAME}:{self.write_count % KEYS}"
        sample = Sample(kind=WRITE, node=node, key=key, sent_ns=self.world.now_ns)
        line.send(sample, encode_command("SET", key, self.write_count), _ignore)

    def measure_load(self) -> dict[int, tuple[float, float]]:
        """Run for `SAMPLE_MS`, and return each node's (share of the total work, CPU utilization)."""
        processors = {node: process.processor for node, process in self.processes.items()}
        found = {node: each for node, each in processors.items() if each is not None}
        before = {node: each.spent_ns for node, each in found.items()}
        self.pass_time(SAMPLE_MS)
        busy = {
            node: (each.spent_ns - before[node]) / SAMPLE_MS / MILLISECOND_NS for node, each in found.items()
        }
        done = {node: busy[node] * each.speed for node, each in found.items()}
        return {node: (done[node] / sum(done.values()), busy[node]) for node in found}


def balance(kind: KeyspaceMode, topology: Topology, seed: int) -> BalanceResult:
    """Measure the load before and after rebalancing for one seed. Raises `ViolationFound`."""
    cluster = _LoadedCluster(kind, topology, seed)
    cluster.boot_and_discover_zones()
    cluster.execute("CONFIG", "SET", "comity-balance", "no")
    cluster.boot_and_create_keyspace()
    cluster.execute("KEYSPACE", "ALTER", NAME, "SHARDS", SHARDS)
    for node in cluster.processes:
        cluster.world.after(PERIOD_MS * MILLISECOND_NS * node // len(cluster.processes), cluster.write, node)
    cluster.pass_time(SAMPLE_MS)
    before = cluster.measure_load()
    cluster.execute("CONFIG", "SET", "comity-balance", "yes")
    began_ns = last_ns = cluster.world.now_ns
    decided = 0
    while cluster.world.now_ns < min(
        last_ns + QUIET_MS * MILLISECOND_NS, began_ns + MAX_BALANCING_MS * MILLISECOND_NS
    ):
        cluster.pass_time(1_000)
        if len(cluster.catalogue().decisions) != decided:
            decided, last_ns = len(cluster.catalogue().decisions), cluster.world.now_ns
    after = cluster.measure_load()
    return BalanceResult(
        workers=[
            NodeLoad(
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
    """Do nothing on completion: the caller reads the sample directly, if at all."""
