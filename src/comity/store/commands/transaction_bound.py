"""A cheap upper bound on what a transaction reads and creates, which spares most transactions a trial run.

A transaction past a hard limit must have no effect, and applied commands cannot be undone. So EXEC first
tries the commands on an overlay, unless the sizes of their keys show that they stay within the limits.
"""

from __future__ import annotations

from collections.abc import Sequence

from comity.store.context import CommandContext
from comity.store.types import elements
from comity.store.values.node import ENTRY_BYTES

_COST_OF_ARGUMENTS = frozenset(
    b"DECR DECRBY DEL EXISTS EXPIRE EXPIREAT HDEL HEXISTS HINCRBY HLEN HMSET HSET HSETNX INCR INCRBY LLEN "
    b"LPUSH MSET PERSIST PEXPIRE PEXPIREAT PSETEX PTTL RPUSH SADD SCARD SETEX SETNX SISMEMBER SREM TTL "
    b"UNLINK ZADD ZCARD ZINCRBY ZREM ZSCORE".split()
)
"""Common commands whose cost depends only on their arguments, however large their keys are."""

_UNPREDICTABLE = frozenset(
    b"BITFIELD DUMP HRANDFIELD HSCAN LCS PFADD PFCOUNT PFDEBUG PFMERGE RESTORE SETBIT SETRANGE SORT SORT_RO "
    b"SRANDMEMBER SSCAN XACKDEL XDELEX ZRANDMEMBER ZSCAN".split()
)
"""The commands with keys that may cost far more than the size of their arguments and those keys, or that have
a limit of their own.
"""

MIN_BYTES_PER_VISIT = 8
"""No other command counts more than one visit for this many bytes of its keys."""


def may_exceed_limits(ctx: CommandContext, commands: Sequence[list[bytes] | bytes], size: int) -> bool:
    """Return False if a transaction whose arguments have `size` bytes is certainly within the hard limits."""
    room = min(ctx.limits.answer_bytes // 2, MIN_BYTES_PER_VISIT * ctx.limits.visited_per_request)
    # The most that earlier commands can have added to one key.
    added_bytes, added_count = size, sum(map(len, commands))
    for args in commands:
        if isinstance(args, bytes) or not args:
            continue
        name = args[0].upper()
        if name in _COST_OF_ARGUMENTS or (name == b"SET" and len(args) == 3):
            continue
        if name in _UNPREDICTABLE or not (keys := ctx.keys_in(args, ctx.format)):
            return True
        sizes, counts = zip(*[_measure(ctx, key) for key in keys], strict=True)
        repeats = len(args) - 1  # Each argument may select the same key or element.
        room -= (max(sizes) + added_bytes) * repeats
        if room < 0 or (max(counts) + added_count) * repeats >= elements.MAX_ELEMENTS:
            return True
        if len(keys) > 1:
            added_bytes, added_count = added_bytes + sum(sizes), added_count + sum(counts)
    return False


def _measure(ctx: CommandContext, key: bytes) -> tuple[int, int]:
    """Return the bytes and the number of elements of a key."""
    cell = ctx.cell(key)
    data = b"" if cell is None else cell[0]
    if isinstance(data, bytes):
        return len(data), 0
    count = data.element_count
    return data.rows.content_bytes + ENTRY_BYTES * count, count
