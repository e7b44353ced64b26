"""HGETEX, HSETEX and HGETDEL, which read or write hash fields and change their lifetime in one step."""

from collections.abc import Sequence
from itertools import takewhile

from comity.formats.resp import array
from comity.store.command import ONE_KEY, READ_UPDATE_ACCESS, UPDATE_ACCESS, command
from comity.store.compat.arguments import INTEGER_MAX, expiry_error, integer, syntax_error
from comity.store.compat.replies import ONE, ZERO, bulk
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_REDIS_8_COMMANDS
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext
from comity.store.types.elements import charge_returned_elements, member_key
from comity.store.types.hashes.commands import unexpired_field_tree
from comity.store.types.small_order import note_inserted
from comity.store.types.write_options import (
    EXISTENCE_CONDITIONS,
    EXPIRY_OPTIONS,
    EXPIRY_SYNTAX,
    Option,
    parse_options,
)
from comity.store.values.field_ttl import deadline_of, set_deadline
from comity.store.values.value import HASH, Value

WRONG_FIELD_COUNT = b"ERR numfields should be greater than 0 and match the provided number of fields"


def _parse(
    args: list[bytes], choices: Sequence[frozenset[bytes]], words_per_field: int = 1
) -> tuple[list[Option], list[bytes]]:
    """Return the options before `FIELDS numfields`, and the arguments after it."""
    if not any(word.upper() == b"FIELDS" for word in args[2:-1]):
        raise CommandError(WRONG_FIELD_COUNT)
    words = iter(args[2:])
    options = parse_options(words, choices, until=b"FIELDS")
    count, fields = integer(next(words, b"0")), list(words)
    if count < 1 or count * words_per_field != len(fields):
        raise CommandError(WRONG_FIELD_COUNT)
    return options, fields


def _deadline_ms(ctx: CommandContext, name: bytes, expiry: Option) -> int:
    """Return the expiry time that an option asks for, or 0 for never. A time of 0 is valid, and is past."""
    if expiry.name not in EXPIRY_OPTIONS:
        return 0
    time = integer(expiry.argument)
    at_ms = time * (1000 if expiry.name in (b"EX", b"EXAT") else 1)
    at_ms += ctx.now_ms if expiry.name in (b"EX", b"PX") else 0
    if time < 0 or at_ms > INTEGER_MAX:
        raise expiry_error(name)
    return max(at_ms, 1)


def _remove_field(value: Value, place: bytes) -> None:
    set_deadline(value, place, 0)
    value.trees[0].remove(place)


def _read_and_update(
    ctx: CommandContext, key: bytes, fields: list[bytes], *, removes: bool, at_ms: int | None = None
) -> bytes:
    """Return the values of fields, and remove the fields or set their expiry time (0 for never)."""
    tree = unexpired_field_tree(ctx, key)
    if tree is None:
        return array([ctx.null] * len(fields))
    found: list[bytes | None] = []
    existing: dict[bytes, None] = {}
    for place in map(member_key, fields):
        found.append(None if removes and place in existing else tree.get(place))
        if found[-1] is not None:
            existing[place] = None
    charge_returned_elements(ctx, [data or b"" for data in found])
    if existing and (removes or at_ms is not None):
        value = ctx.for_update(key, HASH)
        changed = [place for place in existing if removes or deadline_of(value, place) != at_ms]
        for place in changed:
            if removes:
                _remove_field(value, place)
            else:
                set_deadline(value, place, at_ms or 0)
        if changed:
            ctx.field_ttls_set += len(changed)
            ctx.save(key, value)
    return array([ctx.null if data is None else bulk(data) for data in found])


def hgetdel(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HGETDEL: return the values of fields and remove the fields."""
    if args[2].upper() != b"FIELDS":
        raise syntax_error()
    return _read_and_update(ctx, args[1], _parse(args, ())[1], removes=True)


def hgetex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HGETEX: return the values of fields and change their expiration time."""
    (expiry,), fields = _parse(args, (EXPIRY_OPTIONS | {b"PERSIST"},))
    ctx.value(args[1], HASH)  # A wrong type is reported before an invalid time.
    at_ms = _deadline_ms(ctx, args[0], expiry)
    return _read_and_update(
        ctx, args[1], fields, removes=0 < at_ms <= ctx.now_ms, at_ms=at_ms if expiry.name else None
    )


def hsetex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """HSETEX: set all of the given fields or none, with optional conditions and a time to live."""
    choices = EXISTENCE_CONDITIONS, frozenset({b"FNX", b"FXX"}), EXPIRY_OPTIONS | {b"KEEPTTL"}
    (on_key, on_fields, expiry), pairs = _parse(args, choices, words_per_field=2)
    tree = unexpired_field_tree(ctx, args[1])
    if on_key.name and (tree is None) == (on_key.name == b"XX"):
        return ZERO
    at_ms = _deadline_ms(ctx, args[0], expiry)
    places = [member_key(field) for field in pairs[::2]]
    if on_fields.name and any(
        (tree is not None and place in tree) == (on_fields.name == b"FNX") for place in places
    ):
        return ZERO
    if 0 < at_ms <= ctx.now_ms and (tree is None or not any(place in tree for place in places)):
        return ONE
    value = ctx.for_update(args[1], HASH)
    for place, data in zip(places, pairs[1::2], strict=True):
        if 0 < at_ms <= ctx.now_ms:
            _remove_field(value, place)
            continue
        if value.trees[0].put(place, data) is None:
            note_inserted(ctx, value, (place,))
        if expiry.name != b"KEEPTTL":
            set_deadline(value, place, at_ms)
    ctx.field_ttls_set += len(places)
    ctx.save(args[1], value)
    return ONE


def _options(change: KeyChange) -> set[bytes]:
    """Return the upper-case words between the key and FIELDS."""
    return set(takewhile(b"FIELDS".__ne__, map(bytes.upper, change.args[2:])))


def _hgetex_events(change: KeyChange) -> list[str]:
    return change.events("hpersist" if b"PERSIST" in _options(change) else "hexpire")


def _hsetex_events(change: KeyChange) -> list[str]:
    return change.events("hset", "" if EXPIRY_OPTIONS.isdisjoint(_options(change)) else "hexpire")


# fmt: off
_COMPLEXITY = "O(N) in the number of fields given"
COMMANDS = (
    command(
        "HGETDEL key FIELDS numfields field...", -5, "write fast removes", hgetdel, "hash", "8.0.0",
        "Return the values of fields and remove the fields", key=ONE_KEY, access=("RW access delete",),
        complexity=_COMPLEXITY, min_format=WITH_REDIS_8_COMMANDS, event="hdel",
    ),
    command(
        f"HGETEX key [{EXPIRY_SYNTAX}|PERSIST] FIELDS numfields field...", -5, "write fast", hgetex, "hash",
        "8.0.0", "Return the values of fields and change their expiration time", key=ONE_KEY,
        access=READ_UPDATE_ACCESS, complexity=_COMPLEXITY, min_format=WITH_REDIS_8_COMMANDS,
        event=_hgetex_events,
    ),
    command(
        f"HSETEX key [NX|XX] [FNX|FXX] [{EXPIRY_SYNTAX}|KEEPTTL] FIELDS numfields {{field value}}...", -6,
        "write denyoom fast", hsetex, "hash", "8.0.0",
        "Set fields of a hash, with optional conditions and a time to live", key=ONE_KEY,
        access=UPDATE_ACCESS, complexity=_COMPLEXITY, min_format=WITH_REDIS_8_COMMANDS, event=_hsetex_events,
    ),
)
# fmt: on
