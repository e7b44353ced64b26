"""Aggregation of measured runs into statistics, and comparison of those with a protocol's guarantees."""

from collections.abc import Callable, Iterable, Sequence

import msgspec

from comity.measure.clients import OK, READ, SILENT, WRITE
from comity.measure.keyspaces import PARTITION, STEADY, Observation, Plan, RoundTripCounts, Run
from comity.replica.guarantees import NO, SOME, YES, Guarantees

MINORITY = "minority"
MAJORITY = "majority"

ROUND_TRIP_SLACK = 0.2
"""How far a measured number of round trips may differ from the declared one."""
MIN_AVAILABILITY = 0.99
"""A side of a partition is available at this success rate or above, and unavailable at up to 1 minus this
rate.
"""
VIEW_CHANGE_MS = 3_000
"""Allowance for a view change: a second to suspect a node, one to elect a metadata leader, and two catalogue
updates.
"""
RETRY_MS = 1_000
"""Time after which a request sent to a failed leader is retried."""
MARGIN_MS = 500
"""The tolerance added to each time limit that a measurement is compared with."""


class RequestStats(msgspec.Struct, frozen=True, kw_only=True):
    """Availability, latency and staleness of a set of requests."""

    count: int
    available: float
    """Fraction of requests that succeeded."""
    refused: float
    """Fraction of requests that got an error or lost their connection, including those with an unknown
    outcome.
    """
    silent: float
    """Fraction of requests that got no reply."""
    median_ms: float
    p99_ms: float
    """The latencies cover successful requests only, and are -1 if there were none."""
    round_trips: float
    """Median latency of the successful requests, in units of the round trip from the request's node to its
    nearest majority; -1 if there were none.
    """
    stale: float = 0.0
    """Fraction of successful reads that missed a write acknowledged before they started."""
    age_ms: float = 0.0
    behind: int = 0
    """The most acknowledged versions that a read missed. `age_ms` is the greatest age of a missed version."""


class ReadWriteStats(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics of the reads and the writes of one location and phase."""

    reads: RequestStats
    writes: RequestStats


class Side(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics of one side of the partition."""

    whole: ReadWriteStats
    """Statistics over the whole partition."""
    settled: ReadWriteStats
    """Statistics after the side has had time to detect the partition."""
    runs: tuple[float, ...]
    """Each run's write success rate in the settled period."""
    first_answer_ms: float
    """Time from the partition until a read and a write had succeeded at every node of this side, in the worst
    run; -1 if that never happened in some run.
    """
    first_refusal_ms: float
    """Time from the partition to the earliest error reply; -1 if there was none."""
    slowest_refusal_ms: float
    """The longest latency of an error reply; -1 if there was none."""


class Measurement(msgspec.Struct, frozen=True, kw_only=True):
    """All statistics of one replication mode over one topology."""

    kind: str
    """The name of the replication mode."""
    replication: str
    level: str
    topology: str
    replicas: int
    seeds: int
    deadline_ms: int
    longest_round_trip_ms: float
    ruler: RoundTripCounts
    """The round trips per read and write, counted in a separate run with uniform link delays."""
    steady: ReadWriteStats
    """Statistics of the fault-free phase."""
    regions: dict[str, dict[str, ReadWriteStats]]
    """Statistics by region and situation: "steady" and, where measured, "minority" and "majority"."""
    minority: Side
    majority: Side
    converged_ms: float
    """The longest time to converge after healing, or -1 if some run never converged."""
    acknowledged: int
    """The number of acknowledged writes, summed over all runs."""
    lost: int
    """The most acknowledged writes lost in one run."""
    unreadable: int
    """The most keys that no node could read after healing in one run."""
    trace_hashes: tuple[str, ...]


def summarise(plan: Plan, ruler: RoundTripCounts, runs: Sequence[Run]) -> Measurement:
    """Aggregate the runs of one plan into statistics."""
    topology = plan.topology
    ordered = sorted(runs, key=lambda run: run.seed)
    everything = [each for run in ordered for each in run.observations]
    unit_us = {node: topology.majority_round_trip_us(node) for node in range(1, plan.replicas + 1)}

    def pair(chosen: Callable[[Observation], bool]) -> ReadWriteStats:
        """Return the statistics of the reads and of the writes that `chosen` selects."""
        found = [each for each in everything if chosen(each)]
        return ReadWriteStats(
            reads=_request_stats([each for each in found if each.kind == READ], unit_us),
            writes=_request_stats([each for each in found if each.kind == WRITE], unit_us),
        )

    regions: dict[str, dict[str, ReadWriteStats]] = {}
    for region in topology.regions:
        inside = topology.nodes_in(region)
        regions[region] = {STEADY: pair(lambda each, at=inside: each.phase == STEADY and each.node in at)}  # type: ignore[misc]
        for side in (MINORITY, MAJORITY):
            here = pair(
                lambda each, at=inside, side=side: (  # type: ignore[misc]
                    each.phase == PARTITION and each.node in at and each.minority == (side == MINORITY)
                )
            )
            if here.reads.count:
                regions[region][side] = here

    def side_of(minority: bool) -> Side:
        """Return the statistics of the minority or the majority side."""
        settled_us = plan.settle_ms * 1000

        def cut(each: Observation) -> bool:
            """Return True for a request that was sent on this side during the partition."""
            return each.phase == PARTITION and each.minority == minority

        refusals = [each for each in everything if cut(each) and each.outcome not in (OK, SILENT)]
        return Side(
            whole=pair(cut),
            settled=pair(lambda each: cut(each) and each.since_us >= settled_us),
            runs=tuple(
                _outcome_share(
                    [
                        each
                        for each in run.observations
                        if cut(each) and each.since_us >= settled_us and each.kind == WRITE
                    ],
                    OK,
                )
                for run in ordered
            ),
            first_answer_ms=_first_success_ms(ordered, cut),
            first_refusal_ms=min((each.since_us + each.took_us for each in refusals), default=-1000) / 1000,
            slowest_refusal_ms=max((each.took_us for each in refusals), default=-1000) / 1000,
        )

    converged = [run.converged_ms for run in ordered]
    return Measurement(
        kind=plan.kind.name,
        replication=plan.kind.replication,
        level=plan.kind.level_of(plan.replicas),
        topology=topology.name,
        replicas=plan.replicas,
        seeds=len(ordered),
        deadline_ms=plan.deadline_ms,
        longest_round_trip_ms=topology.longest_round_trip_us() / 1000,
        ruler=ruler,
        steady=pair(lambda each: each.phase == STEADY),
        regions=regions,
        minority=side_of(minority=True),
        majority=side_of(minority=False),
        converged_ms=-1.0 if min(converged) < 0 else max(converged),
        acknowledged=sum(run.acknowledged for run in ordered),
        lost=max(run.lost for run in ordered),
        unreadable=max(run.unreadable for run in ordered),
        trace_hashes=tuple(run.trace_hash for run in ordered),
    )


def _outcome_share(observations: Sequence[Observation], *outcomes: str) -> float:
    return sum(each.outcome in outcomes for each in observations) / len(observations) if observations else 0.0


def _request_stats(observations: Sequence[Observation], unit_us: dict[int, int]) -> RequestStats:
    """Aggregate observations. `unit_us` is each node's round-trip time to its nearest majority."""
    good = sorted((each for each in observations if each.outcome == OK), key=lambda each: each.took_us)
    silent = _outcome_share(observations, SILENT)
    available = _outcome_share(observations, OK)
    stale = [each for each in good if each.behind]
    units = sorted(each.took_us / unit_us[each.node] for each in good if unit_us[each.node])
    return RequestStats(
        count=len(observations),
        available=available,
        refused=max(0.0, 1.0 - available - silent) if observations else 0.0,
        silent=silent,
        median_ms=_percentile_ms(good, 50),
        p99_ms=_percentile_ms(good, 99),
        round_trips=round(units[(len(units) - 1) // 2], 2) if units else -1.0,
        stale=len(stale) / len(good) if good else 0.0,
        age_ms=max((each.age_us for each in stale), default=0) / 1000,
        behind=max((each.behind for each in stale), default=0),
    )


def _percentile_ms(ordered: Sequence[Observation], percent: int) -> float:
    """Return a nearest-rank percentile of latencies that are already sorted, or -1 if there are none."""
    return ordered[-(-len(ordered) * percent // 100) - 1].took_us / 1000 if ordered else -1.0


def _first_success_ms(runs: Iterable[Run], cut: Callable[[Observation], bool]) -> float:
    """Compute `Side.first_answer_ms` from the observations that `cut` selects."""
    worst = 0
    for run in runs:
        first: dict[tuple[int, str], int] = {}
        for each in run.observations:
            if cut(each):
                ended = each.since_us + each.took_us if each.outcome == OK else 1 << 62
                place = each.node, each.kind
                first[place] = min(first.get(place, 1 << 62), ended)
        worst = max([worst, *first.values()])
    return worst / 1000 if worst < 1 << 62 else -1.0


# -- comparison with the declared guarantees


def discrepancies(measured: Measurement, promise: Guarantees) -> list[str]:
    """Return a sentence for each measurement that contradicts the guarantees; [] if all agree."""
    found = [
        *_check_round_trips(measured, promise),
        *_check_availability(measured, promise),
        *_check_deadlines(measured),
        *_check_consistency(measured, promise),
    ]
    return [f"{measured.kind}, {measured.level}, {measured.topology}: {each}" for each in found]


def _check_round_trips(measured: Measurement, promise: Guarantees) -> Iterable[str]:
    service = promise.at(measured.level)
    for what, promised, counted in (
        ("read", service.read_round_trips, measured.ruler.reads),
        ("write", service.write_round_trips, measured.ruler.writes),
    ):
        low, high = promised
        if min(counted) < 0:
            yield f"a {what} got no reply although there were no faults"
        elif abs(min(counted) - low) > ROUND_TRIP_SLACK:
            yield f"a {what} should take {low:g} round trips at best; it took {min(counted):g}"
        elif max(counted) > high + ROUND_TRIP_SLACK:
            yield f"a {what} should take at most {high:g} round trips; it took {max(counted):g}"
    for what, figures in (("reads", measured.steady.reads), ("writes", measured.steady.writes)):
        if figures.available < MIN_AVAILABILITY:
            yield f"without faults only {figures.available:.1%} of the {what} succeeded"


def _check_availability(measured: Measurement, promise: Guarantees) -> Iterable[str]:
    for name, side, claim in (
        (MINORITY, measured.minority, promise.on_minority),
        (MAJORITY, measured.majority, promise.on_majority),
    ):
        for what, figures in (("reads", side.settled.reads), ("writes", side.settled.writes)):
            promised = claim(measured.level, measured.replicas, writes=what == "writes")
            if promised == YES and figures.available < MIN_AVAILABILITY:
                yield f"the {name} should serve {what}; {figures.available:.1%} succeeded"
            elif promised == NO and figures.available > 1 - MIN_AVAILABILITY:
                yield f"the {name} should reject {what}; {figures.available:.1%} succeeded"
            elif promised == SOME and what == "writes":
                mixed = [share for share in side.runs if 1 - MIN_AVAILABILITY < share < MIN_AVAILABILITY]
                if mixed:
                    yield f"a {name} should serve all {what} or none; in one run {mixed[0]:.1%} succeeded"
    available = promise.on_majority(measured.level, measured.replicas, writes=True) == YES
    limit = promise.failover_ns / 1e6 + (VIEW_CHANGE_MS if promise.control_group else 0)
    if promise.failover_ns or promise.control_group:
        limit += RETRY_MS
    limit += 4 * measured.longest_round_trip_ms + MARGIN_MS
    first = measured.majority.first_answer_ms
    if available and not 0 <= first <= limit:
        yield f"the majority should fail over within about {limit:.0f} ms; it took {first:.0f} ms"


def _check_deadlines(measured: Measurement) -> Iterable[str]:
    for name, side in ((MINORITY, measured.minority), (MAJORITY, measured.majority)):
        silent = max(side.whole.reads.silent, side.whole.writes.silent)
        if silent:
            yield f"{silent:.1%} of the requests on the {name} side got no reply"
        if side.slowest_refusal_ms > measured.deadline_ms + MARGIN_MS:
            yield (
                f"every request should get a reply within {measured.deadline_ms} ms; a rejection by the "
                f"{name} took {side.slowest_refusal_ms:.0f} ms"
            )


def _check_consistency(measured: Measurement, promise: Guarantees) -> Iterable[str]:
    service = promise.at(measured.level)
    places = (
        ("without faults", measured.steady),
        ("on the minority side", measured.minority.whole),
        ("on the majority side", measured.majority.whole),
    )
    for where, pair in places:
        if pair.reads.stale and not service.stale:
            yield (
                f"no read should be stale; {where} {pair.reads.stale:.1%} were, by up to "
                f"{pair.reads.age_ms:.0f} ms and {pair.reads.behind} versions"
            )
    if measured.unreadable:
        yield f"after healing {measured.unreadable} keys could not be read at any node within the deadline"
    if measured.lost and not promise.loses:
        yield f"no acknowledged write should be lost; {measured.lost} were"
    elif promise.loss_entries and measured.lost > promise.loss_entries:
        yield f"at most {promise.loss_entries} acknowledged writes may be lost; {measured.lost} were"
    limit = promise.convergence_ns / 1e6 + (VIEW_CHANGE_MS if promise.control_group else 0)
    limit += 8 * measured.longest_round_trip_ms + MARGIN_MS
    if not 0 <= measured.converged_ms <= limit:
        took = f"it took {measured.converged_ms:.0f} ms" if measured.converged_ms >= 0 else "they never did"
        yield f"replicas should converge within about {limit:.0f} ms of healing; {took}"
