"""Measurement of failover time: one node is killed while clients keep writing through the others.

Each client writes in a closed loop, alternating between its own key and a shared one. The failover time (gap)
is the longest that any client goes without an acknowledgement, from its last one before the kill to the end
of the trial.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise

import msgspec

from comity.measure.clients import OK, WRITE, ProbeConnection, Sample
from comity.measure.keyspaces import KeyspaceMode, MeasuredCluster, settings_for
from comity.replica import SeededRng
from comity.simulator.runtime.topologies import Topology
from comity.simulator.sim_profiles import NAME
from comity.simulator.workloads.clients import encode_command
from comity.units import MILLISECOND_NS

PROCESS = "process"
"""Failure mode in which the process is killed, and its kernel resets the connections."""
MACHINE = "machine"
"""Failure mode in which the machine vanishes without resetting any connection."""
FAILURE_MODES = (PROCESS, MACHINE)

PAUSE_NS = 10 * MILLISECOND_NS
"""A client's pause between a reply and its next write."""


class FailoverTrial(msgspec.Struct, frozen=True, kw_only=True):
    """The result of killing one node in one simulation."""

    kind: str
    """The name of the replication mode."""
    way: str
    """The failure mode: "process" or "machine"."""
    seed: int
    victim: int
    """The ID of the killed node."""
    gap_ms: float
    """The longest time that any client went without an acknowledged write, from its last one before the
    failure to the end of the trial.
    """
    usual_ms: float
    """The median interval between acknowledgements before the failure, or -1 if there was none."""
    errors: int
    """Number of writes in the whole trial, including its warm-up, that failed or had an unknown outcome."""


class FailoverSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Failover times over all trials of one replication mode and failure mode."""

    kind: str
    """The name of the replication mode."""
    way: str
    """The failure mode: "process" or "machine"."""
    worst_ms: float
    median_ms: float
    usual_ms: float
    """The median, over the trials, of the interval between acknowledgements before the failure."""
    victims: dict[int, float]
    """The longest gap for each killed node."""
    hits: int
    """The number of trials."""


class _Writer:
    """A client that writes through one node in a closed loop, and records when its writes are
    acknowledged.
    """

    def __init__(self, cluster: MeasuredCluster, node: int) -> None:
        self.cluster = cluster
        self.node = node
        self.connection = ProbeConnection(cluster, node, "")
        self.count = 0
        """The number of writes sent."""
        self.errors = 0
        self.acknowledged_ns: list[int] = []

    def write(self) -> None:
        self.count += 1
        key = f"{NAME}:all" if self.count % 2 else f"{NAME}:own{self.node}"
        sample = Sample(kind=WRITE, node=self.node, key=key, sent_ns=self.cluster.world.now_ns)
        self.connection.send(sample, encode_command("SET", key, self.count), self._on_write_finished)

    def _on_write_finished(self, sample: Sample) -> None:
        if sample.outcome == OK:
            self.acknowledged_ns.append(sample.ended_ns)
        else:
            self.errors += 1
        self.cluster.world.after(PAUSE_NS, self.write)


def run_failover_trial(
    kind: KeyspaceMode,
    topology: Topology,
    victim: int,
    way: str,
    seed: int,
    *,
    deadline_ms: int = 5_000,
    watch_ms: int = 4_000,
) -> FailoverTrial:
    """Kill node `victim` in the failure mode `way`, and measure the write outage on the other nodes."""
    cluster = MeasuredCluster(kind, topology, seed, settings_for(topology, deadline_ms))
    cluster.boot_and_create_keyspace()
    writers = [_Writer(cluster, node) for node in cluster.processes if node != victim]
    for writer in writers:
        writer.write()
    cluster.pass_time(1_000)
    began_ns = cluster.world.now_ns
    cluster.pass_time(500 + SeededRng(seed, "kill").below(200))
    killed_ns = cluster.world.now_ns
    if way == PROCESS:
        cluster.processes[victim].crash()
    else:
        cluster.network.partition([victim])
    cluster.pass_time(watch_ms)
    usual: list[int] = []
    longest = 0
    for writer in writers:
        times = [time for time in writer.acknowledged_ns if time >= began_ns]
        usual += [later - time for time, later in pairwise(times) if later <= killed_ns]
        since = [time for time in times if time > killed_ns]
        last = max((time for time in times if time <= killed_ns), default=began_ns)
        edges = [last, *since, cluster.world.now_ns]
        longest = max(longest, *(later - time for time, later in pairwise(edges)))
    return FailoverTrial(
        kind=kind.name,
        way=way,
        seed=seed,
        victim=victim,
        gap_ms=longest / MILLISECOND_NS,
        usual_ms=sorted(usual)[len(usual) // 2] / MILLISECOND_NS if usual else -1.0,
        errors=sum(writer.errors for writer in writers),
    )


def summarise_failovers(hits: Iterable[FailoverTrial]) -> list[FailoverSummary]:
    """Group trials by replication mode and failure mode, and summarize each group."""
    found: dict[tuple[str, str], list[FailoverTrial]] = {}
    for each in sorted(hits, key=lambda each: (each.seed, each.victim)):
        found.setdefault((each.kind, each.way), []).append(each)
    return [_summarise(kind, way, each) for (kind, way), each in found.items()]


def _summarise(kind: str, way: str, hits: Sequence[FailoverTrial]) -> FailoverSummary:
    gaps = sorted(each.gap_ms for each in hits)
    usual = sorted(each.usual_ms for each in hits)
    victims: dict[int, float] = {}
    for each in sorted(hits, key=lambda each: (each.victim, each.gap_ms)):
        victims[each.victim] = each.gap_ms
    return FailoverSummary(
        kind=kind,
        way=way,
        worst_ms=gaps[-1],
        median_ms=gaps[len(gaps) // 2],
        usual_ms=usual[len(usual) // 2],
        victims=victims,
        hits=len(hits),
    )
