"""The state machine of a group whose replicas do not trust one another.

What they tell has to be alike to the byte, so that it can be compared: answers to signed orders, and
snapshots. And what is in the log is only what a client may ask, whoever has put it there.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from comity.formats.versions import WITH_ENGINES, WITH_TRANSACTIONS
from comity.store.batch_dedup import SESSIONS
from comity.store.batches import Answer, Batch
from comity.store.change_feed import ChangeFeed
from comity.store.command_table import INTERNAL
from comity.store.commands.migration import TAKE
from comity.store.commands.patches import PATCH
from comity.store.context import CommandContext
from comity.store.engines import Engine
from comity.store.execution import execute_within
from comity.store.flush import FlushJob
from comity.store.limits import StoreLimits
from comity.store.snapshots import CheckpointSender, SnapshotChunkData
from comity.store.state_machine import MANY, StateMachine

FORMAT = WITH_TRANSACTIONS
"""Whichever the control group has in force."""
SESSIONS_PER_ORIGIN = 16
"""So many times as many sessions are remembered as other groups remember nodes."""
ANSWER_BYTES = 32 << 20
"""Of what the orders in one block read: every replica makes all of it."""

_FORBIDDEN = frozenset(INTERNAL) - {b"COMITY.EFFECTS"}
_REFUSED = [b"(only nodes give this command)"]


def _execute_within(context: CommandContext, args: list[bytes]) -> bytes:
    return execute_within(context, _REFUSED if args and args[0].upper() in (TAKE, PATCH) else args)


class ByzantineStateMachine(StateMachine):
    """That of one chartered keyspace."""

    _sender: CheckpointSender

    def __init__(
        self, group: int, engine: Engine, limits: StoreLimits, own: tuple[int, int], changes: ChangeFeed
    ) -> None:
        origins = SESSIONS_PER_ORIGIN * limits.replicated.origins
        replicated = msgspec.structs.replace(limits.replicated, origins=origins)
        super().__init__(group, engine, msgspec.structs.replace(limits, replicated=replicated), own, changes)
        self._sender = CheckpointSender(engine, group, MANY)
        self._own = own

    def _load(self) -> None:
        super()._load()
        self._context.execute = _execute_within
        self._context.format = WITH_ENGINES  # Blocks name no format, and no catalogue finalizes one for them.

    def apply_block(self, index: int, term: int, stamp_ms: int, batches: Iterable[Batch]) -> list[Answer]:
        """As `apply`. Each batch of a session is answered, in their order. Its `after` is an index that was
        applied before it was made."""
        self._follow(index, term)
        self._left, self._reading = ANSWER_BYTES, (1 << 41, 0, 0)
        return self._apply_batches(index, stamp_ms, batches)

    def _apply_batch(self, context: CommandContext, batch: Batch, index: int) -> Answer | None:
        batch.commands[:] = [
            _REFUSED if args and args[0].upper() in _FORBIDDEN else args for args in batch.commands
        ]
        if batch.origin < SESSIONS:
            self.answers_for, self._answer_bytes = self._own, self._replicated.answer_bytes
            return super()._apply_batch(context, batch, index)
        if not batch.commands:
            return Answer(batch.origin, 0, batch.sequence, [])
        if batch.after >= index or self._origins.may_have_forgotten(batch.origin, batch.after):
            return Answer(batch.origin, 0, batch.sequence, None)
        # Nothing may depend on what this node alone has read for its stock clients.
        own, context.reading = context.reading, self._reading
        self.answers_for, self._answer_bytes = None, self._left
        context.left = self._left
        answer = super()._apply_batch(context, msgspec.structs.replace(batch, after=0), index)
        self._left, self._reading, context.reading = context.left, context.reading, own
        return answer

    def begin_flush(self, version: int = FORMAT) -> FlushJob | None:
        """In one format on all replicas."""
        return super().begin_flush(FORMAT)

    def checkpoint_chunk(
        self, cursor: bytes, index: int, max_bytes: int, kept: Collection[int]
    ) -> SnapshotChunkData | None:
        """As `snapshot_chunk`, of exactly that index. kept: the checkpoints that are needed still."""
        self._sender.keep(kept)
        return self._sender.chunk(cursor, index, max_bytes, self.stamp_ms)
