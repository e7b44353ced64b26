"""Checks whether commands touch keys that a cross-shard transaction has locked (see `txn_table`)."""

from collections.abc import Iterator, Sequence
from itertools import repeat

from comity.formats.versions import SUPPORTED
from comity.store.command_table import (
    COMMANDS_READING_UNDECLARED_KEYS,
    INTERNAL,
    TABLE,
    arity_fits,
    find,
    keys_of,
)
from comity.store.commands.eviction import NAME as EVICT
from comity.store.commands.excerpts import FETCH
from comity.store.commands.migration import READ_KEYS
from comity.store.commands.transactions import decode_exec
from comity.store.commands.two_phase import DECIDE, PREPARE, VERSIONS
from comity.store.old_formats import WITH_PACED_CLEANUP
from comity.store.payloads.batches import Batch
from comity.store.scripts.effects import decode_effects as effects_of
from comity.store.scripts.listings import LIST_KEYS
from comity.store.state.context import CommandContext
from comity.store.state.expired_locks import blocks_read

INTERNAL_READS = frozenset({READ_KEYS, FETCH, VERSIONS})
"""Internal read commands that nodes send on behalf of clients."""

KeyAccess = tuple[Sequence[bytes] | None, bool]
"""(keys, whether they may be written). None stands for all keys."""


def touches_locked(ctx: CommandContext, batch: Batch, cluster_format: int) -> bool:
    """Return True if any command of a batch conflicts with a transaction's locks."""
    if batch.keys and ctx.txns.blocks(batch.keys, writes=True):
        return True
    return any(map(is_blocked, repeat(ctx), batch.commands, repeat(cluster_format)))


def is_blocked(ctx: CommandContext, args: list[bytes], cluster_format: int = SUPPORTED.newest) -> bool:
    """Return True if a command conflicts with a transaction's locks."""
    if not args or args[0] in (PREPARE, DECIDE):  # These have no key accesses.
        return False
    for keys, writes in key_accesses(args, cluster_format):
        if ctx.txns.blocks(keys, writes=True) if writes else blocks_read(ctx, keys, cluster_format):
            return True
    return False


def key_accesses(args: list[bytes], cluster_format: int = SUPPORTED.newest) -> Iterator[KeyAccess]:
    """Yield the key accesses of a command and of the commands nested in it."""
    name = args[0].upper() if args else b""
    if name == b"EXEC":
        watches, commands = decode_exec(args)
        yield watches, False
        for command in commands:
            yield from key_accesses(command, cluster_format)
    elif name == b"COMITY.EFFECTS":
        reads, commands = effects_of(args)
        yield reads, False
        for command in commands:
            yield from key_accesses(command, cluster_format)
    elif name == b"CLIENT":
        yield from key_accesses(args[4:], cluster_format)
    elif name == b"WATCH":
        yield args[1:], False
    elif name in INTERNAL_READS:
        yield keys_of(INTERNAL[name], args), False
    elif name == LIST_KEYS:
        yield None, False
    elif name == EVICT and cluster_format < WITH_PACED_CLEANUP:
        yield args[1::2], True
    elif name in TABLE:
        found = find(name)
        if found is not None and arity_fits(found, len(args)) and "connection" not in found.flags:
            named = found.first_key and name not in COMMANDS_READING_UNDECLARED_KEYS
            yield keys_of(found, args, cluster_format) if named else None, "write" in found.flags
