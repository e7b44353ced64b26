"""Adds scrubs, damaged storage engines and hung disks to a share of the default seeds."""

from collections.abc import Collection

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.faults.damaged_state import DAMAGE_KINDS, SCRUB_MS
from comity.simulator.faults.hung_disk import HUNG_DISK, SHORT_STALL_NS
from comity.simulator.faults.injector import random_fault
from comity.simulator.settings import Case, Settings

SHARE = 0.15
"""The share of the seeds that draw each of the three. Damage always comes with scrubs."""
MAX_FAULT_MS = 1500


def settings_for_faults(settings: Settings, kinds: Collection[str]) -> Settings:
    """Return settings with which nodes notice faults of these kinds within a run."""
    if HUNG_DISK in kinds:
        settings = replace(settings, bounds={**settings.bounds, "stall_ns": SHORT_STALL_NS})
    if any(kind in DAMAGE_KINDS for kind in kinds):
        settings = replace(settings, repairs=True, scrub_ms=SCRUB_MS)
    return settings


def with_storage_swarm(case: Case, damage_kinds: tuple[str, ...] = DAMAGE_KINDS) -> Case:
    """Return `case` with what its seed draws: scrubs, a hung disk, and one of `damage_kinds`."""
    stream = SeededRng(case.seed, "generated storage" if case.rounds else "storage")
    settings = replace(case.settings, scrub_ms=SCRUB_MS) if stream.chance(SHARE) else case.settings
    kinds = [HUNG_DISK] * stream.chance(SHARE)
    if stream.chance(SHARE) and damage_kinds and not settings.earlier:
        kinds.append(stream.pick(damage_kinds))
    faults = list(case.faults)
    for kind in kinds:
        # Early in a run, the engines have no data to damage.
        at_ms = stream.between(case.duration_ms // 4, case.duration_ms * 3 // 4)
        fault = random_fault(stream, kind, case.nodes, at_ms)
        faults.append(replace(fault, duration_ms=min(fault.duration_ms, MAX_FAULT_MS)))
    return replace(case, settings=settings_for_faults(settings, kinds), faults=tuple(faults))
