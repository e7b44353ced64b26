"""The state machine of a Byzantine fault-tolerant group.

Replies to signed requests and snapshots must be byte-identical on all replicas, so that they can be compared.
A faulty leader can put anything into the log, so commands that clients may not send are rejected.
"""

from collections.abc import Callable, Collection, Iterable

import msgspec

from comity.store.command_table import INTERNAL
from comity.store.commands.migration import IMPORT_PART
from comity.store.commands.patches import PATCH
from comity.store.commands.transfers import ARRIVE, DEPART
from comity.store.engines import Engine
from comity.store.engines.disk_speed import DiskSpeed
from comity.store.execution import POSTPONED, execute_nested
from comity.store.limits import StoreLimits
from comity.store.machine.batch_dedup import FIRST_SESSION_ORIGIN, OriginRow
from comity.store.machine.passed_times import without_passed_times
from comity.store.machine.state_machine import StateMachine
from comity.store.machine.storage import UNBOUNDED
from comity.store.old_formats import (
    WITH_CHARTER_FORMATS,
    WITH_ENGINES,
    WITH_TRANSACTIONS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.payloads.batches import Answer, Batch
from comity.store.persistence.flush import FlushJob
from comity.store.persistence.snapshots import CheckpointSender, SnapshotChunkData
from comity.store.state.change_feed import ChangeFeed
from comity.store.state.context import CommandContext
from comity.store.values.rows import ignore_progress

FORMAT = WITH_TRANSACTIONS
"""The storage format of a Byzantine group until its blocks name one, whichever cluster format is active."""
SESSIONS_PER_ORIGIN = 16
"""The deduplication table is this many times larger than in other groups, because it holds client
sessions.
"""
MAX_REPLY_BYTES = 32 << 20
"""The limit on the read replies of one block, all of which every replica has to build."""

_FORBIDDEN_COMMANDS = frozenset(INTERNAL) - {b"COMITY.EFFECTS"}
_TRANSFER_COMMANDS = frozenset({IMPORT_PART, PATCH, ARRIVE, DEPART})
"""The only nested commands that the original format rejects here."""
_FORBIDDEN_COMMAND_PLACEHOLDER = [b"(only nodes give this command)"]
"""An unknown command that replaces a forbidden one, so that its reply is an error."""


def _execute_within(context: CommandContext, args: list[bytes]) -> bytes:
    """Execute a command nested in another, but reject internal commands."""
    forbidden = _FORBIDDEN_COMMANDS if context.format >= WITH_CHARTER_FORMATS else _TRANSFER_COMMANDS
    is_forbidden = args and args[0].upper() in forbidden
    return execute_nested(context, _FORBIDDEN_COMMAND_PLACEHOLDER if is_forbidden else args)


class ByzantineStateMachine(StateMachine):
    """The state machine of one Byzantine keyspace."""

    def __init__(
        self,
        group: int,
        engine: Engine,
        limits: StoreLimits,
        own: tuple[int, int],
        changes: ChangeFeed,
        on_progress: Callable[[int], None] = ignore_progress,
        disk_speed: DiskSpeed | None = None,
    ) -> None:
        origins = SESSIONS_PER_ORIGIN * limits.replicated.origins
        replicated = msgspec.structs.replace(limits.replicated, origins=origins)
        limits = msgspec.structs.replace(limits, replicated=replicated)
        super().__init__(group, engine, limits, own, changes, on_progress=on_progress, disk_speed=disk_speed)
        self._storage.sender = self._sender = CheckpointSender(engine, group, UNBOUNDED)
        self._own_origin = own

    def _load(self) -> None:
        super()._load()
        self._context.execute = _execute_within
        self._context.has_fixed_format = True

    def apply_block(
        self, index: int, term: int, stamp_ms: int, batches: Iterable[Batch], format_: int = WITH_ENGINES
    ) -> list[Answer]:
        """Apply a committed block of batches, like `apply`, and return their answers in order. The format of
        the state is raised to `format_` first.

        A batch signed by a client (a session batch) is answered on every replica. Its `after` field is a log
        index that was applied before the batch was created.
        """
        self._advance_applied(index, term)
        self._context.format = max(self._context.format, format_)
        self._reply_bytes_left, self._signed_read_counters = MAX_REPLY_BYTES, (1 << 41, 0, 0)
        return self._apply_batches(index, stamp_ms, without_passed_times(self._context, stamp_ms, batches))

    def _apply_batch(self, context: CommandContext, batch: Batch, index: int) -> Answer | None:
        batch.commands[:] = [
            _FORBIDDEN_COMMAND_PLACEHOLDER if args and args[0].upper() in _FORBIDDEN_COMMANDS else args
            for args in batch.commands
        ]
        for at in batch.normalized:  # The origin is not trusted.
            batch.commands[at] = list(map(bytes, batch.commands[at]))
        if batch.origin < FIRST_SESSION_ORIGIN:
            self.answers_for, self._answer_bytes = self._own_origin, self._replicated_limits.answer_bytes
            return super()._apply_batch(context, batch, index)
        if not batch.commands:
            return Answer(batch.origin, 0, batch.sequence, [])
        if batch.after >= index or self._origins.may_have_forgotten(batch.origin, batch.after):
            return Answer(batch.origin, 0, batch.sequence, None)
        if context.format >= WITH_WHOLE_REQUESTS:
            self._reply_bytes_left = MAX_REPLY_BYTES  # The block's budget bounds the replies instead.
        # Signed replies must not depend on the reads that this node alone ran for ordinary Redis clients.
        own, context.read_counters = context.read_counters, self._signed_read_counters
        self.answers_for, self._answer_bytes = None, self._reply_bytes_left
        context.reply_budget = self._reply_bytes_left
        answer = super()._apply_batch(context, msgspec.structs.replace(batch, after=0), index)
        self._reply_bytes_left, self._signed_read_counters, context.read_counters = (
            context.reply_budget,
            context.read_counters,
            own,
        )
        return answer

    def _carry_over(self, row: OriginRow, batch: Batch, replies: list[bytes]) -> None:
        """Only the client can sign a new batch, so the rest of a signed one gets an error that it retries."""
        if batch.origin < FIRST_SESSION_ORIGIN:
            super()._carry_over(row, batch, replies)
        else:
            replies += [POSTPONED] * (len(batch.commands) + len(batch.keys) - len(replies))

    def begin_flush(self, version: int = FORMAT) -> FlushJob | None:
        """Begin a flush in the blocks' format, not in `version`, so that replicas store the same bytes."""
        return super().begin_flush(FORMAT)

    def checkpoint_chunk(
        self, cursor: bytes, index: int, max_bytes: int, kept: Collection[int]
    ) -> SnapshotChunkData | None:
        """Return a chunk of the snapshot at exactly `index`, and close the checkpoints that are not in
        `kept`.
        """
        self._sender.retain(kept)
        return self._sender.chunk(cursor, index, max_bytes, self.stamp_ms)
