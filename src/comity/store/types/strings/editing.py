"""Changes part of a string, whether it is stored whole or in pages, and decides when paging it pays."""

from collections.abc import Sequence

from comity.store.engines.layout import EXPIRES_MS, VALUE, Cell
from comity.store.limits import COPY_COST_DIVISOR
from comity.store.state.context import CommandContext, check_length
from comity.store.values.paged_string import (
    MAX_EDITED_WHOLE_BYTES,
    PAGE_BYTES,
    PagedString,
    new_paged_string,
)
from comity.store.values.pages import Pages
from comity.store.values.value import PAGED_STRING

Write = tuple[int, bytes]
"""An offset, and the bytes that replace those from there on."""

NO_STRING: Cell = (b"", 0, 0)
"""Stands for a missing key, which an edit treats as an empty string."""


def edit(ctx: CommandContext, key: bytes, cell: Cell, writes: Sequence[Write], end: int, padding: int) -> int:
    """Apply `writes` in order to the string in `cell`, which is from `CommandContext.string`, and return its
    new length. Raise `CommandError` if it would be too long.

    The writes reach up to the offset `end`. `padding` is the number of new bytes that the command's arguments
    do not supply, or any negative number for none. Without writes, only the limits are checked.
    """
    data, _, expires_ms = cell
    check_length(end, ctx.limits.string_bytes)
    length = max(end, len(data))
    if data.__class__ is PagedString or (length > MAX_EDITED_WHOLE_BYTES and ctx.can_page_strings):
        if writes:
            _edit_pages(ctx, key, cell, writes, length)
        return length
    ctx.charge_bytes(max(padding, len(data) // COPY_COST_DIVISOR))
    if writes:
        ctx.put(key, _edited(data, writes, length), expires_ms)
    return length


def _edited(data: bytes, writes: Sequence[Write], length: int) -> bytes:
    if len(writes) == 1:  # One join, with zeros that are only read, so that a long value is allocated once.
        start, part = writes[0]
        return b"".join((data[:start], bytes(max(0, start - len(data))), part, data[start + len(part) :]))
    edited = bytearray(data.ljust(length, b"\0"))
    for start, part in writes:
        edited[start : start + len(part)] = part
    return bytes(edited)


def _edit_pages(ctx: CommandContext, key: bytes, cell: Cell, writes: Sequence[Write], length: int) -> None:
    data, _, expires_ms = cell
    touched_bytes = min(length, sum([PAGE_BYTES + len(part) for _, part in writes]))
    is_whole = data.__class__ is bytes
    ctx.charge_bytes((touched_bytes + (len(data) if is_whole else 0)) // COPY_COST_DIVISOR)
    if is_whole:
        ctx.put(key, new_paged_string(data, ctx.rows), expires_ms)
    value = ctx.for_update(key, PAGED_STRING)
    pages = Pages(value.trees[0], PAGE_BYTES)
    for start, part in writes:
        pages.overwrite(start, part)
    pages.write_to(value.trees[0])
    value.metadata = length
    ctx.save(key, value)


def set_expiry(ctx: CommandContext, key: bytes, cell: Cell, expires_ms: int) -> None:
    """Give the value of any type in `cell`, which is from `CommandContext.cell`, a new expiry time, or none
    for 0. A key often gets its first TTL just after it was set, so only changing a TTL counts as an edit.
    """
    data = cell[VALUE]
    if (
        cell[EXPIRES_MS]
        and data.__class__ is bytes
        and len(data) > MAX_EDITED_WHOLE_BYTES
        and ctx.can_page_strings
    ):
        data = new_paged_string(data, ctx.rows)
    ctx.put(key, data, expires_ms)
