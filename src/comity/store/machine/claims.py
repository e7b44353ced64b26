"""Executes a batch that has proxied writes, and records their replies; see `sessions.tickets`."""

from __future__ import annotations

from collections.abc import Sequence

from comity.formats.resp import OK
from comity.formats.versions import WITH_WHOLE_REQUESTS
from comity.store.execution import FailureHandler, execute_batch
from comity.store.payloads.batches import Batch, Claim
from comity.store.sessions.tickets import (
    FENCED,
    UNKNOWN_REPLY,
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
    at = 0
    while at < len(commands) and not ctx.is_budget_spent:
        if claims := claims_by_command.get(id(commands[at])):
            count = claims[0].count or 1
            _execute_claimed(claims, ctx, commands[at : at + count], replies, failed)
            at += count
        else:
            execute_batch(ctx, [commands[at]], replies, failed)
            at += 1


def _execute_claimed(
    claims: list[Claim],
    ctx: CommandContext,
    commands: Sequence[list[bytes]],
    replies: list[bytes],
    failed: FailureHandler,
) -> None:
    found = [find_attempt(ctx.clients, claim.channel, claim.sequence, ctx.now_ms) for claim in claims]
    attempts = [attempt for attempt in found if attempt is not None and not attempt.is_fenced]
    if len(attempts) < len(claims):
        replies += [FENCED] * len(commands)
        return
    if not all(has_room(ctx.clients, claim.channel) for claim in claims):
        for claim, attempt in zip(claims, attempts, strict=True):
            attempt.is_fenced = True  # Otherwise later commands could find room, and overtake these.
            store_attempt(ctx.clients, claim.channel, claim.sequence, attempt, ctx.now_ms)
        replies += [FENCED] * len(commands)
        return
    recorded = []
    for args in commands:
        ctx.has_local_reply = ctx.format < WITH_WHOLE_REQUESTS
        execute_batch(ctx, [args], replies, failed)
        recorded.append(UNKNOWN_REPLY if ctx.has_local_reply else replies[-1])
        if ctx.is_budget_spent:
            break
    for claim, attempt in zip(claims, attempts, strict=True):
        if claim.count or replies[-1] == OK:
            attempt.add(claim.position, claim.replies + recorded[: claim.count])
            attempt.replies = within(attempt.replies, max_recorded_bytes(ctx.limits))
            store_attempt(ctx.clients, claim.channel, claim.sequence, attempt, ctx.now_ms)
