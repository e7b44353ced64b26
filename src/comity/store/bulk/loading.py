"""Stores many keys at once, with the effect that `CommandContext.put` has on each."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

from comity.store.engines.layout import Cell
from comity.store.state.context import CommandContext
from comity.store.values.paged_string import MAX_WHOLE_BYTES


def load_cells(ctx: CommandContext, keys: Sequence[bytes], cells: Sequence[Cell]) -> None:
    """Replace the record of each key with its (value, `ctx.index`, expiry time), in order.

    Replicas may take different branches here, so both must give the same state.
    """
    if _only_need_storing(ctx, keys, cells) and ctx.store_new(keys, cells):
        ctx.keys += len(keys)
        times = [cell[2] for cell in cells]
        for expires_ms, key in zip(filter(None, times), compress(keys, times), strict=True):
            ctx.expiry.add(expires_ms, key)
        return
    ctx.prefetch(keys)
    for key, (data, _, expires_ms) in zip(keys, cells, strict=True):
        ctx.put(key, data, expires_ms)


def _only_need_storing(ctx: CommandContext, keys: Sequence[bytes], cells: Sequence[Cell]) -> bool:
    """Return whether, if the keys are new, `CommandContext.put` would only store, count and time them."""
    if ctx.__class__ is not CommandContext or ctx.changes.enabled or ctx.ordered_index is not None:
        return False
    now_ms = ctx.now_ms
    for data, _, expires_ms in cells:
        if 0 < expires_ms <= now_ms or (
            len(data) > MAX_WHOLE_BYTES if type(data) is bytes else data.metadata
        ):
            return False
    return not ctx.blocked_keys or ctx.blocked_keys.isdisjoint(keys)
