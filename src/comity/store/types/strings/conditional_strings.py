"""String commands with conditions: DELIFEQ, DELEX, MSETEX and INCREX, and DIGEST, which conditions use."""

from comity.store.command import (
    DELETE_ACCESS,
    ONE_KEY,
    OVERWRITE_ACCESS,
    READ_ACCESS,
    READ_UPDATE_ACCESS,
    command,
)
from comity.store.compat.arguments import arity_error, integer_at_least, syntax_error
from comity.store.compat.replies import ONE, ZERO, bulk
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError
from comity.store.limits import COPY_COST_DIVISOR
from comity.store.old_formats import WITH_REDIS_8_COMMANDS
from comity.store.state.context import CommandContext
from comity.store.types.strings.bounded_increments import increx, increx_events
from comity.store.types.strings.commands import compare, expiry_time
from comity.store.types.write_options import (
    COMPARISONS,
    EXISTENCE_CONDITIONS,
    EXPIRY_OPTIONS,
    EXPIRY_SYNTAX,
    parse_options,
    string_digest,
)
from comity.store.values.paged_string import as_string


def digest(ctx: CommandContext, args: list[bytes]) -> bytes:
    """DIGEST: return the hash of a string."""
    data = ctx.get(args[1])
    if data is None:
        return ctx.null
    ctx.charge_bytes(len(data) // COPY_COST_DIVISOR)
    return bulk(string_digest(bytes(data)))


def delifeq(ctx: CommandContext, args: list[bytes]) -> bytes:
    """DELIFEQ: delete a string if it has the given value."""
    return ONE if ctx.get(args[1]) == args[2] and ctx.delete(args[1]) else ZERO


def delex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """DELEX: delete a key, with an optional condition on its string."""
    if len(args) not in (2, 4):
        raise arity_error(args[0])
    cell = ctx.cell(args[1])
    if cell is None:
        return ZERO
    if len(args) == 4:
        if (data := as_string(cell[VALUE])) is None:
            raise CommandError(b"ERR Key should be of string type if conditions are specified")
        if args[2].upper() not in COMPARISONS:
            raise CommandError(b"ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
        if not compare(ctx, args[2].upper(), args[3], data):
            return ZERO
    ctx.delete(args[1])
    return ONE


def msetex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """MSETEX: set several keys atomically, with an optional condition and time to live."""
    end = 2 + 2 * integer_at_least(args[1], b"ERR invalid numkeys value or out of range", minimum=1)
    if end > len(args):
        raise syntax_error()
    condition, expiry = parse_options(iter(args[end:]), (EXISTENCE_CONDITIONS, EXPIRY_OPTIONS | {b"KEEPTTL"}))
    expires_ms = expiry_time(ctx, args[0], *expiry) if expiry.name in EXPIRY_OPTIONS else 0
    keys = args[2:end:2]
    ctx.prefetch(keys)
    if condition.name and any((ctx.cell(key) is None) == (condition.name == b"XX") for key in keys):
        return ZERO
    for key, data in zip(keys, args[3:end:2], strict=True):
        kept = ctx.cell(key) if expiry.name == b"KEEPTTL" else None
        ctx.put(key, data, kept[2] if kept else expires_ms)
    return ONE


# fmt: off
COMMANDS = (
    command(
        "DIGEST key", 2, "readonly fast", digest, "string", "8.4.0", "Return the XXH3 hash of a string",
        key=ONE_KEY, access=READ_ACCESS, complexity="O(N) in the length of the value",
        min_format=WITH_REDIS_8_COMMANDS,
    ),
    command(
        "DELIFEQ key value", 3, "write fast removes", delifeq, "string", "9.0.0",
        "Delete a string if it has the given value", key=ONE_KEY, access=DELETE_ACCESS,
        min_format=WITH_REDIS_8_COMMANDS, event="del",
    ),
    command(
        "DELEX key [IFEQ ifeq-value|IFNE ifne-value|IFDEQ ifdeq-digest|IFDNE ifdne-digest]", -2,
        "write fast removes", delex, "string", "8.4.0",
        "Delete a key, with an optional condition on its string", key=ONE_KEY,
        access=("RW delete variable_flags",), min_format=WITH_REDIS_8_COMMANDS, event="del",
    ),
    command(
        f"MSETEX numkeys {{key value}}... [NX|XX] [{EXPIRY_SYNTAX}|KEEPTTL]", -4, "write denyoom", msetex,
        "string", "8.4.0", "Set several keys atomically, with an optional condition and time to live",
        key=(2, -1, 2), numkeys_at=1, access=OVERWRITE_ACCESS, complexity="O(N) in the number of keys",
        min_format=WITH_REDIS_8_COMMANDS, event="set",
    ),
    command(
        "INCREX key [BYFLOAT float|BYINT integer] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] "
        f"[{EXPIRY_SYNTAX}|PERSIST] [ENX]", -2, "write denyoom fast", increx, "string", "8.8.0",
        "Increment a number within bounds, and set its time to live", key=ONE_KEY, access=READ_UPDATE_ACCESS,
        min_format=WITH_REDIS_8_COMMANDS, event=increx_events,
    ),
)
# fmt: on
