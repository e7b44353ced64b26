"""Detection time, false positive rate and traffic of failure detectors."""

from collections.abc import Iterable, Sequence

import msgspec

from comity.detectors import Status
from comity.measure.detectors.links import Links
from comity.measure.detectors.scenarios import (
    CONTENDERS,
    CRASH,
    CRASH_FREE_SCENARIOS,
    Contender,
    NodeFaults,
    Scenario,
)
from comity.measure.detectors.world import DetectorCluster, StatusChange
from comity.replica import NodeId, SeededRng
from comity.units import HOUR_NS, MILLISECOND_NS, SECOND_NS

SIZES = (3, 10, 100, 300, 1000)
"""The cluster sizes that are measured by default."""
MAX_OBSERVERS, MAX_SUBJECTS = 40, 25
"""Sample sizes for false suspicions in all-to-all detectors: observers, and subjects per observer."""
MAX_VICTIMS = 10
"""Maximum crashed nodes per run whose links are simulated."""


class Quantiles(msgspec.Struct, frozen=True):
    """The median and 99th percentile of durations, by nearest rank."""

    median_ms: float
    p99_ms: float

    @classmethod
    def of(cls, times_ns: Iterable[int]) -> Quantiles:
        """Compute the quantiles of `times_ns`. Raises `ValueError` if it is empty."""
        ordered = sorted(times_ns)
        if not ordered:
            raise ValueError("no crash was detected, so detection time is unknown; run for longer")
        ranks = [ordered[-(-len(ordered) * percent // 100) - 1] / MILLISECOND_NS for percent in (50, 99)]
        return cls(*ranks)


class FalsePositives(msgspec.Struct, frozen=True):
    """Rates of wrongly declaring a peer suspect or dead, per observing node and hour, summed over its peers.

    `node_hours` is the observation time simulated. `messages` and `size` (bytes) are sent per node and
    second.
    """

    suspicions: float
    deaths: float
    node_hours: float
    messages: float
    size: float


class Row(msgspec.Struct, frozen=True):
    """The measurements of one detector at one cluster size."""

    detector: str
    nodes: int
    first: Quantiles
    """Time from a crash until the first node declares it dead."""
    everyone: Quantiles
    """Time from a crash until all surviving nodes have declared it dead."""
    crashes: int
    """Number of crashes measured."""
    missed: int
    """Number of crashes that some survivor had not detected by the end of the run."""
    messages: float
    size: float
    """Bytes in the `messages` sent per node and second without faults, excluding UDP headers."""
    wrong: dict[str, FalsePositives]
    """False positives by scenario name."""


class Effort(msgspec.Struct, frozen=True):
    """How much to simulate at one cluster size.

    Detection time is measured in `crash_runs` runs. Each crash-free scenario gets `runs` runs, whose length
    is `run_ns[scenario name]`.
    """

    crash_runs: int
    runs: int
    run_ns: dict[str, int]


CRASH_RUN_NS = 54 * SECOND_NS
"""Length of each run that measures detection time."""


WARMUP_NS = 18 * SECOND_NS
"""False positives count only from this time on, because no detector can time out much earlier. SWIM needs 17
s at 1,000 nodes.
"""


def effort(contender: Contender, nodes: int) -> Effort:
    """Return the number and length of the runs, a few node-hours in all: many runs of a small cluster, or one
    run of a large one.
    """
    run_s = (
        300 if nodes <= 30 else 120 if nodes <= 100 or contender.all_to_all else 50 if nodes <= 300 else 30
    )
    lengths = {each.name: max(run_s, 60 if each.slow else 0) * SECOND_NS for each in CRASH_FREE_SCENARIOS}
    return Effort(max(1, min(60, 400 // nodes)), max(1, min(8, 50 // nodes)), lengths)


def measure(
    sizes: Sequence[int] = SIZES, contenders: Sequence[Contender] = CONTENDERS, seed: int = 1
) -> list[Row]:
    """Measure each detector at each size, deterministically. All detectors get the same crashes and
    pauses.
    """
    return [_measure_one(contender, nodes, seed) for nodes in sizes for contender in contenders]


def _measure_one(contender: Contender, nodes: int, seed: int) -> Row:
    amount = effort(contender, nodes)
    first: list[int] = []
    everyone: list[int] = []
    crashes = 0
    for run in range(amount.crash_runs):
        found = detections(contender, CRASH, nodes, CRASH_RUN_NS, seed + run)
        crashes += len(found)
        first.extend(times[0] for times in found if times[0] is not None)
        everyone.extend(times[1] for times in found if times[1] is not None)
    messages, size = traffic(contender, nodes, seed)
    return Row(
        detector=contender.name,
        nodes=nodes,
        first=Quantiles.of(first),
        everyone=Quantiles.of(everyone),
        crashes=crashes,
        missed=crashes - len(everyone),
        messages=messages,
        size=size,
        wrong={
            each.name: false_positives(contender, each, nodes, amount.runs, amount.run_ns[each.name], seed)
            for each in CRASH_FREE_SCENARIOS
        },
    )


def detections(
    contender: Contender, scenario: Scenario, nodes: int, duration_ns: int, seed: int
) -> list[tuple[int | None, int | None]]:
    """Return, per crash, the nanoseconds until the first survivor and until all survivors declared it dead.

    None means never. For an all-to-all detector, at most `MAX_VICTIMS` crashes are measured.
    """
    if contender.all_to_all:
        links = Links(contender, scenario, nodes, duration_ns, seed)
        fates = links.faults
        victims = tuple(fates.crashes)[:MAX_VICTIMS]
        observers = [node for node in range(1, nodes + 1) if fates.survives(node)]
        seen = [each for observer in observers for each in links.simulate_observer(observer, victims)]
    else:
        world = DetectorCluster(contender, scenario, nodes, duration_ns, seed)
        fates = world.faults
        victims = tuple(fates.crashes)
        seen = world.simulate().seen
    return [_detection_delays(victim, fates, seen, nodes) for victim in victims]


def _detection_delays(
    victim: NodeId, fates: NodeFaults, seen: Sequence[StatusChange], nodes: int
) -> tuple[int | None, int | None]:
    """Return the first and last detection delay of one crash. A node already considered dead counts as 0."""
    survivors = sum(fates.survives(node) for node in range(1, nodes + 1))
    crash_ns = fates.crashes[victim]
    since: dict[NodeId, int] = {}
    for each in seen:
        if each.subject == victim and fates.survives(each.observer):
            if each.status is Status.DEAD:
                since.setdefault(each.observer, max(0, each.time_ns - crash_ns))
            else:
                since.pop(each.observer, None)
    if not since:
        return None, None
    return min(since.values()), max(since.values()) if len(since) == survivors else None


def traffic(
    contender: Contender, nodes: int, seed: int, duration_ns: int = 20 * SECOND_NS
) -> tuple[float, float]:
    """Return the messages and bytes sent per node and second without faults."""
    fault_free = Scenario(name="calm")
    if contender.all_to_all:
        messages, size = Links(contender, fault_free, nodes, duration_ns, seed).traffic()
    else:
        run = DetectorCluster(contender, fault_free, nodes, duration_ns, seed).simulate()
        messages, size = run.messages, run.size
    node_seconds = nodes * duration_ns / SECOND_NS
    return messages / node_seconds, size / node_seconds


def false_positives(
    contender: Contender, scenario: Scenario, nodes: int, runs: int, duration_ns: int, seed: int
) -> FalsePositives:
    """Measure how often healthy nodes are wrongly declared suspect or dead.

    If the scenario has a slow node, status changes that it observes or is the subject of are ignored.
    """
    suspicions = deaths = 0.0
    observed_ns = messages = size = 0
    for run in range(runs):
        if contender.all_to_all:
            links = Links(contender, scenario, nodes, duration_ns, seed + run)
            seen, weight, observers = _simulate_sampled_links(links, scenario, seed + run)
            sent, sent_bytes = links.traffic()
        else:
            world = DetectorCluster(contender, scenario, nodes, duration_ns, seed + run).simulate()
            seen, sent, sent_bytes = world.seen, world.messages, world.size
            weight, observers = 1.0, nodes - scenario.slow
        observed_ns += observers * (duration_ns - WARMUP_NS)
        messages += sent
        size += sent_bytes
        for each in seen:
            if each.time_ns < WARMUP_NS or (scenario.slow and 1 in (each.observer, each.subject)):
                continue
            if each.status is Status.SUSPECT:
                suspicions += weight
            elif each.status is Status.DEAD:
                deaths += weight
    hours = observed_ns / HOUR_NS
    seconds = runs * nodes * duration_ns / SECOND_NS
    return FalsePositives(suspicions / hours, deaths / hours, hours, messages / seconds, size / seconds)


def _simulate_sampled_links(
    links: Links, scenario: Scenario, seed: int
) -> tuple[list[StatusChange], float, int]:
    """Simulate a random sample of links.

    Return their status changes, the number of links that each sampled one stands for, and the number of
    observers.
    """
    stream = SeededRng(seed, f"sample {scenario.name} {links.nodes}")
    healthy = list(range(2 if scenario.slow else 1, links.nodes + 1))
    observers = sorted(stream.shuffled(healthy)[:MAX_OBSERVERS])
    seen: list[StatusChange] = []
    simulated = 0
    for observer in observers:
        others = [node for node in healthy if node != observer]
        subjects = stream.shuffled(others)[:MAX_SUBJECTS]
        simulated = len(subjects)
        seen.extend(links.simulate_observer(observer, sorted(subjects)))
    return seen, (len(healthy) - 1) / max(1, simulated), len(observers)
