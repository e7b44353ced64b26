"""Executes a batch that has proxied writes, and records their replies; see `sessions.tickets`."""

from collections.abc import Sequence
from itertools import compress

from comity.formats.resp import OK
from comity.store.execution import FailureHandler, execute_batch
from comity.store.old_formats import WITH_WHOLE_REQUESTS
from comity.store.payloads.batches import Batch, TicketRecord
from comity.store.sessions.tickets import (
    FENCED,
    MAX_SHARED_REPLY_BYTES,
    UNKNOWN_REPLY,
    Attempt,
    find_attempt,
    has_room,
    max_recorded_bytes,
    store_attempt,
    within,
)
from comity.store.state.context import CommandContext


def execute_with_tickets(
    batch: Batch,
    ctx: CommandContext,
    commands: Sequence[list[bytes]],
    replies: list[bytes],
    failed: FailureHandler,
) -> None:
    """Do what `execute_batch` does, for `commands` that are taken from `batch`."""
    records_by_command: dict[int, list[TicketRecord]] = {}
    for record in batch.ticket_records:
        if record.at < len(batch.commands):
            records_by_command.setdefault(id(batch.commands[record.at]), []).append(record)
    done = 0
    for at in compress(range(len(commands)), map(records_by_command.__contains__, map(id, commands))):
        if done < at and not ctx.is_budget_spent:
            execute_batch(ctx, commands[done:at], replies, failed)
        if ctx.is_budget_spent:
            return
        if done <= at:
            records = records_by_command[id(commands[at])]
            done = at + (records[0].count or 1)
            _execute_recorded(records, ctx, commands[at:done], replies, failed)
    if done < len(commands) and not ctx.is_budget_spent:
        execute_batch(ctx, commands[done:], replies, failed)


def _execute_recorded(
    records: list[TicketRecord],
    ctx: CommandContext,
    commands: Sequence[list[bytes]],
    replies: list[bytes],
    failed: FailureHandler,
) -> None:
    if not (admitted := _admit(records, ctx)):
        replies += [FENCED] * len(commands)
        return
    recorded = []
    record, attempt = admitted[0]
    size = sum(map(len, attempt.replies))
    for args in commands:
        ctx.has_local_reply = ctx.format < WITH_WHOLE_REQUESTS
        execute_batch(ctx, [args], replies, failed)
        recorded.append(UNKNOWN_REPLY if ctx.has_local_reply else replies[-1])
        if ctx.is_budget_spent:
            break
        if record.is_shared and (size := size + len(recorded[-1])) > MAX_SHARED_REPLY_BYTES:
            attempt.is_fenced = True
            replies += [FENCED] * (len(commands) - len(recorded))
            break
    for record, attempt in admitted:
        if record.count or replies[-1] == OK:
            _store_replies(record, attempt, ctx, recorded[: record.count])


def put_with_tickets(batch: Batch, ctx: CommandContext, replies: list[bytes]) -> None:
    """Execute the SETs of a compact batch. `replies` has OK for each, which a refusal replaces."""
    keys, values = batch.keys, batch.values
    for record in batch.ticket_records:
        covered = slice(record.at, record.at + record.count)
        if admitted := _admit([record], ctx):
            _store_replies(record, admitted[0][1], ctx, replies[covered])
        else:
            replies[covered] = [FENCED] * len(replies[covered])
    if FENCED in replies:
        are_admitted = [reply == OK for reply in replies]
        keys, values = list(compress(keys, are_admitted)), list(compress(values, are_admitted))
    ctx.put_all(keys, values)


def _admit(records: list[TicketRecord], ctx: CommandContext) -> list[tuple[TicketRecord, Attempt]]:
    """Return the records of one command with their attempts, or nothing if it must not be executed."""
    table, admitted, lacks_room = ctx.clients, [], False
    for record in records:
        attempt = find_attempt(table, record.channel, record.sequence, ctx.now_ms)
        if attempt is None or attempt.is_fenced:
            return []
        admitted.append((record, attempt))
        if not has_room(table, record.channel):
            lacks_room = True
    if not lacks_room:
        return admitted
    for record, attempt in admitted:
        attempt.is_fenced = True  # Otherwise later commands could find room, and overtake these.
        store_attempt(table, record.channel, record.sequence, attempt, ctx.now_ms)
    return []


def _store_replies(record: TicketRecord, attempt: Attempt, ctx: CommandContext, replies: list[bytes]) -> None:
    attempt.add(record.position, record.replies + replies)
    attempt.replies = within(attempt.replies, max_recorded_bytes(ctx.limits))
    store_attempt(ctx.clients, record.channel, record.sequence, attempt, ctx.now_ms)
