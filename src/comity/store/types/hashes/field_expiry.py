"""TTL commands for hash fields. As for keys, the log's timestamps decide expiry."""

from functools import partial

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.store.command import ONE_KEY, READ_ACCESS, UPDATE_ACCESS, command
from comity.store.compat.arguments import INTEGER_MAX, expiry_error, integer
from comity.store.compat.expiry_times import CONDITIONS, TIME_FORMS, TimeForm, condition_met
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_COLLECTIONS
from comity.store.state.context import CommandContext
from comity.store.types.elements import member_key
from comity.store.values.field_ttl import deadline_of, set_deadline
from comity.store.values.value import HASH

NO_FIELD, NO_EXPIRY, CONDITION_NOT_MET, EXPIRY_CHANGED, FIELD_DELETED = -2, -1, 0, 1, 2
"""The per-field result codes in replies."""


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


def _expire(form: TimeForm, ctx: CommandContext, args: list[bytes]) -> bytes:
    """HEXPIRE and its variants: set the expiry time of fields."""
    time = integer(args[2])
    at_ms = time * form.unit_ms + ctx.now_ms * form.is_relative
    if time < 0 or at_ms > INTEGER_MAX:
        raise expiry_error(args[0])
    condition = args[3].upper() if len(args) > 3 and args[3].upper() in CONDITIONS else b""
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
        elif condition and not condition_met(condition, deadline_of(value, place), at_ms):
            results.append(CONDITION_NOT_MET)
        elif at_ms <= ctx.now_ms:
            set_deadline(value, place, 0)
            tree.remove(place)
            results.append(FIELD_DELETED)
        else:
            set_deadline(value, place, at_ms)
            results.append(EXPIRY_CHANGED)
    if EXPIRY_CHANGED in results or FIELD_DELETED in results:
        ctx.field_ttls_set += len(fields)
        ctx.save(args[1], value)
    return array([number(each) for each in results])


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


def _ttl(form: TimeForm, ctx: CommandContext, args: list[bytes]) -> bytes:
    """HTTL and its variants: return the expiry times of fields."""
    ctx.rows.expect(len(args))
    fields = _fields(args, 2)
    value = ctx.value(args[1], HASH)
    results = []
    for field in fields:
        place = member_key(field)
        deadline = 0 if value is None else deadline_of(value, place)
        if value is None or place not in value.trees[0] or 0 < deadline <= ctx.now_ms:
            results.append(NO_FIELD)
        else:
            results.append(form.reported(deadline, ctx.now_ms))
    return array([number(each) for each in results])


# fmt: off
_FIELDS = "FIELDS numfields field..."
COMMANDS = (
    *(command(
        f"H{form.setter} key {form.argument} [NX|XX|GT|LT] {_FIELDS}", -6, "write fast removes",
        partial(_expire, form), "hash", "7.4.0", f"Set the {form.noun} of fields, in {form.unit}",
        key=ONE_KEY, access=UPDATE_ACCESS, min_format=WITH_COLLECTIONS, event="hexpire",
    ) for form in TIME_FORMS),
    command(
        f"HPERSIST key {_FIELDS}", -5, "write fast", hpersist, "hash", "7.4.0",
        "Remove the expiration time of fields", key=ONE_KEY, access=UPDATE_ACCESS,
        min_format=WITH_COLLECTIONS,
    ),
    *(command(
        f"H{form.getter} key {_FIELDS}", -5, "readonly fast timed" if form.is_relative else "readonly fast",
        partial(_ttl, form), "hash", "7.4.0", f"Return the {form.noun} of fields, in {form.unit}",
        key=ONE_KEY, access=READ_ACCESS, min_format=WITH_COLLECTIONS,
    ) for form in TIME_FORMS),
)
# fmt: on
