"""COMITY.LEASE, and the restart of leases after an outage. `state.lease_table` has the rule."""

from comity.formats.resp import integer
from comity.store.command import ONE_KEY, UPDATE_ACCESS, command
from comity.store.engines.layout import EXPIRES_MS, VALUE
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_LEASE_TTLS
from comity.store.state.context import CommandContext
from comity.store.state.lease_table import LeaseTable, Name, starting_at
from comity.store.types.elements import member_key
from comity.store.values.field_ttl import deadline_of
from comity.store.values.value import Value


def _expiry_ms(ctx: CommandContext, name: Name) -> int:
    """Return when a key or field expires, or 0 if it is missing or has no TTL."""
    key, *fields = name
    if (cell := ctx.cell(key)) is None:
        return 0
    if not fields:
        return cell[EXPIRES_MS]
    value = cell[VALUE]
    has_ttls = isinstance(value, Value) and value.kind.has_field_ttls
    expires_ms = deadline_of(value, member_key(fields[0])) if has_ttls else 0
    return expires_ms if expires_ms > ctx.now_ms else 0


def mark_lease(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.LEASE: make the remaining TTL a lease, until the TTL is changed.

    The reply tells only whether there is a TTL, because a speculative run has no table.
    """
    if len(args) > 3:
        raise CommandError(b"ERR syntax error")
    name = tuple(args[1:])
    expires_ms = _expiry_ms(ctx, name)
    if ctx.leases is not None:
        if expires_ms:
            ctx.leases.put(name, starting_at(ctx.now_ms, expires_ms - ctx.now_ms))
        else:
            ctx.leases.remove(name)
    return integer(int(expires_ms > 0))


def check_leases(ctx: CommandContext, table: LeaseTable, stamp_ms: int, may_write: bool) -> None:
    """Restart the leases that an outage has interrupted. Call before the time advances to `stamp_ms`."""
    for name, lease in list(table.take_due(stamp_ms)):
        key, *fields = name
        if _expiry_ms(ctx, name) != lease.expires_ms:
            continue
        if lease.was_interrupted(ctx.now_ms, stamp_ms) and may_write and not ctx.txns.blocks([key], True):
            restarted = starting_at(stamp_ms, lease.ttl_ms)
            words = [key, b"%d" % restarted.expires_ms]
            ctx.execute(
                ctx, [b"HPEXPIREAT", *words, b"FIELDS", b"1", *fields] if fields else [b"PEXPIREAT", *words]
            )
            table.put(name, restarted)
        elif stamp_ms < lease.expires_ms:
            table.put(name, lease._replace(check_ms=min(stamp_ms + lease.step_ms, lease.expires_ms)))


# fmt: off
COMMANDS = (
    command(
        "COMITY.LEASE key [field]", -2, "write fast removes needs_log", mark_lease, "generic", "7.0.0",
        "Start the current TTL of a key or hash field again if an outage of its shard uses it up",
        key=ONE_KEY, access=UPDATE_ACCESS, min_format=WITH_LEASE_TTLS, event="",
    ),
)
# fmt: on
