"""Mutants of key migration between replication groups, tested with Raft."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import msgspec

from comity.keyspaces import migrations
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.migrations import FROZEN
from comity.node.control.migration.log_source import LogSource
from comity.node.control.migration.worker import InflightCopy, MigrationWorker, MigrationWorkers
from comity.node.groups.log.proposer import Proposer
from comity.node.groups.log.writes import WritePipeline
from comity.replica import SeededRng
from comity.simulator.faults.injector import random_fault
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import FaultSeries, often, world
from comity.simulator.settings import Fault, Settings
from comity.store.engines.staged import StagedEngine
from comity.store.machine.migration_cursor import MigrationCursor
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import Answer, Batch, decode_batch, encode_batch
from comity.store.sessions.receipts import Receipt, Receipts
from comity.store.state.context import CommandContext
from comity.store.state.write_back_cache import WriteBackCache

_original_step, _original_freeze = MigrationWorker.step, LogSource.freeze
_original_find = Receipts.find
_apply_batch, _propose_batches = vars(StateMachine)["_apply_batch"], vars(Proposer)["_propose_batches"]
"""The original methods, which the mutants wrap."""


def step_and_delete(self: MigrationWorker) -> None:
    """Delete the source's keys as soon as they are copied, before the catalogue records the new owner."""
    done = self.stage_done
    _original_step(self)
    if self.stage_done and not done and self.migration.stage == FROZEN and self.migration.targets:
        self._send(self.source.group.number, [[b"FLUSHALL"]])


def apply_by_any_map(self: StateMachine, context: CommandContext, batch: Batch, index: int) -> Answer | None:
    """Apply a batch even if it was routed by a shard map from before the migration source was frozen."""
    sealed, context.frozen_version = context.frozen_version, 0
    answer: Answer | None = _apply_batch(self, context, batch, index)
    context.frozen_version = max(sealed, context.frozen_version)
    return answer


def freeze_in_memory(self: LogSource, since: int, absent: Sequence[int]) -> None:
    """Freeze the migration source, and note the freeze in the current leader's memory."""
    vars(self.group)["refuses_before"] = since
    _original_freeze(self, since, absent)


def propose_marked(
    self: Proposer, batches: list[bytes], own: list[Any], origins: list[int], now_ns: int
) -> None:
    """Mark stale batches for rejection, but only if this leader remembers the freeze."""
    since = vars(self.replica).get("refuses_before", 0)
    found = [(data, decode_batch(data)) for data in batches]
    marked = [_marked(batch) if batch.version < since else data for data, batch in found]
    _propose_batches(self, marked, own, origins, now_ns)


def _marked(batch: Batch) -> bytes:
    """Encode `batch` with shard map version 0, which marks it for rejection."""
    sets = [[b"SET", key, value] for key, value in zip(batch.keys, batch.values, strict=True)]
    commands = [*sets, *batch.commands]
    return encode_batch(
        batch.origin, batch.incarnation, batch.sequence, batch.after, batch.protocol, commands, version=0
    )


def apply_unless_marked(
    self: StateMachine, context: CommandContext, batch: Batch, index: int
) -> Answer | None:
    """Reject only the batches that a leader has marked."""
    sealed, context.frozen_version = context.frozen_version, min(context.frozen_version, 1)
    answer: Answer | None = _apply_batch(self, context, batch, index)
    context.frozen_version = max(sealed, context.frozen_version)
    return answer


def skip_requeue(self: WritePipeline) -> None:
    """Leave queued commands in place after a routing change, so that they are sent under the new
    shard map.
    """


def may_always_begin(catalogue: Catalogue, name: str) -> bool:
    """Let a migration start even if another one is moving the same keys."""
    return name in catalogue.desired and name not in catalogue.migrations


def find_by_sequence(self: Receipts, sequence: int, scope: int, digest: bytes) -> Receipt | None:
    """Match a deduplication record inherited from another keyspace by sequence number alone, ignoring the
    command.
    """
    inherited = (receipt for receipt in self.inherited_receipts.values() if receipt.sequence == sequence)
    return _original_find(self, sequence, scope, digest) or next(inherited, None)


def stored_records_only(
    self: WriteBackCache, stored: Iterator[tuple[bytes, bytes]], start: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Fill blocks from the storage engine alone, without the writes since the last flush."""
    return stored


def _crash_during_migration(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    down_ms = at_ms + stream.between(120, 155)  # About when the last keys are copied.
    return (
        random_fault(stream, "reshape", nodes, at_ms),
        Fault(at_ms=down_ms, kind="crash-all", nodes=(1,), duration_ms=20),
    )


interruptions = world(Settings(fsync_us=(1_000, 8_000)), FaultSeries(1000, 1500, _crash_during_migration))
"""A scenario in which all nodes crash and restart in the middle of a migration."""


def _migrate_while_isolated(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    away = random_fault(stream, "isolate", nodes, at_ms)
    return (
        msgspec.structs.replace(away, duration_ms=stream.pick((500, 700, 900))),
        random_fault(stream, "reshape", nodes, at_ms + stream.between(50, 400)),
    )


missed_migrations = world(Settings(jitter_us=1000), FaultSeries(900, 1500, _migrate_while_isolated))
"""A scenario in which a node misses a migration while partitioned, then resumes its clients' requests."""


def _overlap_migrations(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    soon_ms = at_ms + stream.between(5, 30)
    return random_fault(stream, "found", nodes, at_ms), random_fault(stream, "reshape", nodes, soon_ms)


overlapping_migrations = world(Settings(), FaultSeries(900, 1500, _overlap_migrations))
"""A scenario in which keys leave `default` for a new keyspace while `default` itself migrates."""

MOVES = (often("reshape", 500, 0), often("isolate pause one-way", 150, 100, 500))
"""Fault series that migrate keys while some nodes learn of it late."""

_on_replies = vars(MigrationWorker)["_on_replies"]


def forgetting_refused_keys(self: MigrationWorker, sent: InflightCopy, replies: list[bytes]) -> None:
    """Handle the replies to a batch that has failed as if it had carried no keys."""
    if any(reply[:1] == b"-" for reply in replies):
        sent.keys.clear()
    _on_replies(self, sent, replies)


mutant = partial(Mutant, nodes=3, per_second=200)

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="move-deletes-early",
        wrong="a migration source deletes its keys before the catalogue records the new owner",
        rule="keys are deleted only after the change of owner is durable",
        replacements=((MigrationWorker, "step", step_and_delete),),
        plan=interruptions,
        per_second=60,
    ),
    mutant(
        name="move-takes-by-old-map",
        wrong="a migration source accepts writes from nodes with stale routing",
        rule="a frozen source rejects commands routed by an older shard map",
        replacements=((StateMachine, "_apply_batch", apply_by_any_map),),
        plan=world(Settings(jitter_us=1000), *MOVES),
    ),
    mutant(
        name="move-seal-in-memory",
        wrong="only the current leader knows that a migration source is frozen",
        rule="the freeze is a log entry and survives a change of leader",
        replacements=(
            (LogSource, "freeze", freeze_in_memory),
            (Proposer, "_propose_batches", propose_marked),
            (StateMachine, "_apply_batch", apply_unless_marked),
        ),
        plan=world(Settings(jitter_us=1000), *MOVES, often("crash crash-leader", 500, 100)),
    ),
    mutant(
        name="move-labels-anew",
        wrong="commands routed by the old shard map are labelled with the new one",
        rule="a frozen source rejects commands routed by an older shard map",
        replacements=((WritePipeline, "requeue_unsent", skip_requeue),),
        plan=missed_migrations,
    ),
    mutant(
        name="move-forgets-clients",
        wrong="a migration does not copy the request deduplication records",
        rule="a request's record migrates with its key (RIFL 2015)",
        replacements=((LogSource, "export_sessions", always(iter(()))),),
        plan=world(
            Settings(jitter_us=1000, remembered=2),
            often("reshape", 500, 0),
            often("isolate pause crash crash", 150, 100, 500),
        ),
        per_second=300,
    ),
    mutant(
        name="once-ignores-digest",
        wrong="a new keyspace replays the reply that `default` stored for the same sequence number",
        rule="a stored reply is replayed only for the same command",
        replacements=((Receipts, "find", find_by_sequence),),
        plan=world(Settings(), often("found", 1000, 0)),
        per_second=300,
        duration_ms=2_500,
    ),
    mutant(
        name="move-misses-changes",
        wrong="keys that change during the copy are not copied again",
        rule="all changes are copied before the target takes over",
        replacements=((MigrationCursor, "_newly_changed_keys", always(())),),
        plan=world(Settings(), often("reshape", 500, 0)),
        per_second=60,
    ),
    mutant(
        name="block-misses-unflushed",
        wrong="a block of records lacks the writes that its source has not flushed",
        rule="a block has the records of the applied state",
        replacements=((WriteBackCache, "_with_unflushed", stored_records_only),),
        plan=world(Settings(), often("reshape", 500, 0)),
        per_second=60,
    ),
    mutant(
        name="staged-records-hidden",
        wrong="a lookup misses the loaded records that have not been flushed",
        rule="readers see staged records as if the engine had them",
        replacements=((StagedEngine, "_find", always(None)),),
        plan=world(Settings(thresholds={"StoreLimits.cache_bytes": 1000}), often("reshape", 500, 0)),
        per_second=60,
    ),
    Mutant(
        name="refused-batch-forgotten",
        wrong="a migration does not copy the keys of a batch again that its target has refused",
        rule="a key stays due until a target has acknowledged its copy",
        replacements=((MigrationWorker, "_on_replies", forgetting_refused_keys),),
        workload="combined",
    ),
    mutant(
        name="moves-cross",
        wrong="two migrations move the same keys concurrently",
        rule="overlapping migrations run one after the other",
        replacements=(
            (migrations, "may_begin", may_always_begin),
            (MigrationWorkers, "_was_interrupted", always(False)),  # A restart also keeps them apart.
        ),
        plan=overlapping_migrations,
        duration_ms=2_000,
    ),
)
