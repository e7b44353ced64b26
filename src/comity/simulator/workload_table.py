"""The table of the workloads that a seed runs after its basic case, or instead of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from msgspec import structs

from comity.keyspaces.catalogue import ENGINE
from comity.simulator.attachments.plan import attachment_case, fewer_owners
from comity.simulator.attachments.simulation import AttachmentSimulation
from comity.simulator.bystanders.plan import bystander_case
from comity.simulator.bystanders.reductions import fewer_operations
from comity.simulator.bystanders.simulation import BystanderSimulation
from comity.simulator.combined.plan import combined_case, fewer_actions
from comity.simulator.combined.simulation import CombinedSimulation
from comity.simulator.crowds.plan import crowd_case
from comity.simulator.crowds.simulation import CrowdSimulation
from comity.simulator.faults.steps.plan import with_failed_steps
from comity.simulator.load.plan import load_case
from comity.simulator.load.reductions import less_traffic
from comity.simulator.load.simulation import LoadSimulation
from comity.simulator.logs.plan import log_case
from comity.simulator.lookalikes.plan import fewer_pairs, lookalike_case
from comity.simulator.lookalikes.simulation import LookalikeSimulation
from comity.simulator.messages.plan import fewer_troubles, message_case
from comity.simulator.messages.simulation import MessageSimulation
from comity.simulator.modes.plan import MODES, mode_case
from comity.simulator.modes.simulation import mode_simulation
from comity.simulator.mutants import Mutant
from comity.simulator.queues.plan import fewer_workers, queue_case
from comity.simulator.queues.simulation import QueueSimulation
from comity.simulator.rewinds.plan import rewind_case
from comity.simulator.rewinds.simulation import RewindSimulation
from comity.simulator.rollbacks.plan import rollback_case
from comity.simulator.rollbacks.simulation import RollbackSimulation
from comity.simulator.rounds import reductions as rounds
from comity.simulator.rounds.backend_plan import backend_case
from comity.simulator.rounds.deployments import with_deployment
from comity.simulator.rounds.plan import (
    PROTOCOLS,
    generated_case,
    with_long_requests,
    with_slow_hardware,
    with_suitable_faults,
)
from comity.simulator.rounds.simulation import RoundsSimulation
from comity.simulator.sentinels.plan import fewer_changes, sentinel_case
from comity.simulator.sentinels.simulation import SentinelSimulation
from comity.simulator.settings import Case
from comity.simulator.sim_profiles import RAFT
from comity.simulator.simulation import Result, Simulation
from comity.simulator.sweeps.plan import sweep_case
from comity.simulator.sweeps.simulation import SweepSimulation

Reduction = Callable[[Case, Result], Iterator[Case]]
"""A function that yields smaller candidates, given a failing case and its result."""
ShrinkStep = Reduction | Literal["faults", "settings"]
"""A workload's own reduction, or one that the shrinker has for all: fewer faults, or milder settings."""


class Parameters(NamedTuple):
    """What a `campaign.Plan` asks of a case. `mixed` is None if it forbids rolling upgrades."""

    protocol: str
    duration_ms: int
    mixed: bool | None
    feeds: bool
    searches: bool


@dataclass(frozen=True, kw_only=True)
class Workload:
    """How to select, generate, run and shrink the cases of one workload."""

    name: str
    option: str
    """The field of `Plan` and of `Mutant`, and the option of `comity simulate`, that select it."""
    protocols: tuple[str, ...]
    case: Callable[[int, Parameters], Case]
    mutant_case: Callable[[int, Mutant], Case]
    owns: Callable[[Case], object]
    """Returns a true value for the cases of this workload, unless an earlier entry owns them."""
    simulation: Callable[[Case], Simulation]
    violation_flags: tuple[str, ...]
    """The fields of `Violation` that say that this workload has found it, the most specific last."""
    reductions: tuple[ShrinkStep, ...] = ()
    """Without any, its cases are shrunk like basic ones."""
    follows_if: tuple[str, ...] = ("also",)
    """The values of its option with which it runs after a seed's first case."""
    every_seeds: int = 1
    """It does so in one of this many seeds."""
    fit_faults: Callable[[Case], Case] | None = None
    """Adapts the faults that a user has chosen. Without it, a choice only removes planned faults."""


def _varied_rounds(seed: int, asked: Parameters) -> Case:
    case = generated_case(seed, asked.protocol, asked.duration_ms, asked.mixed, asked.feeds, asked.searches)
    return with_failed_steps(with_long_requests(with_slow_hardware(with_deployment(case))))


def _varied_backend(seed: int, asked: Parameters) -> Case:
    return with_failed_steps(with_long_requests(backend_case(seed, asked.duration_ms, asked.mixed)))


def _round_reductions(*of_steps: Reduction) -> tuple[ShrinkStep, ...]:
    return (
        rounds.fewer_rounds,
        "faults",
        rounds.fewer_sessions,
        *of_steps,
        rounds.fewer_thresholds,
        "settings",
    )


_TABLE = (
    Workload(
        name="backend",
        option="generated",
        protocols=(ENGINE,),
        case=_varied_backend,
        mutant_case=lambda seed, mutant: backend_case(seed, mutant.duration_ms, None),
        owns=lambda case: case.rounds and case.settings.backend,
        simulation=RoundsSimulation,
        violation_flags=("is_generated", "is_backend"),
        reductions=_round_reductions(rounds.simpler_steps, rounds.less_setup),
        follows_if=("also", "only"),
    ),
    Workload(
        name="modes",
        option="generated",
        protocols=MODES,
        case=lambda seed, asked: mode_case(seed, asked.protocol, asked.duration_ms, asked.mixed),
        mutant_case=lambda seed, mutant: mode_case(seed, mutant.protocol),
        owns=lambda case: case.rounds and case.protocol in MODES,
        simulation=mode_simulation,
        violation_flags=("is_generated",),
        reductions=_round_reductions(rounds.fewer_steps),
        follows_if=(),
    ),
    Workload(
        name="generated",
        option="generated",
        protocols=PROTOCOLS,
        case=_varied_rounds,
        mutant_case=lambda seed, mutant: generated_case(
            seed, mutant.protocol, feeds=mutant.feeds, searches=mutant.searches
        ),
        owns=lambda case: case.rounds,
        simulation=RoundsSimulation,
        violation_flags=("is_generated",),
        reductions=_round_reductions(rounds.simpler_steps, rounds.less_setup),
        fit_faults=with_suitable_faults,
    ),
    Workload(
        name="crowd",
        option="crowd",
        protocols=PROTOCOLS,
        case=lambda seed, asked: crowd_case(seed, asked.protocol, asked.duration_ms),
        mutant_case=lambda seed, mutant: crowd_case(seed, mutant.protocol),
        owns=lambda case: case.crowd,
        simulation=CrowdSimulation,
        violation_flags=("is_crowd",),
    ),
    Workload(
        name="bystanders",
        option="bystanders",
        protocols=(RAFT,),
        case=lambda seed, _: bystander_case(seed),
        mutant_case=lambda seed, _: bystander_case(seed),
        owns=lambda case: case.bystanders,
        simulation=BystanderSimulation,
        violation_flags=("is_bystander",),
        reductions=(fewer_operations,),
    ),
    Workload(
        name="lookalikes",
        option="lookalikes",
        protocols=(RAFT,),
        case=lambda seed, _: lookalike_case(seed),
        mutant_case=lambda seed, _: lookalike_case(seed),
        owns=lambda case: case.lookalikes,
        simulation=LookalikeSimulation,
        violation_flags=("is_lookalike",),
        reductions=(fewer_pairs, "faults"),
    ),
    Workload(
        name="queues",
        option="queues",
        protocols=(RAFT,),
        case=lambda seed, _: queue_case(seed),
        mutant_case=lambda seed, _: queue_case(seed),
        owns=lambda case: case.queues,
        simulation=QueueSimulation,
        violation_flags=("is_queue",),
        reductions=(fewer_workers, "faults"),
    ),
    Workload(
        name="sentinels",
        option="sentinels",
        protocols=(RAFT,),
        case=lambda seed, _: sentinel_case(seed),
        mutant_case=lambda seed, _: sentinel_case(seed),
        owns=lambda case: case.sentinels,
        simulation=SentinelSimulation,
        violation_flags=("is_sentinel",),
        reductions=(fewer_changes,),
    ),
    Workload(
        name="attachments",
        option="attachments",
        protocols=(ENGINE,),
        case=lambda seed, _: attachment_case(seed),
        mutant_case=lambda seed, _: attachment_case(seed),
        owns=lambda case: case.attachments,
        simulation=AttachmentSimulation,
        violation_flags=("is_attachment",),
        reductions=(fewer_owners, "faults"),
    ),
    Workload(
        name="messages",
        option="messages",
        protocols=(ENGINE,),
        case=lambda seed, _: message_case(seed),
        mutant_case=lambda seed, _: message_case(seed),
        owns=lambda case: case.messages,
        simulation=MessageSimulation,
        violation_flags=("is_message",),
        reductions=(fewer_troubles, "faults"),
    ),
    Workload(
        name="sweeps",
        option="sweeps",
        protocols=(RAFT,),
        case=lambda seed, _: sweep_case(seed),
        mutant_case=lambda seed, _: sweep_case(seed),
        owns=lambda case: case.sweeps,
        simulation=SweepSimulation,
        violation_flags=("is_sweep",),
        reductions=("faults",),
    ),
    Workload(
        name="logs",
        option="logs",
        protocols=(RAFT,),
        case=lambda seed, _: log_case(seed),
        mutant_case=lambda seed, _: log_case(seed),
        owns=lambda case: case.logs,
        simulation=Simulation,
        violation_flags=("is_log",),
    ),
    Workload(
        name="load",
        option="load",
        protocols=PROTOCOLS,
        case=lambda seed, asked: load_case(seed, asked.protocol),
        mutant_case=lambda seed, mutant: load_case(seed, mutant.protocol, mutant.load),
        owns=lambda case: case.load,
        simulation=LoadSimulation,
        violation_flags=("is_load",),
        reductions=("faults", less_traffic),
        every_seeds=4,  # It shares no factor with the number of themes, so all occur.
    ),
    Workload(
        name="rollbacks",
        option="rollbacks",
        protocols=(RAFT,),
        case=lambda seed, _: rollback_case(seed),
        mutant_case=lambda seed, _: rollback_case(seed),
        owns=lambda case: case.rollback,
        simulation=RollbackSimulation,
        violation_flags=("is_rollback",),
        reductions=("faults",),
    ),
    Workload(
        name="rewinds",
        option="rewinds",
        protocols=(RAFT,),
        case=lambda seed, _: rewind_case(seed),
        mutant_case=lambda seed, _: rewind_case(seed),
        owns=lambda case: case.rewind,
        simulation=RewindSimulation,
        violation_flags=("is_rewind",),
        reductions=("faults",),
    ),
    Workload(
        name="combined",
        option="combined",
        protocols=(RAFT,),
        case=lambda seed, asked: combined_case(seed, asked.mixed),
        mutant_case=lambda seed, _: combined_case(seed),
        owns=lambda case: case.combined,
        simulation=CombinedSimulation,
        violation_flags=("is_combined",),
        reductions=("faults", fewer_actions),
    ),
)


def _strict(workload: Workload) -> Workload:
    """Return a workload whose cases have `is_strict` set, unless they test an external protocol."""

    def case(seed: int, asked: Parameters) -> Case:
        made = workload.case(seed, asked)
        return structs.replace(made, is_strict=not made.source)

    return replace(workload, case=case)


WORKLOADS = {workload.name: _strict(workload) for workload in _TABLE}
"""The workloads by name, in the order in which a seed runs them."""
OPTIONS = (
    *("load", "crowd", "bystanders", "lookalikes", "queues", "logs", "messages"),
    *("sentinels", "attachments", "rollbacks", "rewinds", "sweeps", "combined", "generated"),
)
"""Their options. If several ask for their workload alone, the first one wins."""


def workload_of(case: Case) -> Workload | None:
    """Return the workload of a case, or None for a basic case."""
    return next((each for each in WORKLOADS.values() if each.owns(case)), None)


def selected_by(option: str, protocol: str) -> list[Workload]:
    """Return the option's workloads for a protocol, or else the one that has its name.

    Of several, mutants use the first, and the last replaces the basic case.
    """
    found = [each for each in WORKLOADS.values() if each.option == option and protocol in each.protocols]
    return found or [WORKLOADS[option]]


def workload_for(mutant: Mutant) -> Workload | None:
    """Return the workload that has to find a mutant, or None if a basic case has to."""
    return next((selected_by(each, mutant.protocol)[0] for each in OPTIONS if getattr(mutant, each)), None)
