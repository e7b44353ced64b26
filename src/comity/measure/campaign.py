"""Measuring over many processes: plans and seeds in, figures out."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from comity.measure.failover import WAYS, Gap, Hit, hit, summarise_gaps
from comity.measure.keyspaces import Kind, Plan, Ruler, Run, ruler, run
from comity.measure.results import Measured, summarise
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.topologies import Topology
from comity.workers import Tell, Unfinished, silent, spread


class Broken(Exception):
    """A simulation could not be measured, for it broke an invariant or never began; the text says which."""


Outcome = tuple[int, Ruler | Run | str]
"""Of a plan, by its position; of a violation its text, for that passes between processes."""


def _measured(task: tuple[int, Plan, int | None]) -> Outcome:
    """A plan, by its position, with a seed; or without one, on the ruler."""
    position, plan, seed = task
    try:
        return position, ruler(plan.kind, plan.replicas) if seed is None else run(plan, seed)
    except ViolationFound as found:
        where = "while counting round trips" if seed is None else f"seed {seed}, {plan.topology.name}"
        return position, f"{plan.kind.name}, {where}: {found.kind}: {found.detail}"


def tasks_of(plans: Sequence[Plan], seeds: Sequence[int]) -> int:
    """How many simulations it takes."""
    return len(plans) * (len(seeds) + 1)


def measure_all(
    plans: Sequence[Plan], seeds: Sequence[int], *, jobs: int, backend: str = "loky", tell: Tell = silent
) -> Iterator[Measured | None]:
    """None for each simulation that ended, then the figures of each plan in order.

    Raises `Broken`, and at the end `Unfinished` (see `spread`): the plans it concerns have no figures.
    """
    rulers: dict[int, Ruler] = {}
    runs: dict[int, list[Run]] = {position: [] for position in range(len(plans))}
    tasks = [(position, plan, seed) for seed in (None, *seeds) for position, plan in enumerate(plans)]
    unfinished: Unfinished | None = None
    try:
        for position, found in spread(_measured, tasks, jobs=jobs, backend=backend, tell=tell):
            if isinstance(found, str):
                raise Broken(found)
            if isinstance(found, Ruler):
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


def _hit(task: tuple[Kind, Topology, int, str, int, int]) -> Hit:
    kind, topology, victim, way, seed, deadline_ms = task
    return hit(kind, topology, victim, way, seed, deadline_ms=deadline_ms)


def hits_of(kinds: Sequence[Kind], topology: Topology, seeds: Sequence[int]) -> int:
    """How many simulations `gaps_all` takes."""
    return len(kinds) * len(topology.nodes) * len(seeds) * len(WAYS)


def gaps_all(
    kinds: Sequence[Kind],
    topology: Topology,
    seeds: Sequence[int],
    *,
    deadline_ms: int,
    jobs: int,
    backend: str = "loky",
    tell: Tell = silent,
) -> Iterator[Hit | list[Gap]]:
    """Each hit as it ends, then all gaps, in the order of the kinds. Raises `Unfinished` (see `spread`)."""
    tasks = [
        (kind, topology, victim, way, seed, deadline_ms)
        for kind in kinds
        for way in WAYS
        for seed in seeds
        for victim in range(1, len(topology.nodes) + 1)
    ]
    hits: list[Hit] = []
    for each in spread(_hit, tasks, jobs=jobs, backend=backend, tell=tell):
        hits.append(each)
        yield each
    order = [kind.name for kind in kinds]
    yield sorted(summarise_gaps(hits), key=lambda gap: (order.index(gap.kind), WAYS.index(gap.way)))
