"""Stores many keys at once, with the effect that `CommandContext.put` has on each."""

from collections.abc import Sequence
from itertools import compress

from comity.store.bulk.blocks import decode_records
from comity.store.compat.arguments import INTEGER_MAX
from comity.store.engines.layout import EXPIRES_MS, Cell
from comity.store.limits import KEY_OVERHEAD_BYTES
from comity.store.state.context import CommandContext
from comity.store.values.paged_string import MAX_WHOLE_BYTES
from comity.store.values.records import header_bytes, string_expiries, with_version

SMALL_GROUP_DIVISOR = 32
"""A group within its cache size divided by this caches what it loads, and so need not ask the engine."""


def load_records(ctx: CommandContext, keys: Sequence[bytes], records: Sequence[bytes]) -> None:
    """Do what `load_cells` does with `decode_records`, but leave new strings encoded if possible."""
    is_large = ctx.weight + KEY_OVERHEAD_BYTES * len(keys) > ctx.cache_bytes // SMALL_GROUP_DIVISOR
    if is_large and _are_unobserved(ctx, keys) and len(set(keys)) == len(keys):
        times, now_ms = string_expiries(records, MAX_WHOLE_BYTES), ctx.now_ms
        if any(times):
            kept = [not each or now_ms < each <= INTEGER_MAX for each in times]
            others = [not each for each in kept]  # Only they can be malformed, so they come first.
            load_cells(ctx, [*compress(keys, others)], decode_records(ctx, [*compress(records, others)]))
            keys, records, times = (
                [*compress(keys, kept)],
                [*compress(records, kept)],
                [*compress(times, kept)],
            )
        if ctx.stage_new(
            keys, with_version(records, ctx.index), sum(map(len, records)) - header_bytes(times)
        ):
            _count_new(ctx, keys, times)
            return
    load_cells(ctx, keys, decode_records(ctx, records))


def load_cells(ctx: CommandContext, keys: Sequence[bytes], cells: Sequence[Cell]) -> None:
    """Replace the record of each key with its (value, `ctx.index`, expiry time), in order.

    Replicas may take different branches here, so both must give the same state.
    """
    if _only_need_storing(ctx, keys, cells) and ctx.store_new(keys, cells):
        _count_new(ctx, keys, [cell[EXPIRES_MS] for cell in cells])
        return
    ctx.prefetch(keys)
    for key, (data, _, expires_ms) in zip(keys, cells, strict=True):
        ctx.put(key, data, expires_ms)


def _only_need_storing(ctx: CommandContext, keys: Sequence[bytes], cells: Sequence[Cell]) -> bool:
    """Return whether, if the keys are new, `CommandContext.put` would only store, count and time them."""
    now_ms = ctx.now_ms
    for data, _, expires_ms in cells:
        if 0 < expires_ms <= now_ms or (
            len(data) > MAX_WHOLE_BYTES if type(data) is bytes else data.metadata
        ):
            return False
    return _are_unobserved(ctx, keys)


def _are_unobserved(ctx: CommandContext, keys: Sequence[bytes]) -> bool:
    if ctx.__class__ is not CommandContext or ctx.changes.enabled or ctx.ordered_index is not None:
        return False
    return not ctx.blocked_keys or ctx.blocked_keys.isdisjoint(keys)


def _count_new(ctx: CommandContext, keys: Sequence[bytes], times: list[int]) -> None:
    ctx.keys += len(keys)
    for expires_ms, key in zip(filter(None, times), compress(keys, times), strict=True):
        ctx.expiry.add(expires_ms, key)
