"""Many seeds over many processes: what is run, where, and what it adds up to."""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Iterator, Sequence
from functools import cache, partial
from typing import Any

import msgspec

from comity.simulator.coverage import Confidence, Coverage, Covered
from comity.simulator.errors import Violation
from comity.simulator.generate import case_of, mutant_case, run_case, with_liars
from comity.simulator.mutants import mutant_named
from comity.simulator.plugins import include
from comity.simulator.scenario import Choice
from comity.simulator.settings import Case
from comity.simulator.sim_profiles import Trial, trial_of
from comity.simulator.simulation import Result
from comity.workers import Tell, silent, spread

COLLECT_EVERY = 50_000
"""Objects made between two collections of garbage."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """Which case a seed becomes."""

    protocol: str = "raft"
    source: str = ""
    """See `Case.source`."""
    nodes: int = 5
    duration_ms: int = 8_000
    per_second: int = 50
    mutant: str = ""
    """The name of a deliberate bug, whose own mixture of faults is used then."""
    bug: bool = True
    """False runs that mixture without the bug. A mutant has nodes, duration and rate of its own."""
    liars: int = 0
    lies: tuple[str, ...] = ()
    """See `with_liars`."""
    mixed: bool = False
    """Whether every case has nodes of two versions, see `versions`."""
    choice: Choice = Choice()

    @property
    def trial(self) -> Trial:
        """The keyspace that is tried."""
        include(self.source)
        mutant = mutant_named(self.mutant) if self.mutant else None
        return trial_of((mutant.trial or mutant.protocol) if mutant else self.protocol)

    def case(self, seed: int) -> Case:
        """The case of a seed; the same for ever. Raises `KeyError` for an unknown mutant."""
        include(self.source)
        if not self.mutant:
            case = case_of(
                seed,
                nodes=self.nodes,
                duration_ms=self.duration_ms,
                per_second=self.per_second,
                protocol=self.protocol,
                mixed=self.mixed,
            )
            return self.choice.applied(with_liars(case, self.liars, self.lies))
        case = self.choice.applied(mutant_case(mutant_named(self.mutant), seed))
        return case if self.bug else msgspec.structs.replace(case, mutant="")


class Summary(msgspec.Struct, kw_only=True):
    """What many simulations came to."""

    cores: int = 1
    seeds: int = 0
    """How many have a result."""
    failures: dict[int, Violation] = {}
    """The violation of each seed that had one."""
    lost: dict[int, str] = {}
    """Why each of the others has no result."""
    account: dict[str, list[list[int]]] = {}
    """Every seed that was asked for, in ranges [first, last]: passed, failed, lost or not_run."""
    simulated_ms: int = 0
    wall_ns: int = 0
    """From the first seed to the last; of plans that ran side by side, the share of this one."""
    cpu_ns: int = 0
    """The processor time of the simulations, over all cores."""
    events: int = 0
    elections: int = 0
    entries: int = 0
    messages: int = 0
    restarts: int = 0
    refused_logs: int = 0
    unknown_keys: int = 0
    """How many keys the checker gave up on."""
    operations: dict[str, int] = {}
    faults: dict[str, int] = {}
    covered: Covered = msgspec.field(default_factory=Covered)
    protocol: str = ""
    """Whose mutants are the yardstick."""

    def add(self, result: Result, cpu_ns: int) -> None:
        """One more seed. The order in which seeds arrive makes no difference."""
        self.seeds += 1
        if result.violation is not None:
            self.failures = dict(sorted({**self.failures, result.seed: result.violation}.items()))
        self.cpu_ns += cpu_ns
        for name in ("simulated_ms", "events", "elections", "entries", "messages", "restarts"):
            setattr(self, name, getattr(self, name) + getattr(result, name))
        self.refused_logs += result.refused_logs
        self.unknown_keys += result.unknown_keys
        self.operations = _sum(self.operations, result.operations)
        self.faults = _sum(self.faults, result.faults)
        self.covered.add(result)

    def settle(self, asked: range, done: set[int]) -> None:
        """Draw up the account. done: the seeds that results named."""
        self.account = {"passed": [], "failed": [], "lost": [], "not_run": []}
        for seed in asked:
            if seed in done:
                ranges = self.account["failed" if seed in self.failures else "passed"]
            else:
                ranges = self.account["lost" if seed in self.lost else "not_run"]
            if ranges and ranges[-1][1] == seed - 1:
                ranges[-1][1] = seed
            else:
                ranges.append([seed, seed])

    @property
    def passed(self) -> int:
        """Seeds without a violation."""
        return self.seeds - len(self.failures)

    @property
    def speed(self) -> float:
        """Simulated seconds per wall second and core."""
        return self.simulated_ms * 1e6 / (self.wall_ns * self.cores) if self.wall_ns else 0.0

    @property
    def confidence(self) -> Confidence:
        """How sure these seeds make one. A seed that has no verdict may have failed."""
        doubtful = self.failures or self.lost or self.unknown_keys or not self.operations.get("ok")
        return self.covered.confidence(self.protocol, bool(doubtful))

    def to_json(self) -> dict[str, Any]:
        """For programs."""
        words: dict[str, Any] = msgspec.to_builtins(self)
        words["failures"] = [
            {"seed": seed, **msgspec.to_builtins(violation)} for seed, violation in self.failures.items()
        ]
        del words["covered"]
        words["confidence"] = msgspec.to_builtins(self.confidence)
        words["passed"] = self.passed
        words["simulated_seconds_per_wall_second_and_core"] = round(self.speed, 2)
        return words


def _sum(total: dict[str, int], more: dict[str, int]) -> dict[str, int]:
    keys = sorted({*total, *more})
    return {key: total.get(key, 0) + more.get(key, 0) for key in keys}


def cores() -> int:
    """How many processes can run at once here."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


@cache
def _collect_seldom() -> None:
    """Once in every process: a simulation makes many objects and leaves few cycles."""
    gc.freeze()
    gc.set_threshold(COLLECT_EVERY, 20, 50)


def run_seed(plan: Plan, seed: int) -> tuple[Result, int]:
    """One task: (result, CPU nanoseconds)."""
    _collect_seldom()
    before = time.process_time_ns()
    coverage = Coverage()
    result = coverage.added_to(run_case(plan.case(seed), coverage.attach))
    return result, time.process_time_ns() - before


def campaign(
    plan: Plan, seeds: Sequence[int], *, jobs: int, backend: str = "loky", tell: Tell = silent
) -> Iterator[tuple[Result, int]]:
    """(result, CPU nanoseconds) of every seed, as they come, in no particular order: see `spread`."""
    return spread(partial(run_seed, plan), seeds, jobs=jobs, backend=backend, tell=tell)


def campaigns(
    plans: Sequence[Plan], seeds: Sequence[int], *, jobs: int, backend: str = "loky", tell: Tell = silent
) -> Iterator[tuple[int, Result, int]]:
    """`campaign` for several plans, with the place of its plan before each result. They take turns, so that
    the pace so far tells the end, and all have got equally far when it is interrupted."""
    tasks = [(place, seed) for seed in seeds for place in range(len(plans))]
    return spread(partial(_run_among, plans), tasks, jobs=jobs, backend=backend, tell=tell)


def _run_among(plans: Sequence[Plan], task: tuple[int, int]) -> tuple[int, Result, int]:
    return task[0], *run_seed(plans[task[0]], task[1])


class MutantSearch(msgspec.Struct, frozen=True, kw_only=True):
    """What became of one mutant."""

    mutant: str
    seed: int | None
    """The first that caught it, None where it survived."""
    violation: Violation | None
    seeds: int
    """How many were run."""
    healthy: dict[int, Violation] = {}
    """The seeds on which its mixture of faults failed although the bug was not there; must be empty."""
    simulated_ms: int = 0


def hunt(
    mutant: str, *, first: int = 0, seeds: int = 300, healthy: int = 3, source: str = ""
) -> MutantSearch:
    """Run a mutant seed by seed until it is caught, and its world without the bug for a few seeds."""
    simulated_ms = 0
    wrong: dict[int, Violation] = {}
    sound = Plan(mutant=mutant, bug=False, source=source)
    for seed in range(first, first + healthy):
        result = run_case(sound.case(seed))
        simulated_ms += result.simulated_ms
        if result.violation is not None:
            wrong[seed] = result.violation
    plan = Plan(mutant=mutant, source=source)
    for seed in range(first, first + seeds):
        result = run_case(plan.case(seed))
        simulated_ms += result.simulated_ms
        if result.violation is not None:
            return MutantSearch(
                mutant=mutant,
                seed=seed,
                violation=result.violation,
                seeds=seed - first + 1,
                healthy=wrong,
                simulated_ms=simulated_ms,
            )
    return MutantSearch(
        mutant=mutant, seed=None, violation=None, seeds=seeds, healthy=wrong, simulated_ms=simulated_ms
    )


def hunts(
    mutants: Sequence[str],
    *,
    jobs: int,
    backend: str = "loky",
    first: int = 0,
    seeds: int = 300,
    source: str = "",
    tell: Tell = silent,
) -> Iterator[MutantSearch]:
    """`hunt` for each of several mutants, in parallel, as they end: see `spread`."""
    task = partial(hunt, first=first, seeds=seeds, source=source)
    return spread(task, mutants, jobs=jobs, backend=backend, tell=tell)


Hunt = MutantSearch  # The name of earlier releases.
