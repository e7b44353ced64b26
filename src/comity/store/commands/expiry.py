"""TTL commands. Expiry is decided by the log's timestamps, never by a local clock."""

from functools import partial

from comity.formats.resp import integer as number
from comity.formats.versions import FIRST
from comity.store.command import ONE_KEY, READ_ACCESS, UPDATE_ACCESS, command
from comity.store.commands import drafts
from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, expiry_error, integer
from comity.store.compat.expiry_times import CONDITIONS, TIME_FORMS, TimeForm, condition_met
from comity.store.compat.replies import ONE, ZERO
from comity.store.engines.layout import EXPIRES_MS
from comity.store.errors import CommandError
from comity.store.script_forms import NO_FORM
from comity.store.state.context import CommandContext
from comity.store.types.strings.editing import set_expiry

NO_KEY = b":-2\r\n"


def _parse_conditions(args: list[bytes]) -> set[bytes]:
    chosen = set()
    for text in args[3:]:
        option = text.upper()
        if option not in CONDITIONS:
            raise CommandError(b"ERR Unsupported option %b" % text)
        chosen.add(option)
    if b"NX" in chosen and len(chosen) > 1:
        raise CommandError(b"ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in chosen and b"LT" in chosen:
        raise CommandError(b"ERR GT and LT options at the same time are not compatible")
    return chosen


def _expire(form: TimeForm, ctx: CommandContext, args: list[bytes]) -> bytes:
    """EXPIRE and its variants: set a key's expiry time."""
    options = _parse_conditions(args) if len(args) > 3 else None
    time, base_ms = integer(args[2]) * form.unit_ms, ctx.now_ms * form.is_relative
    if not INTEGER_MIN <= time <= INTEGER_MAX - base_ms:
        raise expiry_error(args[0])
    time += base_ms
    key = args[1]
    cell = ctx.cell(key)
    if cell is None or (options and not all(condition_met(each, cell[EXPIRES_MS], time) for each in options)):
        return ZERO
    if time <= ctx.now_ms:
        ctx.delete(key)
    else:
        set_expiry(ctx, key, cell, time)
    return ONE


def _ttl(form: TimeForm, ctx: CommandContext, args: list[bytes]) -> bytes:
    """TTL and its variants: return a key's expiry time."""
    cell = ctx.cell(args[1])
    return NO_KEY if cell is None else number(form.reported(cell[EXPIRES_MS], ctx.now_ms))


def persist(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PERSIST: remove a key's expiration time."""
    cell = ctx.cell(args[1])
    if cell is None or not cell[EXPIRES_MS]:
        return ZERO
    set_expiry(ctx, args[1], cell, 0)
    return ONE


# fmt: off
COMMANDS = (
    *(command(
        f"{form.setter} key {form.argument} [NX|XX|GT|LT]", -3, "write fast removes", partial(_expire, form),
        "generic", since, f"Set a key's {form.noun}, in {form.unit}", key=ONE_KEY, access=UPDATE_ACCESS,
        min_format=FIRST, event="expire", script=drafts.EXPIRE if form.is_relative else NO_FORM,
    ) for form, since in zip(TIME_FORMS, ("1.0.0", "2.6.0", "1.2.0", "2.6.0"), strict=True)),
    *(command(
        f"{form.getter} key", 2, "readonly fast timed", partial(_ttl, form), "generic", since,
        f"Return a key's time to live in {form.unit}; -1 if it has none, -2 if the key does not exist",
        key=ONE_KEY, access=READ_ACCESS, tips="nondeterministic_output", min_format=FIRST,
    ) for form, since in zip(TIME_FORMS[:2], ("1.0.0", "2.6.0"), strict=True)),
    *(command(
        f"{form.getter} key", 2, "readonly fast", partial(_ttl, form), "generic", "7.0.0",
        f"Return a key's expiration time, in {form.unit}", key=ONE_KEY, access=READ_ACCESS, min_format=FIRST,
    ) for form in TIME_FORMS[2:]),
    command(
        "PERSIST key", 2, "write fast", persist, "generic", "2.2.0", "Remove a key's expiration time",
        key=ONE_KEY, access=UPDATE_ACCESS, min_format=FIRST,
    ),
)
# fmt: on
