"""Mutants of keyspaces on an external backend, and of migrations out of one."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from comity.protocols.engine.contract import (
    ERASED,
    MARKS,
    Commit,
    EngineError,
    Range,
    Row,
    Space,
    Unavailable,
)
from comity.protocols.engine.core import Batch, EngineCore
from comity.replica import SeededRng
from comity.simulator.faults.injector import random_fault
from comity.simulator.mutants.mutation import Mutant, Replacement
from comity.simulator.mutants.plans import FaultSeries, world
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.simulator.settings import Fault, Settings

_snapshot, _commit = SimulatedEngine.snapshot, SimulatedEngine.commit
_failed = vars(EngineCore)["_on_call_failed"]
"""The original methods, which the mutants wrap."""


def write_unfenced(self: SimulatedEngine, space: Space, commit: Commit) -> list[bytes]:
    """Write without checking the fencing epoch."""
    return _commit(self, Space(space.name, ERASED - 1), commit)


def read_unfenced(
    self: SimulatedEngine, space: Space, places: Sequence[bytes], ranges: Sequence[Range]
) -> list[Row]:
    """Read without checking the fencing epoch."""
    return _snapshot(self, Space(space.name, ERASED - 1), places, ranges)


def write_blindly(self: SimulatedEngine, space: Space, commit: Commit) -> list[bytes]:
    """Write values without comparing their versions."""
    return _commit(self, space, commit._replace(versions={}))


def write_unmarked(self: SimulatedEngine, space: Space, commit: Commit) -> list[bytes]:
    """Write values without their dirty markers."""
    rows = [row for row in commit.rows if not row.place.startswith(MARKS)]
    return _commit(self, space, commit._replace(rows=rows))


def failed_for_certain(self: EngineCore, batch: Batch, error: EngineError) -> None:
    """Treat a call with an unknown outcome as a definite failure."""
    _failed(self, batch, Unavailable(str(error)) if type(error) is EngineError else error)


def _migrate_while_isolated(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    yield Fault(at_ms=at_ms, kind="isolate", nodes=(1 + stream.below(nodes),), duration_ms=2000)
    yield random_fault(stream, "reshape", nodes, at_ms + stream.between(1, 400))


missed_migrations = world(
    Settings(replicas=3, fsync_us=(1_000, 8_000)), FaultSeries(2200, 2600, _migrate_while_isolated)
)
"""A scenario in which keys migrate while a node is partitioned from its peers but not from the backend."""


def _mutant(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    usual: dict[str, Any] = {
        "protocol": "engine",
        "plan": missed_migrations,
        "duration_ms": 3000,
        "per_second": 150,
    }
    return Mutant(name=f"engine-{name}", wrong=wrong, rule=rule, replacements=(replacement,), **usual)


MUTANTS = (
    _mutant(
        "writes-unfenced",
        "a write does not check the fence",
        "a node that missed a migration cannot write",
        (SimulatedEngine, "commit", write_unfenced),
    ),
    _mutant(
        "reads-unfenced",
        "a read does not check the fence",
        "a node that missed a migration cannot read",
        (SimulatedEngine, "snapshot", read_unfenced),
    ),
    _mutant(
        "sets-without-comparing",
        "a write ignores a concurrent change by another node",
        "each command is atomic",
        (SimulatedEngine, "commit", write_blindly),
    ),
    _mutant(
        "leaves-no-marks",
        "keys that change during a migration are not marked dirty",
        "changed keys are copied again",
        (SimulatedEngine, "commit", write_unmarked),
    ),
    _mutant(
        "repeats-the-unknown",
        "a write whose reply was lost is executed again",
        "an indeterminate outcome is reported as such",
        (EngineCore, "_on_call_failed", failed_for_certain),
    ),
)
