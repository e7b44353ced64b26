"""TTL commands for hash fields. As for keys, the log's timestamps decide expiry."""

from __future__ import annotations

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.formats.versions import WITH_COLLECTIONS
from comity.store.command import ONE_KEY, READ_ACCESS, UPDATE_ACCESS, Apply, Command, command
from comity.store.compat.arguments import INTEGER_MAX, expiry_error, integer
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import member_key
from comity.store.values.field_ttl import deadline_of, set_deadline
from comity.store.values.value import HASH

NO_FIELD, NO_EXPIRY, CONDITION_NOT_MET, EXPIRY_CHANGED, FIELD_DELETED = -2, -1, 0, 1, 2
"""The per-field result codes in replies."""

_CONDITIONS = (b"NX", b"XX", b"GT", b"LT")


def _fields(args: list[bytes], at: int) -> list[bytes]:
    """Parse `FIELDS numfields field...` at index `at`, and return the fields."""
    if at + 1 >= len(args) or args[at].upper() != b"FIELDS":
        raise CommandError(b"ERR Mandatory argument FIELDS is missing or not at the right position")
    count = integer(args[at + 1])
    if count < 1:
        raise CommandError(b"ERR Parameter `numFields` should be greater than 0")
    if count != len(args) - at - 2:
        raise CommandError(b"ERR The `numfields` parameter must match the number of arguments")
    return args[at + 2 :]


def _condition_met(condition: bytes, now: int, wanted: int) -> bool:
    """Return True if an NX, XX, GT or LT condition allows changing a field's expiry from `now` to `wanted`.

    A field without a TTL (0) counts as expiring later than any time.
    """
    return {
        b"": True,
        b"NX": not now,
        b"XX": bool(now),
        b"GT": bool(now) and wanted > now,
        b"LT": not now or wanted < now,
    }[condition]


def _expire(ctx: CommandContext, args: list[bytes], base_ms: int, unit_ms: int) -> bytes:
    time = integer(args[2])
    if time < 0 or time * unit_ms > INTEGER_MAX - base_ms:
        raise expiry_error(args[0])
    at_ms = base_ms + time * unit_ms
    condition = args[3].upper() if len(args) > 3 and args[3].upper() in _CONDITIONS else b""
    fields = _fields(args, 4 if condition else 3)
    if ctx.value(args[1], HASH) is None:
        return array([number(NO_FIELD)] * len(fields))
    value = ctx.for_update(args[1], HASH)
    tree = value.trees[0]
    results = []
    for field in fields:
        place = member_key(field)
        if place not in tree:
            results.append(NO_FIELD)
        elif not _condition_met(condition, deadline_of(value, place), at_ms):
            results.append(CONDITION_NOT_MET)
        elif at_ms <= ctx.now_ms:
            set_deadline(value, place, 0)
            tree.remove(place)
            results.append(FIELD_DELETED)
        else:
            set_deadline(value, place, at_ms)
            results.append(EXPIRY_CHANGED)
    if EXPIRY_CHANGED in results or FIELD_DELETED in results:
        ctx.save(args[1], value)
    return array([number(each) for each in results])


def hexpire(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HEXPIRE: set the time to live of fields, in seconds."""
    return _expire(ctx, args, ctx.now_ms, 1000)


def hpexpire(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HPEXPIRE: set the time to live of fields, in milliseconds."""
    return _expire(ctx, args, ctx.now_ms, 1)


def hexpireat(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HEXPIREAT: set the expiration time of fields, in Unix seconds."""
    return _expire(ctx, args, 0, 1000)


def hpexpireat(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HPEXPIREAT: set the expiration time of fields, in Unix milliseconds."""
    return _expire(ctx, args, 0, 1)


def hpersist(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HPERSIST: remove the expiration time of fields."""
    fields = _fields(args, 2)
    if ctx.value(args[1], HASH) is None:
        return array([number(NO_FIELD)] * len(fields))
    value = ctx.for_update(args[1], HASH)
    results = []
    for field in fields:
        place = member_key(field)
        if place not in value.trees[0]:
            results.append(NO_FIELD)
        elif deadline_of(value, place):
            set_deadline(value, place, 0)
            results.append(EXPIRY_CHANGED)
        else:
            results.append(NO_EXPIRY)
    if EXPIRY_CHANGED in results:
        ctx.save(args[1], value)
    return array([number(each) for each in results])


def _expiry_times_reply(ctx: CommandContext, args: list[bytes], base_ms: int, unit_ms: int) -> bytes:
    fields = _fields(args, 2)
    value = ctx.value(args[1], HASH)
    results = []
    for field in fields:
        place = member_key(field)
        deadline = 0 if value is None else deadline_of(value, place)
        if value is None or place not in value.trees[0] or 0 < deadline <= ctx.now_ms:
            results.append(NO_FIELD)
        else:
            results.append((deadline - base_ms + unit_ms // 2) // unit_ms if deadline else NO_EXPIRY)
    return array([number(each) for each in results])


def httl(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HTTL: return the time to live of fields, in seconds."""
    return _expiry_times_reply(ctx, args, ctx.now_ms, 1000)


def hpttl(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HPTTL: return the time to live of fields, in milliseconds."""
    return _expiry_times_reply(ctx, args, ctx.now_ms, 1)


def hexpiretime(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HEXPIRETIME: return the expiration time of fields, in Unix seconds."""
    return _expiry_times_reply(ctx, args, 0, 1000)


def hpexpiretime(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HPEXPIRETIME: return the expiration time of fields, in Unix milliseconds."""
    return _expiry_times_reply(ctx, args, 0, 1)


def _expire_command(name: str, time: str, apply: Apply, summary: str) -> Command:
    usage = f"{name} key {time} [NX|XX|GT|LT] FIELDS numfields field..."
    return command(
        usage,
        -6,
        "write fast removes",
        apply,
        "hash",
        "7.4.0",
        summary,
        key=ONE_KEY,
        access=UPDATE_ACCESS,
        min_format=WITH_COLLECTIONS,
        event="hexpire",
    )


def _fields_command(
    name: str, apply: Apply, summary: str, flags: str = "readonly fast", access: tuple[str, ...] = READ_ACCESS
) -> Command:
    usage = f"{name} key FIELDS numfields field..."
    return command(
        usage,
        -5,
        flags,
        apply,
        "hash",
        "7.4.0",
        summary,
        key=ONE_KEY,
        access=access,
        min_format=WITH_COLLECTIONS,
    )


COMMANDS = (
    _expire_command("HEXPIRE", "seconds", hexpire, "Set the time to live of fields, in seconds"),
    _expire_command("HPEXPIRE", "milliseconds", hpexpire, "Set the time to live of fields, in milliseconds"),
    _expire_command(
        "HEXPIREAT", "unix-time-seconds", hexpireat, "Set the expiration time of fields, in Unix seconds"
    ),
    _expire_command(
        "HPEXPIREAT",
        "unix-time-milliseconds",
        hpexpireat,
        "Set the expiration time of fields, in Unix milliseconds",
    ),
    _fields_command(
        "HPERSIST", hpersist, "Remove the expiration time of fields", "write fast", UPDATE_ACCESS
    ),
    _fields_command("HTTL", httl, "Return the time to live of fields, in seconds", "readonly fast timed"),
    _fields_command(
        "HPTTL", hpttl, "Return the time to live of fields, in milliseconds", "readonly fast timed"
    ),
    _fields_command("HEXPIRETIME", hexpiretime, "Return the expiration time of fields, in Unix seconds"),
    _fields_command(
        "HPEXPIRETIME", hpexpiretime, "Return the expiration time of fields, in Unix milliseconds"
    ),
)
