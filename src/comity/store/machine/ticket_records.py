"""Executes a batch that has proxied writes, and records their replies; see `sessions.tickets`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

from comity.formats.resp import OK
from comity.formats.versions import WITH_WHOLE_REQUESTS
from comity.store.execution import FailureHandler, execute_batch
from comity.store.payloads.batches import Batch, Claim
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


def execute_with_claims(
    batch: Batch,
    ctx: CommandContext,
    commands: Sequence[list[bytes]],
    replies: list[bytes],
    failed: FailureHandler,
) -> None:
    """Do what `execute_batch` does, for `commands` that are taken from `batch`."""
    claims_by_command: dict[int, list[Claim]] = {}
    for claim in batch.claims:
        if claim.at < len(batch.commands):
            claims_by_command.setdefault(id(batch.commands[claim.at]), []).append(claim)
    done = 0
    for at in compress(range(len(commands)), map(claims_by_command.__contains__, map(id, commands))):
        if done < at and not ctx.is_budget_spent:
            execute_batch(ctx, commands[done:at], replies, failed)
        if ctx.is_budget_spent:
            return
        if done <= at:
            claims = claims_by_command[id(commands[at])]
            done = at + (claims[0].count or 1)
            _execute_claimed(claims, ctx, commands[at:done], replies, failed)
    if done < len(commands) and not ctx.is_budget_spent:
        execute_batch(ctx, commands[done:], replies, failed)


def _execute_claimed(
    claims: list[Claim],
    ctx: CommandContext,
    commands: Sequence[list[bytes]],
    replies: list[bytes],
    failed: FailureHandler,
) -> None:
    if not (admitted := _admit(claims, ctx)):
        replies += [FENCED] * len(commands)
        return
    recorded = []
    claim, attempt = admitted[0]
    size = sum(map(len, attempt.replies))
    for args in commands:
        ctx.has_local_reply = ctx.format < WITH_WHOLE_REQUESTS
        execute_batch(ctx, [args], replies, failed)
        recorded.append(UNKNOWN_REPLY if ctx.has_local_reply else replies[-1])
        if ctx.is_budget_spent:
            break
        if claim.is_shared and (size := size + len(recorded[-1])) > MAX_SHARED_REPLY_BYTES:
            attempt.is_fenced = True
            replies += [FENCED] * (len(commands) - len(recorded))
            break
    for claim, attempt in admitted:
        if claim.count or replies[-1] == OK:
            _record(claim, attempt, ctx, recorded[: claim.count])


def put_with_claims(batch: Batch, ctx: CommandContext, replies: list[bytes]) -> None:
    """Execute the SETs of a compact batch. `replies` has OK for each, which a refusal replaces."""
    keys, values = batch.keys, batch.values
    for claim in batch.claims:
        claimed = slice(claim.at, claim.at + claim.count)
        if admitted := _admit([claim], ctx):
            _record(claim, admitted[0][1], ctx, replies[claimed])
        else:
            replies[claimed] = [FENCED] * len(replies[claimed])
    if FENCED in replies:
        are_admitted = [reply == OK for reply in replies]
        keys, values = list(compress(keys, are_admitted)), list(compress(values, are_admitted))
    ctx.put_all(keys, values)


def _admit(claims: list[Claim], ctx: CommandContext) -> list[tuple[Claim, Attempt]]:
    """Return the claims of one command with their attempts, or nothing if it must not be executed."""
    table, admitted, lacks_room = ctx.clients, [], False
    for claim in claims:
        attempt = find_attempt(table, claim.channel, claim.sequence, ctx.now_ms)
        if attempt is None or attempt.is_fenced:
            return []
        admitted.append((claim, attempt))
        if not has_room(table, claim.channel):
            lacks_room = True
    if not lacks_room:
        return admitted
    for claim, attempt in admitted:
        attempt.is_fenced = True  # Otherwise later commands could find room, and overtake these.
        store_attempt(table, claim.channel, claim.sequence, attempt, ctx.now_ms)
    return []


def _record(claim: Claim, attempt: Attempt, ctx: CommandContext, replies: list[bytes]) -> None:
    attempt.add(claim.position, claim.replies + replies)
    attempt.replies = within(attempt.replies, max_recorded_bytes(ctx.limits))
    store_attempt(ctx.clients, claim.channel, claim.sequence, attempt, ctx.now_ms)
