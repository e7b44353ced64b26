"""Moves a group's replicated clock back after the nodes' clocks ran ahead; see `Proposal.rewind_ttl_ms`."""

from comity.store.state.change_feed import EXPIRED
from comity.store.state.context import CommandContext
from comity.store.state.expiry import Entry, ExpiryIndex
from comity.store.values.field_ttl import deadline_of, expired_fields, set_deadline

NO_LIMIT = 1 << 62
ELEMENTS_PER_KEY = 4
"""Changing a key takes as long as a command takes for this many elements; see `Rows.on_progress`."""


def rewind(context: CommandContext, to_ms: int, short_ttl_ms: int) -> None:
    """Move the replicated clock back to `to_ms`, unless a transaction locks a key whose expiry time would
    change.

    Keys and fields that have expired stay expired. Those with at most `short_ttl_ms` left keep their
    remaining TTL, so that locks taken while the clock was ahead still expire. The others keep their absolute
    expiry time.
    """
    by_ms, until_ms = context.now_ms - to_ms, context.now_ms + short_ttl_ms
    if by_ms <= 0:
        return
    context.rows.expect(ELEMENTS_PER_KEY * context.keys)
    context.reclaim_expired_keys(NO_LIMIT)
    context.reclaim_expired_fields(NO_LIMIT)
    context.changes.end_command(EXPIRED)
    keys, hashes = (
        _entries_expiring_by(context.expiry, until_ms),
        _entries_expiring_by(context.field_expiry, until_ms),
    )
    if any(context.txns.blocks([key], writes=True) for _, key in (*keys, *hashes)):
        return
    context.now_ms = to_ms
    for _, key in hashes:
        context.rows.step()
        value = (context.dirty.get(key) or context.load(key))[0].writable()
        for place in expired_fields(value, until_ms):
            set_deadline(value, place, deadline_of(value, place) - by_ms)
        context.save(key, value)
    for expires_ms, key in keys:
        context.rows.step()
        context.put(key, (context.dirty.get(key) or context.load(key))[0], expires_ms - by_ms)
    context.changes.on_rewind()


def _entries_expiring_by(index: ExpiryIndex, until_ms: int) -> list[Entry]:
    """Return the index entries that expire at or before `until_ms`. The index exposes only its earliest
    entry, so they are removed one by one and then added back.
    """
    found = []
    while (first := index.first()) is not None and first[0] <= until_ms:
        index.remove(*first)
        found.append(first)
    for entry in found:
        index.add(*entry)
    return found
