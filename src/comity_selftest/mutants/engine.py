"""Mutants of keyspaces on an external backend, and of migrations out of one."""

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from comity.keyspaces.backends import takeover
from comity.node.groups.external import describer
from comity.node.groups.external.draft import Draft
from comity.node.groups.external.row_cache import RowCache
from comity.protocols.engine.contract import (
    ERASED,
    MARKS,
    Abilities,
    Commit,
    EngineError,
    Range,
    Row,
    Space,
    Unavailable,
)
from comity.protocols.engine.core import Batch, EngineCore
from comity.protocols.engine.receipts import GUARD, OwnRow, Receipt, Receipts
from comity.replica import Answered, SeededRng
from comity.simulator.faults.injector import random_fault
from comity.simulator.mutants.mutation import Mutant, Replacement, always
from comity.simulator.mutants.plans import FaultSeries, Plan, world
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.simulator.settings import Fault, Settings

_snapshot, _commit = SimulatedEngine.snapshot, SimulatedEngine.commit
_on_read = RowCache.on_read
_failed = vars(EngineCore)["_on_call_failed"]
"""The original methods, which the mutants wrap."""


def write_unfenced(self: SimulatedEngine, space: Space, commit: Commit) -> list[bytes]:
    """Write without checking the fencing epoch."""
    return _commit(self, Space(space.name, ERASED), commit)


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


def write_without_checking_reads(self: SimulatedEngine, space: Space, commit: Commit) -> list[bytes]:
    """Compare only the versions of the rows that are written."""
    written = {row.place for row in commit.rows}
    versions = {place: version for place, version in commit.versions.items() if place in written}
    return _commit(self, space, commit if commit.complete else commit._replace(versions=versions))


def write_without_checking_ranges(self: SimulatedEngine, space: Space, commit: Commit) -> list[bytes]:
    """Ignore the rows that have been added to a listed range."""
    return _commit(self, space, commit._replace(complete=()))


def write_without_clearing(self: SimulatedEngine, space: Space, commit: Commit) -> list[bytes]:
    """Keep the ranges that should be deleted."""
    return _commit(self, space, commit._replace(cleared=()))


def failed_for_certain(self: EngineCore, batch: Batch, error: EngineError) -> None:
    """Treat a call with an unknown outcome as a definite failure."""
    _failed(self, batch, Unavailable(str(error)) if type(error) is EngineError else error)


def retire_unconditionally(self: SimulatedEngine, space: Space) -> bool:
    """Set the final fence even if the rows have a later owner."""
    self.fences[space.name] = ERASED
    return True


def receipt_of_node(self: Receipts, guard: Row, token: bytes, now_ms: int) -> Receipt:
    """Use one row in all processes, as if it were named after their node ID."""
    return Receipt(OwnRow(GUARD + b"node", 0), token, guard, None, now_ms)


def answer_from_cache(self: EngineCore, batch: Batch, abilities: Abilities) -> bool:
    """Accept a run on cached rows although it has no commit that would check them."""
    if (snapshot := self.executor.predict(batch.commands)) is not None:
        run = self.executor.run(batch.commands, snapshot, abilities, self.marks_changed_keys)
        for command, reply in zip(batch.commands, () if run.writers else run.replies, strict=False):
            self._answer(command, Answered(reply))
    return False


def keep_stale_nodes(self: RowCache, rows: Collection[Row]) -> None:
    """Keep the cached B-tree nodes of a key although a read has found a new version of it."""
    entries = vars(self)["_entries"]
    earlier = {row.place: entries[row.place].nodes for row in rows if row.place in entries}
    _on_read(self, rows)
    for place, nodes in earlier.items():
        if place in entries:
            entries[place].nodes = nodes | entries[place].nodes


def _migrate_while_isolated(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    yield Fault(at_ms=at_ms, kind="isolate", nodes=(1 + stream.below(nodes),), duration_ms=2000)
    yield random_fault(stream, "reshape", nodes, at_ms + stream.between(1, 400))


missed_migrations = world(
    Settings(replicas=3, fsync_us=(1_000, 8_000)), FaultSeries(2200, 2600, _migrate_while_isolated)
)
"""A scenario in which keys migrate while a node is partitioned from its peers but not from the backend."""


def _overtaken_writes(stream: SeededRng, nodes: int, duration_ms: int) -> tuple[Settings, tuple[Fault, ...]]:
    """Plan a scenario in which a migration ends while a write is on its way to the backend."""
    delays = Fault(at_ms=0, kind="backend-delays", duration_ms=duration_ms)
    return Settings(), (delays, random_fault(stream, "reshape", nodes, 200))


def _mutant(
    name: str, wrong: str, rule: str, replacement: Replacement, plan: Plan = missed_migrations
) -> Mutant:
    usual: dict[str, Any] = {
        "protocol": "engine",
        "plan": plan,
        "duration_ms": 3000,
        "per_second": 150,
    }
    return Mutant(name=f"engine-{name}", wrong=wrong, rule=rule, replacements=(replacement,), **usual)


def _generated(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    return Mutant(
        name=f"engine-{name}",
        wrong=wrong,
        rule=rule,
        replacements=(replacement,),
        protocol="engine",
        workload="generated",
        duration_ms=4000,
    )


def _attachment(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    usual: dict[str, Any] = {"protocol": "engine", "workload": "attachments"}
    return Mutant(name=f"engine-{name}", wrong=wrong, rule=rule, replacements=(replacement,), **usual)


MUTANTS = (
    _mutant(
        "writes-unfenced",
        "a write does not check the fence",
        "a node that missed a migration cannot write",
        (SimulatedEngine, "commit", write_unfenced),
        _overtaken_writes,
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
    _generated(
        "skips-read-keys",
        "a commit does not check the keys that were only read",
        "transactions and scripts are serializable",
        (SimulatedEngine, "commit", write_without_checking_reads),
    ),
    _generated(
        "skips-listings",
        "a commit does not notice a key that was created after its listing",
        "transactions and scripts are serializable",
        (SimulatedEngine, "commit", write_without_checking_ranges),
    ),
    _generated(
        "keeps-watch-row",
        "deleting a key leaves the row that records its WATCH",
        "EXEC fails if a watched key was created and deleted again",
        (Draft, "_on_deleted", always(None)),
    ),
    _generated(
        "keeps-collection-rows",
        "deleting a divided collection leaves its B-tree nodes",
        "a deleted key takes no space",
        (SimulatedEngine, "commit", write_without_clearing),
    ),
    _generated(
        "keeps-stale-nodes",
        "the cache keeps a collection's B-tree nodes after another node has changed it",
        "a key's version stands for all its cached rows",
        (RowCache, "on_read", keep_stale_nodes),
    ),
    _attachment(
        "doubles-a-commit",
        "an error after a successful commit counts as a failure",
        "a write never runs twice",
        (EngineCore, "_on_call_failed", failed_for_certain),
    ),
    _attachment(
        "attaches-unfenced",
        "attaching does not raise the fence",
        "only the cluster that has attached the rows last can use them",
        (takeover, "_fence_all", always(None)),
    ),
    _attachment(
        "erases-attached-rows",
        "a drop erases rows that another cluster has attached",
        "only the cluster that has attached the rows last can use them",
        (SimulatedEngine, "retire", retire_unconditionally),
    ),
    _attachment(
        "leaves-rows-undescribed",
        "only the catalogue knows which rows a keyspace has",
        "the keys outlive all nodes",
        (describer, "_store", always(True)),
    ),
    _attachment(
        "shares-receipts",
        "two processes with one node ID overwrite each other's receipts",
        "a receipt decides a commit whose reply was lost",
        (Receipts, "issue", receipt_of_node),
    ),
    _attachment(
        "trusts-cached-rows",
        "a reply comes from cached rows that were not checked",
        "a command sees all writes that were acknowledged before it",
        (EngineCore, "_write_without_reading", answer_from_cache),
    ),
)
