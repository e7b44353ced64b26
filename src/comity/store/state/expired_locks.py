"""Hides the expiry of a key on which a cross-shard transaction has a shared lock.

Expiry is a write that no lock can stop. The transaction may have seen the key, so it must precede every read
that finds the key gone, but its other shards may not be locked yet. Such a read therefore waits for the
decision. Locked keys are not reclaimed, so replicas at the same log index agree on which reads these are.
"""

from collections.abc import Collection

from comity.formats.versions import SUPPORTED
from comity.store.old_formats import WITH_LOCKED_EXPIRY
from comity.store.state.context import CommandContext
from comity.store.state.txn_table import WHOLE_GROUP
from comity.store.values.value import Value


def blocks_read(
    ctx: CommandContext, keys: Collection[bytes] | None, cluster_format: int = SUPPORTED.newest
) -> bool:
    """Return whether reading `keys` conflicts with an exclusive lock, or with a shared lock on expired data.
    None means all keys. A check that is part of a log entry must pass the entry's format.
    """
    if ctx.txns.blocks(keys, writes=False):
        return True
    if not (ctx.expiry.count or ctx.field_expiry.count) or cluster_format < WITH_LOCKED_EXPIRY:
        return False
    return ctx.has_expired_data() and any(has_expired(ctx, key) for key in ctx.txns.with_shared_lock(keys))


def has_expired(ctx: CommandContext, key: bytes) -> bool:
    """Return whether a key or one of its fields has expired and is not reclaimed. `WHOLE_GROUP` means any."""
    if key == WHOLE_GROUP:
        return ctx.has_expired_data()
    value, _, expires_ms = ctx.dirty.get(key) or ctx.load(key)
    if 0 < expires_ms <= ctx.now_ms:
        return True
    return isinstance(value, Value) and value.kind.has_field_ttls and 0 < (value.metadata or 0) <= ctx.now_ms
