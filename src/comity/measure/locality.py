"""Measurement of read and write latency from every node, for a keyspace with one replica per zone.

Nodes are labelled with their zones, so replicas are spread out and a node without one uses the nearest.
Clients on each node write, and read at every supported consistency level.
"""

from collections.abc import Sequence

import msgspec

from comity.measure.clients import OK, READ, Probes
from comity.measure.keyspaces import KeyspaceMode, MeasuredCluster, settings_for
from comity.simulator.runtime.topologies import Topology
from comity.simulator.sim_profiles import NAME
from comity.units import MILLISECOND_NS

PERIOD_MS = 100
DURATION_MS = 6_000


class NodeLatency(msgspec.Struct, frozen=True, kw_only=True):
    """The median latencies of one node's clients, in milliseconds, or -1 if no request succeeded."""

    node: int
    zone: str
    holds: bool
    """Whether the node has a replica in the run of at least one seed."""
    reads: dict[str, float]
    """Read latency by consistency level."""
    write: float


def measure_locality(kind: KeyspaceMode, topology: Topology, seeds: Sequence[int]) -> list[NodeLatency]:
    """Measure the latencies on every node, over all seeds. Raises `ViolationFound`."""
    took: dict[tuple[int, str], list[int]] = {}
    replicas: set[int] = set()
    for seed in seeds:
        cluster = _booted_cluster(kind, topology, seed)
        groups = cluster.catalogue().groups_of(NAME)
        replicas.update(node for group in groups for node in group.view.nodes)
        for level, probes in _run_probes(cluster, kind, len(topology.regions)).items():
            for sample in probes.samples:
                if sample.outcome == OK:
                    column = level if sample.kind == READ else ""
                    took.setdefault((sample.node, column), []).append(sample.took_ns)
    levels = _levels(kind, len(topology.regions))
    return [
        NodeLatency(
            node=node,
            zone=zone,
            holds=node in replicas,
            reads={level: _median_ms(took.get((node, level), [])) for level in levels},
            write=_median_ms(took.get((node, ""), [])),
        )
        for node, zone in enumerate(topology.nodes, 1)
    ]


def _booted_cluster(kind: KeyspaceMode, topology: Topology, seed: int) -> MeasuredCluster:
    settings = settings_for(topology, 2_500, zones=topology.nodes, replicas=len(topology.regions))
    cluster = MeasuredCluster(kind, topology, seed, settings)
    cluster.boot_and_discover_zones()
    cluster.boot_and_create_keyspace()
    return cluster


def _levels(kind: KeyspaceMode, replicas: int) -> tuple[str, ...]:
    promise = kind.guarantees(replicas)
    return promise.levels if promise is not None else (kind.level_of(replicas),)


def _run_probes(cluster: MeasuredCluster, kind: KeyspaceMode, replicas: int) -> dict[str, Probes]:
    """Run probes at every supported consistency level, and return them by level."""
    samples_by_node = {}
    for level in _levels(kind, replicas):
        probes = Probes(cluster, prefix=f"{NAME}:{level}.", level=level, keys=1)
        probes.writes_one_time_keys = False
        probes.start(PERIOD_MS * MILLISECOND_NS)
        samples_by_node[level] = probes
    cluster.pass_time(DURATION_MS)
    return samples_by_node


def _median_ms(took_ns: Sequence[int]) -> float:
    return sorted(took_ns)[len(took_ns) // 2] / MILLISECOND_NS if took_ns else -1.0
