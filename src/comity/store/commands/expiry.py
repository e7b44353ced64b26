"""TTL commands. Expiry is decided by the log's timestamps, never by a local clock."""

from __future__ import annotations

from comity.formats.resp import integer as number
from comity.formats.versions import FIRST
from comity.store.command import ONE_KEY, READ_ACCESS, SLOW_ON_LARGE_VALUE, UPDATE_ACCESS, command
from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, expiry_error, integer
from comity.store.compat.replies import ONE, ZERO
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext

NO_KEY = b":-2\r\n"
NO_EXPIRY = b":-1\r\n"

_OPTIONS = frozenset({b"NX", b"XX", b"GT", b"LT"})


def _parse_conditions(args: list[bytes]) -> set[bytes]:
    chosen = set()
    for text in args[3:]:
        option = text.upper()
        if option not in _OPTIONS:
            raise CommandError(b"ERR Unsupported option %b" % text)
        chosen.add(option)
    if b"NX" in chosen and len(chosen) > 1:
        raise CommandError(b"ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in chosen and b"LT" in chosen:
        raise CommandError(b"ERR GT and LT options at the same time are not compatible")
    return chosen


def _expire(ctx: CommandContext, args: list[bytes], base_ms: int, unit_ms: int) -> bytes:
    options = _parse_conditions(args) if len(args) > 3 else None
    time = integer(args[2]) * unit_ms
    if not INTEGER_MIN <= time <= INTEGER_MAX - base_ms:
        raise expiry_error(args[0])
    time += base_ms
    key = args[1]
    cell = ctx.cell(key)
    if cell is None:
        return ZERO
    if options:
        # A key that never expires counts as expiring later than any time.
        current = cell[2]
        if (
            (b"NX" in options and current)
            or (b"XX" in options and not current)
            or (b"GT" in options and (not current or time <= current))
            or (b"LT" in options and current and time >= current)
        ):
            return ZERO
    if time <= ctx.now_ms:
        ctx.delete(key)
    else:
        ctx.put(key, cell[0], time)
    return ONE


def expire(ctx: CommandContext, args: list[bytes]) -> bytes:
    """EXPIRE: set a key's time to live, in seconds."""
    return _expire(ctx, args, ctx.now_ms, 1000)


def pexpire(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PEXPIRE: set a key's time to live, in milliseconds."""
    return _expire(ctx, args, ctx.now_ms, 1)


def expireat(ctx: CommandContext, args: list[bytes]) -> bytes:
    """EXPIREAT: set a key's expiration time, in Unix seconds."""
    return _expire(ctx, args, 0, 1000)


def pexpireat(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PEXPIREAT: set a key's expiration time, in Unix milliseconds."""
    return _expire(ctx, args, 0, 1)


def _expiry_reply(ctx: CommandContext, key: bytes, base_ms: int, unit_ms: int) -> bytes:
    cell = ctx.cell(key)
    if cell is None:
        return NO_KEY
    if not cell[2]:
        return NO_EXPIRY
    return number((cell[2] - base_ms + unit_ms // 2) // unit_ms)


def ttl(ctx: CommandContext, args: list[bytes]) -> bytes:
    """TTL: return a key's time to live in seconds; -1 if it has none, -2 if the key does not exist."""
    return _expiry_reply(ctx, args[1], ctx.now_ms, 1000)


def pttl(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PTTL: return a key's time to live in milliseconds; -1 if it has none, -2 if the key does not exist."""
    return _expiry_reply(ctx, args[1], ctx.now_ms, 1)


def expiretime(ctx: CommandContext, args: list[bytes]) -> bytes:
    """EXPIRETIME: return a key's expiration time, in Unix seconds."""
    return _expiry_reply(ctx, args[1], 0, 1000)


def pexpiretime(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PEXPIRETIME: return a key's expiration time, in Unix milliseconds."""
    return _expiry_reply(ctx, args[1], 0, 1)


def persist(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PERSIST: remove a key's expiration time."""
    cell = ctx.cell(args[1])
    if cell is None or not cell[2]:
        return ZERO
    ctx.put(args[1], cell[0])
    return ONE


# fmt: off
COMMANDS = (
    command(
        "EXPIRE key seconds [NX|XX|GT|LT]", -3, "write fast removes", expire, "generic", "1.0.0",
        "Set a key's time to live, in seconds", key=ONE_KEY, access=UPDATE_ACCESS,
        slow_on=SLOW_ON_LARGE_VALUE, min_format=FIRST,
    ),
    command(
        "PEXPIRE key milliseconds [NX|XX|GT|LT]", -3, "write fast removes", pexpire, "generic", "2.6.0",
        "Set a key's time to live, in milliseconds", key=ONE_KEY, access=UPDATE_ACCESS,
        slow_on=SLOW_ON_LARGE_VALUE, min_format=FIRST, event="expire",
    ),
    command(
        "EXPIREAT key unix-time-seconds [NX|XX|GT|LT]", -3, "write fast removes", expireat, "generic",
        "1.2.0", "Set a key's expiration time, in Unix seconds", key=ONE_KEY, access=UPDATE_ACCESS,
        slow_on=SLOW_ON_LARGE_VALUE, min_format=FIRST, event="expire",
    ),
    command(
        "PEXPIREAT key unix-time-milliseconds [NX|XX|GT|LT]", -3, "write fast removes", pexpireat, "generic",
        "2.6.0", "Set a key's expiration time, in Unix milliseconds", key=ONE_KEY, access=UPDATE_ACCESS,
        slow_on=SLOW_ON_LARGE_VALUE, min_format=FIRST, event="expire",
    ),
    command(
        "TTL key", 2, "readonly fast timed", ttl, "generic", "1.0.0",
        "Return a key's time to live in seconds; -1 if it has none, -2 if the key does not exist",
        key=ONE_KEY, access=READ_ACCESS, tips="nondeterministic_output", min_format=FIRST,
    ),
    command(
        "PTTL key", 2, "readonly fast timed", pttl, "generic", "2.6.0",
        "Return a key's time to live in milliseconds; -1 if it has none, -2 if the key does not exist",
        key=ONE_KEY, access=READ_ACCESS, tips="nondeterministic_output", min_format=FIRST,
    ),
    command(
        "EXPIRETIME key", 2, "readonly fast", expiretime, "generic", "7.0.0",
        "Return a key's expiration time, in Unix seconds", key=ONE_KEY, access=READ_ACCESS, min_format=FIRST,
    ),
    command(
        "PEXPIRETIME key", 2, "readonly fast", pexpiretime, "generic", "7.0.0",
        "Return a key's expiration time, in Unix milliseconds", key=ONE_KEY, access=READ_ACCESS,
        min_format=FIRST,
    ),
    command(
        "PERSIST key", 2, "write fast", persist, "generic", "2.2.0", "Remove a key's expiration time",
        key=ONE_KEY, access=UPDATE_ACCESS, slow_on=SLOW_ON_LARGE_VALUE, min_format=FIRST,
    ),
)
# fmt: on
