"""Running measurements for many plans and seeds in parallel worker processes."""

from collections.abc import Iterator, Sequence

from comity.measure.failover import (
    FAILURE_MODES,
    FailoverSummary,
    FailoverTrial,
    run_failover_trial,
    summarise_failovers,
)
from comity.measure.keyspaces import KeyspaceMode, Plan, RoundTripCounts, Run, count_round_trips, run
from comity.measure.results import Measurement, summarise
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.topologies import Topology
from comity.workers import Notify, Unfinished, silent, spread


class MeasurementFailed(Exception):
    """A simulation violated an invariant or failed to start, so it could not be measured."""


Outcome = tuple[int, RoundTripCounts | Run | str]
"""(plan index, result). A violation is returned as text, which can be passed between processes."""


def _run_task(task: tuple[int, Plan, int | None]) -> Outcome:
    """Run one plan with a seed, or count its round trips if the seed is None."""
    position, plan, seed = task
    try:
        return position, count_round_trips(plan.kind, plan.replicas) if seed is None else run(plan, seed)
    except ViolationFound as found:
        where = "while counting round trips" if seed is None else f"seed {seed}, {plan.topology.name}"
        return position, f"{plan.kind.name}, {where}: {found.kind}: {found.detail}"


def count_simulations(plans: Sequence[Plan], seeds: Sequence[int]) -> int:
    """Return the number of simulations that `measure_all` runs."""
    return len(plans) * (len(seeds) + 1)


def measure_all(
    plans: Sequence[Plan], seeds: Sequence[int], *, jobs: int, backend: str = "loky", notify: Notify = silent
) -> Iterator[Measurement | None]:
    """Yield None after each finished simulation, then one `Measurement` per plan, in the order of `plans`.

    Raises `MeasurementFailed` on a violation. If a simulation has no result, because it raised another
    exception or its workers were lost, skips its plan and raises `Unfinished` at the end.
    """
    rulers: dict[int, RoundTripCounts] = {}
    runs: dict[int, list[Run]] = {position: [] for position in range(len(plans))}
    tasks = [(position, plan, seed) for seed in (None, *seeds) for position, plan in enumerate(plans)]
    unfinished: Unfinished | None = None
    try:
        for position, found in spread(_run_task, tasks, jobs=jobs, backend=backend, notify=notify):
            if isinstance(found, str):
                raise MeasurementFailed(found)
            if isinstance(found, RoundTripCounts):
                rulers[position] = found
            else:
                runs[position].append(found)
            yield None
    except Unfinished as error:
        unfinished = error
    for position, plan in enumerate(plans):
        if position in rulers and len(runs[position]) == len(seeds):
            yield summarise(plan, rulers[position], runs[position])
    if unfinished is not None:
        raise unfinished


def _failover_trial(task: tuple[KeyspaceMode, Topology, int, str, int, int]) -> FailoverTrial:
    kind, topology, victim, way, seed, deadline_ms = task
    return run_failover_trial(kind, topology, victim, way, seed, deadline_ms=deadline_ms)


def count_failover_trials(kinds: Sequence[KeyspaceMode], topology: Topology, seeds: Sequence[int]) -> int:
    """Return the number of simulations that `measure_failovers` runs."""
    return len(kinds) * len(topology.nodes) * len(seeds) * len(FAILURE_MODES)


def measure_failovers(
    kinds: Sequence[KeyspaceMode],
    topology: Topology,
    seeds: Sequence[int],
    *,
    deadline_ms: int,
    jobs: int,
    backend: str = "loky",
    notify: Notify = silent,
) -> Iterator[FailoverTrial | list[FailoverSummary]]:
    """Yield each failover trial as it ends, then one list of summaries in the order of `kinds`.

    Raises `Unfinished`, without the summaries, if a trial raised an exception or its workers were lost.
    """
    tasks = [
        (kind, topology, victim, way, seed, deadline_ms)
        for kind in kinds
        for way in FAILURE_MODES
        for seed in seeds
        for victim in range(1, len(topology.nodes) + 1)
    ]
    hits: list[FailoverTrial] = []
    for each in spread(_failover_trial, tasks, jobs=jobs, backend=backend, notify=notify):
        hits.append(each)
        yield each
    order = [kind.name for kind in kinds]
    yield sorted(
        summarise_failovers(hits), key=lambda gap: (order.index(gap.kind), FAILURE_MODES.index(gap.way))
    )
