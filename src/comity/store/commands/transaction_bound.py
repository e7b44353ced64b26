"""Decides before a transaction runs whether it would exceed a hard limit.

A transaction past a hard limit must have no effect, and applied commands cannot be undone. So EXEC first
tries the commands on an overlay, unless the sizes of their keys show that they stay within the limits.
"""

from collections.abc import Sequence
from typing import Any

from comity.store.commands.ranges import MAX_REPLY_BYTES
from comity.store.compat import replies
from comity.store.engines.layout import VALUE
from comity.store.payloads.batches import INTERNAL_COMMAND_PREFIX
from comity.store.scripts.hard_limits import REPLIES_TOO_LARGE
from comity.store.state.context import CommandContext
from comity.store.types.elements import MAX_DIGITS, is_long_number
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.paged_string import as_string

_COST_OF_ARGUMENTS = frozenset(
    b"DECR DECRBY DEL EXISTS EXPIRE EXPIREAT HDEL HEXISTS HINCRBY HLEN HMSET HSET HSETNX INCR INCRBY LLEN "
    b"LPUSH MSET PERSIST PEXPIRE PEXPIREAT PSETEX PTTL RPUSH SADD SCARD SETEX SETNX SISMEMBER SREM TTL "
    b"UNLINK ZADD ZCARD ZINCRBY ZREM ZSCORE".split()
)
"""Common commands whose cost depends only on their arguments, however large their keys are."""
_TAKING_DOUBLES = (b"Z", b"GEO")
"""How the names of the commands on sorted sets begin."""

MIN_BYTES_PER_VISIT = 8
"""No other command counts more than one visit for this many bytes of its keys."""


def limit_rejection(ctx: CommandContext, queued: Sequence[list[bytes] | bytes], size: int) -> bytes:
    """Return the error reply if a transaction whose arguments have `size` bytes would exceed a hard limit.

    A trial that succeeds does not count as work of the log entry. The recorded size of a collection is only
    an estimate, so one replica may skip a trial that another runs.
    """
    commands = [args for args in queued if args and not isinstance(args, bytes)]
    work = ctx.generated_bytes, ctx.scanned_count, ctx.is_budget_spent
    if ctx.ordered_index is not None and _lists_too_much(ctx, commands):
        ctx.is_budget_spent = True
        return replies.error(REPLIES_TOO_LARGE % ctx.limits.answer_bytes)
    ctx.generated_bytes, ctx.scanned_count, ctx.is_budget_spent = work
    if not (_may_change_indexes(ctx, commands) or _may_exceed_limits(ctx, commands, size)):
        return b""
    # An overlay shares the client sessions, which internal commands change. The real run may forbid those.
    commands = [args for args in commands if not args[0].upper().startswith(INTERNAL_COMMAND_PREFIX)]
    rejection: bytes = ctx.speculate(ctx, commands, ctx.now_ms, ctx.index).rejection
    if not rejection:
        ctx.generated_bytes, ctx.scanned_count, ctx.is_budget_spent = work
    return rejection


def _lists_too_much(ctx: CommandContext, commands: list[list[bytes]]) -> bool:
    """Return whether the replies to COMITY.RANGE may be too large. An overlay cannot execute that command."""
    room, added_bytes = ctx.limits.answer_bytes, 0
    for args in commands:
        if args[0].upper() != b"COMITY.RANGE":
            added_bytes += sum(map(len, ctx.keys_in(args, ctx.format)))
        elif room <= 0:
            return True
        else:
            room -= len(ctx.execute(ctx, args)) + min(added_bytes, MAX_REPLY_BYTES)
    return False


def _may_change_indexes(ctx: CommandContext, commands: list[list[bytes]]) -> bool:
    return ctx.limits_indexing and any(
        ctx.search_indexes.numbers_for(key) for args in commands for key in ctx.keys_in(args, ctx.format)
    )


def _may_exceed_limits(ctx: CommandContext, commands: list[list[bytes]], size: int) -> bool:
    """Return False if a transaction whose arguments have `size` bytes is certainly within the hard limits."""
    room = min(ctx.limits.answer_bytes // 2, MIN_BYTES_PER_VISIT * ctx.limits.visited_per_request)
    # The most that earlier commands can have added to one key.
    added_bytes, added_count = size, sum(map(len, commands))
    for args in commands:
        name = args[0].upper()
        if size > MAX_DIGITS and name.startswith(_TAKING_DOUBLES) and any(map(is_long_number, args)):
            return True
        if name in _COST_OF_ARGUMENTS or (name == b"SET" and len(args) == 3):
            continue
        if name in ctx.unpredictable_commands or not (keys := ctx.keys_in(args, ctx.format)):
            return True
        sizes, counts = zip(*[_measure(ctx, key) for key in keys], strict=True)
        if name == b"APPEND" and sizes[0] + added_bytes > ctx.limits.string_bytes:
            return True
        repeats = len(args) - 1  # Each argument may select the same key or element.
        room -= (max(sizes) + added_bytes) * repeats
        if room < 0 or (max(counts) + added_count) * repeats >= ctx.max_elements:
            return True
        if len(keys) > 1:
            added_bytes, added_count = added_bytes + sum(sizes), added_count + sum(counts)
    return False


def _measure(ctx: CommandContext, key: bytes) -> tuple[int, int]:
    """Return the bytes and the number of elements of a key."""
    cell = ctx.cell(key)
    data: Any = b"" if cell is None else cell[VALUE]
    if (string := as_string(data)) is not None:
        return len(string), 0
    count = data.element_count
    return data.rows.content_bytes + ENTRY_BYTES * count, count
