"""Measurement of a replication mode over a topology: without faults, during a partition, and after it heals.

Each seed simulates a full cluster with probes on every node (see `clients`) and one partition of a minority.
`results.summarise` aggregates the observations of several seeds. Round trips are counted separately, on an
idle cluster with uniform link delays and negligible disk and CPU time.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from comity.keyspaces.catalogue import Catalogue
from comity.measure.clients import OK, READ, SILENT, WRITE, Key, Probes, Sample
from comity.node.runtime.config import NodeLimits
from comity.protocols import load
from comity.replica import KeyedProtocol, Protocol
from comity.replica.guarantees import Guarantees
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.topologies import Topology, uniform
from comity.simulator.settings import Case, Settings
from comity.simulator.sim_profiles import NAME, TRIALS, Trial
from comity.simulator.simulation import create_keyspace
from comity.units import MILLISECOND_NS

CALIBRATION_DELAY_US = 20_000
"""One-way delay when counting round trips: small enough to trigger no retry, large enough to dwarf other
costs.
"""
CALIBRATION_ROUNDS = 3
"""The number of reads and of writes that are timed at each node, after one of each that is not."""
STEP_NS = 50 * MILLISECOND_NS

STEADY = "steady"
"""The phase of a run before the network partition."""
PARTITION = "partition"
"""The phase of a run during the network partition."""
AFTER = "after"
"""The phase of a run after the network partition has healed."""


class KeyspaceMode(msgspec.Struct, frozen=True, kw_only=True):
    """A keyspace configuration to measure: protocol, options and consistency level."""

    name: str
    replication: str
    options: dict[str, Any] = {}
    level: str = ""
    """The consistency level; empty for the strongest that the protocol supports with these options."""

    @property
    def protocol(self) -> Protocol | KeyedProtocol:
        """The protocol named by `replication`. Raises `KeyError` if there is none."""
        return load()[self.replication]

    def guarantees(self, replicas: int) -> Guarantees | None:
        """Return the guarantees that `comity explain` shows, or None if the protocol declares none."""
        protocol = self.protocol
        if protocol.promise is None:
            return None
        return protocol.promise(msgspec.convert(self.options, protocol.options, strict=False), replicas)

    def level_of(self, replicas: int) -> str:
        """Return the configured consistency level, or else the strongest supported one."""
        promise = self.guarantees(replicas)
        return self.level or (promise.levels[0] if promise is not None else "linearizable")


KEYSPACE_MODES = {
    name: KeyspaceMode(name=name, replication=trial.replication, options=trial.options, level=trial.level)
    for name, trial in TRIALS.items()
}


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a measurement. Durations are in milliseconds of virtual time."""

    kind: KeyspaceMode
    """The replication mode to measure."""
    topology: Topology
    period_ms: int = 100
    """Interval between reads, and between writes, on each node."""
    warm_ms: int = 2_000
    """Warm-up time, whose requests are not counted."""
    steady_ms: int = 6_000
    """Duration of the fault-free phase before the partition."""
    partition_ms: int = 12_000
    settle_ms: int = 5_000
    """Time that each side gets to detect the partition. Only later requests count towards `Side.settled`."""
    deadline_ms: int = 2_500
    """The nodes' request deadline."""
    after_ms: int = 40_000
    """Maximum time to wait for the replicas to converge after the partition heals."""
    keys: int = 3
    """Number of keys per writer."""

    @property
    def replicas(self) -> int:
        """The number of replicas, one on every node."""
        return len(self.topology.nodes)

    def minority_for_seed(self, seed: int) -> tuple[int, ...]:
        """Return the nodes to partition off. Successive seeds cycle through the topology's minorities."""
        candidates = self.topology.minorities()
        return candidates[seed % len(candidates)]


class Observation(msgspec.Struct, frozen=True, array_like=True):
    """The phase, outcome and latency of one probe request."""

    phase: str
    node: int
    minority: bool
    """Whether the request's node is on the minority side of the partition."""
    kind: str
    """`READ` or `WRITE`."""
    outcome: str
    since_us: int
    """The send time, relative to the start of the phase."""
    took_us: int
    """The latency, or -1 if the request got no reply."""
    age_us: int = 0
    behind: int = 0
    """For a stale read, the number of acknowledged versions missed. `age_us` is the age of the oldest of
    them.
    """


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements of one seed."""

    seed: int
    cut: tuple[int, ...]
    """The nodes that were partitioned off."""
    observations: list[Observation]
    converged_ms: float
    """Time from healing until all nodes kept returning the same value for every key, or -1 if they
    never did.
    """
    acknowledged: int
    """Number of writes that were acknowledged."""
    lost: int
    """Number of the `acknowledged` writes that are newer than the newest version that any node returned for
    their key at the end. Keys that are `unreadable` are not counted.
    """
    unreadable: int
    """Number of keys that no node could read at the end."""
    trace_hash: str
    simulated_ms: int


class RoundTripCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The median number of round trips of a read and of a write through each node, in order of node ID.

    The count is -1 for a node at which no such request succeeded.
    """

    reads: tuple[float, ...]
    writes: tuple[float, ...]


class MeasuredCluster(Cluster):
    """A simulated cluster with one keyspace under measurement, and no workload of its own."""

    def __init__(self, kind: KeyspaceMode, topology: Topology, seed: int, settings: Settings) -> None:
        case = Case(
            seed=seed, protocol="raft", nodes=len(topology.nodes), settings=settings, recovery_ms=20_000
        )
        super().__init__(case)
        self.trial = Trial(
            name=kind.name,
            replication=kind.replication,
            options=kind.options,
            level=kind.level_of(case.nodes),
            loses=True,
        )

    def boot_and_discover_zones(self, milliseconds: int = 3_000) -> None:
        """Boot the nodes, and let them learn each other's zones before any keyspace is created."""
        for process in self.processes.values():
            process.boot()
        self.pass_time(milliseconds)

    def catalogue(self) -> Catalogue:
        """Return the newest catalogue that any running node has."""
        hosts = [process.host for process in self.processes.values() if process.host is not None]
        return max((host.metadata_group.catalogue for host in hosts), key=lambda found: found.version)

    def boot_and_create_keyspace(self) -> None:
        """Boot the nodes, create the keyspace and let it settle. Raises `ViolationFound` if the creation
        fails.
        """
        for process in self.processes.values():
            process.boot()
        create_keyspace(self)
        self.pass_time(self.case.duration_ms)

    def pass_time(self, milliseconds: int) -> None:
        """Run the cluster for the given virtual time."""
        self.world.run_until(self.world.now_ns + milliseconds * MILLISECOND_NS)


def settings_for(topology: Topology, deadline_ms: int, **more: Any) -> Settings:
    """Return realistic settings for a topology, with production limits instead of the simulator's
    small ones.
    """
    bounds: dict[str, int] = msgspec.structs.asdict(NodeLimits())
    usual: dict[str, Any] = {
        "latencies_us": topology.latencies_us(),
        "jitter_us": 20,
        "loop_us": (20, 100),
        "fsync_us": (150, 400),
        "bounds": {**bounds, "request_deadline_ns": deadline_ms * MILLISECOND_NS},
    }
    return Settings(**{**usual, **more})


def run(plan: Plan, seed: int) -> Run:
    """Measure one seed. Raises `ViolationFound` if an invariant is violated."""
    settings = settings_for(plan.topology, plan.deadline_ms)
    cluster = MeasuredCluster(plan.kind, plan.topology, seed, settings)
    cluster.boot_and_create_keyspace()
    probes = Probes(cluster, prefix=f"{NAME}:", level="", keys=plan.keys)
    probes.writes_one_time_keys = False
    probes.start(plan.period_ms * MILLISECOND_NS)
    cluster.pass_time(plan.warm_ms)
    starts = {STEADY: cluster.world.now_ns}
    cluster.pass_time(plan.steady_ms - 1_000)
    probes.writes_one_time_keys = True
    cluster.pass_time(1_000)
    side = plan.minority_for_seed(seed)
    heal = cluster.network.partition(side)
    starts[PARTITION] = cluster.world.now_ns
    cluster.pass_time(plan.partition_ms)
    probes.writing = False
    heal()
    starts[AFTER] = cluster.world.now_ns
    converged_ms = _converge(cluster, probes, plan, starts[AFTER])
    lost, unreadable = _count_lost(cluster, probes, plan)
    acknowledged = sum(sample.kind == WRITE and sample.outcome == OK for sample in probes.samples)
    return Run(
        seed=seed,
        cut=side,
        observations=_observations_from_samples(plan, probes, side, starts),
        converged_ms=converged_ms,
        acknowledged=acknowledged,
        lost=lost,
        unreadable=unreadable,
        trace_hash=cluster.world.trace_hash(),
        simulated_ms=cluster.world.now_ns // MILLISECOND_NS,
    )


def _observations_from_samples(
    plan: Plan, probes: Probes, side: Sequence[int], starts: dict[str, int]
) -> list[Observation]:
    found = []
    for sample in probes.samples:
        if sample.sent_ns < starts[STEADY]:
            continue
        phase = max((phase for phase in starts if starts[phase] <= sample.sent_ns), key=starts.__getitem__)
        if phase == PARTITION and starts[AFTER] - sample.sent_ns < (plan.deadline_ms + 200) * MILLISECOND_NS:
            continue  # It may have succeeded only because the partition healed.
        if phase == STEADY and not 0 <= sample.ended_ns < starts[PARTITION]:
            continue  # The partition started before its reply.
        age_ns, behind = _staleness(probes, sample)
        found.append(
            Observation(
                phase=phase,
                node=sample.node,
                minority=sample.node in side,
                kind=sample.kind,
                outcome=sample.outcome,
                since_us=(sample.sent_ns - starts[phase]) // 1000,
                took_us=sample.took_ns // 1000 if sample.ended_ns >= 0 else -1,
                age_us=age_ns // 1000,
                behind=behind,
            )
        )
    return found


def _staleness(probes: Probes, sample: Sample) -> tuple[int, int]:
    """Return a read's (staleness in ns, number of missed versions), or zeros if it is fresh."""
    key = probes.keys_by_name.get(sample.key)
    if sample.kind != READ or sample.outcome != OK or key is None:
        return 0, 0
    return missed_versions(key, sample.sent_ns, sample.version)


def missed_versions(key: Key, requested_ns: int, seen: int) -> tuple[int, int]:
    """Return (age of the oldest in ns, count) of the acknowledged versions that a read missed.

    The read was sent at `requested_ns` and returned version `seen`.
    """
    newest = bisect_left(key.acknowledged, (requested_ns, 0))
    first = bisect_right(key.acknowledged, seen, key=lambda each: each[1])
    if first >= newest:
        return 0, 0
    return requested_ns - key.acknowledged[first][0], newest - first


def _converge(cluster: MeasuredCluster, probes: Probes, plan: Plan, healed_ns: int) -> float:
    """Wait until two successive reads of each key agree on all nodes. Return the time to converge in ms, or
    -1.

    Keys whose last write has an unknown outcome are not read.
    """
    limit = healed_ns + plan.after_ms * MILLISECOND_NS
    start = sum(sample.sent_ns < healed_ns for sample in probes.samples)
    while cluster.world.now_ns < limit:
        cluster.pass_time(50)
        names = [key.name for keys in probes.keys.values() for key in keys]
        reads = [sample for sample in probes.samples[start:] if sample.kind == READ]
        last: dict[tuple[int, str], list[Sample]] = {}
        for sample in reads:
            last.setdefault((sample.node, sample.key), []).append(sample)
        final = {
            name: {_stable_version(last.get((node, name), [])) for node in cluster.processes}
            for name in names
        }
        if all(len(shown) == 1 and -1 not in shown for shown in final.values()):
            late = [
                read.sent_ns for read in reads if read.outcome != SILENT and not _matches_final(read, final)
            ]
            return (max(late, default=healed_ns) - healed_ns) / MILLISECOND_NS
    return -1.0


def _stable_version(reads: Sequence[Sample]) -> int:
    """Return the version that the last two answered reads both returned, or -1."""
    versions = [read.version if read.outcome == OK else -1 for read in reads if read.outcome != SILENT][-2:]
    return versions[0] if len(versions) == 2 and versions[0] == versions[1] else -1


def _matches_final(read: Sample, final: dict[str, set[int]]) -> bool:
    return read.outcome == OK and (read.key not in final or read.version in final[read.key])


def _count_lost(cluster: MeasuredCluster, probes: Probes, plan: Plan) -> tuple[int, int]:
    """Return the number of lost writes and of unreadable keys; see `Run.lost` and `Run.unreadable`."""
    probes.reading = False
    _wait(cluster, plan, lambda: not probes.in_flight_count)
    wanted = [name for name, sample in probes.one_time_writes.items() if sample.outcome == OK]
    wanted += [key.name for key in probes.keys_by_name.values() if key.acknowledged]
    shown: dict[str, int] = {}
    for node in cluster.processes:  # One node at a time, because concurrent reads of a key may contend.
        samples = [probes.read_once(node, name) for name in wanted]
        _wait(cluster, plan, lambda awaited=samples: all(each.ended_ns >= 0 for each in awaited))  # type: ignore[misc]
        for sample in samples:
            if sample.outcome == OK:
                shown[sample.key] = max(sample.version, shown.get(sample.key, 0))
    lost = 0
    for name in wanted:
        if name not in shown:
            continue
        if name in probes.one_time_writes:
            lost += shown[name] < 1
        else:
            lost += sum(version > shown[name] for _, version in probes.keys_by_name[name].acknowledged)
    return lost, len(wanted) - len(shown)


def _wait(cluster: MeasuredCluster, plan: Plan, until: Callable[[], bool]) -> None:
    """Run until the condition holds, for at most slightly more than the request deadline."""
    limit = cluster.world.now_ns + (plan.deadline_ms + 500) * MILLISECOND_NS
    while cluster.world.now_ns < limit and not until():
        cluster.pass_time(50)


def count_round_trips(kind: KeyspaceMode, replicas: int) -> RoundTripCounts:
    """Count the round trips of reads and writes through each node, one request at a time."""
    topology = uniform(replicas, CALIBRATION_DELAY_US)
    settings = settings_for(
        topology,
        2_500,
        jitter_us=0,
        loop_us=(1, 2),
        fsync_us=(1, 2),
        drift_ppm=0,
    )
    cluster = MeasuredCluster(kind, topology, 1, settings)
    cluster.boot_and_create_keyspace()
    cluster.pass_time(1_000)
    probes = Probes(cluster, prefix=f"{NAME}:", level="", keys=1)
    probes.writes_one_time_keys = False
    took: dict[tuple[str, int], list[int]] = {}
    for number in range(CALIBRATION_ROUNDS + 1):
        for node in cluster.processes:
            for kind_of, ask in ((WRITE, probes.write), (READ, probes.read)):
                sample = ask(node)
                cluster.pass_time(CALIBRATION_DELAY_US * 2 * (replicas + 2) // 1000)
                if number and sample.outcome == OK:
                    took.setdefault((kind_of, node), []).append(sample.took_ns)
    return RoundTripCounts(
        reads=tuple(_round_trips(took.get((READ, node), [])) for node in cluster.processes),
        writes=tuple(_round_trips(took.get((WRITE, node), [])) for node in cluster.processes),
    )


def _round_trips(times_ns: Sequence[int]) -> float:
    """Return the median latency in round trips of the calibration links, or -1 if there is none."""
    if not times_ns:
        return -1.0
    middle = sorted(times_ns)[len(times_ns) // 2]
    return round(middle / (2 * CALIBRATION_DELAY_US * 1000), 2)
