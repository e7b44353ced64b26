"""String commands: GET, SET, the counters and their variants."""

from functools import partial

from comity.formats.resp import OK
from comity.formats.resp import integer as number
from comity.formats.versions import FIRST
from comity.store.command import (
    ALL_KEYS,
    ALL_SUCCEEDED_TIP,
    CREATE_ACCESS,
    KEY_VALUE_PAIRS,
    METADATA_ACCESS,
    MULTI_SHARD_TIP,
    ONE_KEY,
    OVERWRITE_ACCESS,
    READ_ACCESS,
    READ_UPDATE_ACCESS,
    UPDATE_ACCESS,
    command,
)
from comity.store.compat import long_double
from comity.store.compat.arguments import (
    INTEGER_MAX,
    INTEGER_MIN,
    NOT_A_FLOAT,
    OVERFLOW,
    arity_error,
    expiry_error,
    integer,
    recurring_integer,
    syntax_error,
)
from comity.store.compat.replies import EMPTY, ONE, ZERO, bulk
from comity.store.engines.layout import EXPIRES_MS, VALUE
from comity.store.errors import CommandError, LimitError
from comity.store.limits import COPY_COST_DIVISOR
from comity.store.old_formats import WITH_REDIS_8_COMMANDS
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext
from comity.store.types.strings import drafts
from comity.store.types.strings.editing import NO_STRING, edit, set_expiry
from comity.store.types.write_options import COMPARISONS, EXPIRY_OPTIONS, comparison_holds, parse_options
from comity.store.values.paged_string import PagedString, String, all_pieces, as_string

ANSWER_TOO_LONG = b"ERR the answer would have more than %d bytes; ask for fewer keys at a time"
NUMBER_PART = slice(long_double.MAX_TEXT_BYTES + 1)
"""The part of a string that is parsed as a number. If there is more, this part is too long for one."""


def string_reply(data: String) -> bytes:
    """Encode a string as a reply, and copy it only once."""
    return bulk(data) if isinstance(data, bytes) else b"".join(_reply_parts(data))


def _reply_parts(data: PagedString) -> list[bytes]:
    return [b"$%d\r\n" % len(data), *all_pieces(data, 0, len(data)), b"\r\n"]


def get(ctx: CommandContext, args: list[bytes]) -> bytes:
    """GET: return the value of a key."""
    data = ctx.get(args[1])
    if data.__class__ is bytes:
        return bulk(data)
    return ctx.null if data is None else string_reply(data)


def set_(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SET: set the value of a key, with an optional condition and time to live."""
    if len(args) == 3:
        ctx.put(args[1], args[2])
        return OK
    if len(args) == 5 and (option := args[3].upper()) in EXPIRY_OPTIONS:
        ctx.put(args[1], args[2], expiry_time(ctx, b"set", option, args[4]))
        return OK
    return _set_with_options(ctx, args)


def _set_with_options(ctx: CommandContext, args: list[bytes]) -> bytes:
    condition = compared = b""
    wants_old = False
    expiry: tuple[bytes, bytes] | None = None
    keeps = False
    position = 3
    while position < len(args):
        option = args[position].upper()
        if option in (b"NX", b"XX") and condition in (b"", option):
            condition = option
        elif option in COMPARISONS and condition in (b"", option) and ctx.format >= WITH_REDIS_8_COMMANDS:
            position += 1
            if position == len(args):
                raise syntax_error()
            condition, compared = option, args[position]
        elif option == b"GET":
            wants_old = True
        elif option == b"KEEPTTL" and expiry is None:
            keeps = True
        elif option in EXPIRY_OPTIONS and not keeps and position + 1 < len(args):
            if expiry is not None and expiry[0] != option:
                raise syntax_error()
            position += 1
            expiry = option, args[position]
        else:
            raise syntax_error()
        position += 1
    expires_ms = 0 if expiry is None else expiry_time(ctx, b"set", *expiry)
    key = args[1]
    if not condition and not wants_old and not keeps:
        ctx.put(key, args[2], expires_ms)
        return OK
    cell = ctx.cell(key)
    reply = _old_value_reply(ctx, key) if wants_old else OK
    if (condition == b"NX" and cell is not None) or (condition == b"XX" and cell is None):
        return reply if wants_old else ctx.null
    if condition in COMPARISONS and not compare(ctx, condition, compared, ctx.get(key)):
        return reply if wants_old else ctx.null
    if keeps and cell is not None:
        expires_ms = cell[EXPIRES_MS]
    ctx.put(key, args[2], expires_ms)
    return reply


def compare(ctx: CommandContext, name: bytes, argument: bytes, data: String | None) -> bool:
    """Evaluate a condition such as IFEQ, and count the work of reading the string."""
    ctx.charge_bytes(len(data or b"") // COPY_COST_DIVISOR)
    return comparison_holds(name, argument, data)


def expiry_time(ctx: CommandContext, name: bytes, option: bytes, text: bytes) -> int:
    """Convert an EX, PX, EXAT or PXAT option and its argument to an expiry time in Unix milliseconds."""
    time = recurring_integer(text)
    if time <= 0:
        raise expiry_error(name)
    if option == b"EX":
        time = 1000 * time + ctx.now_ms
    elif option == b"PX":
        time += ctx.now_ms
    elif option == b"EXAT":
        time *= 1000
    if time > INTEGER_MAX:
        raise expiry_error(name)
    return time


def setnx(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SETNX: set a key to a value if the key does not exist."""
    if ctx.cell(args[1]) is not None:
        return ZERO
    ctx.put(args[1], args[2])
    return ONE


def _setex(option: bytes, ctx: CommandContext, args: list[bytes]) -> bytes:
    """SETEX and PSETEX: set a value and its time to live."""
    ctx.put(args[1], args[3], expiry_time(ctx, args[0], option, args[2]))
    return OK


def getset(ctx: CommandContext, args: list[bytes]) -> bytes:
    """GETSET: set the value of a key and return the old value."""
    reply = _old_value_reply(ctx, args[1])
    ctx.put(args[1], args[2])
    return reply


def _old_value_reply(ctx: CommandContext, key: bytes) -> bytes:
    """Return a key's value as a reply, and count its size towards the log entry's output limit. Call before
    the write, because it may raise.
    """
    data = ctx.get(key)
    if data is None:
        return ctx.null
    ctx.charge_bytes(len(data))
    return string_reply(data)


def getdel(ctx: CommandContext, args: list[bytes]) -> bytes:
    """GETDEL: return the value of a key and delete the key."""
    reply = _old_value_reply(ctx, args[1])
    ctx.delete(args[1])
    return reply


def getex(ctx: CommandContext, args: list[bytes]) -> bytes:
    """GETEX: return the value of a key and change its expiration time."""
    (expiry,) = parse_options(iter(args[2:]), (EXPIRY_OPTIONS | {b"PERSIST"},))
    key = args[1]
    cell = ctx.cell(key)
    if cell is None:
        return ctx.null
    reply = _old_value_reply(ctx, key)
    if expiry.name in EXPIRY_OPTIONS:
        set_expiry(ctx, key, cell, expiry_time(ctx, b"getex", *expiry))
    elif expiry.name and cell[EXPIRES_MS]:
        set_expiry(ctx, key, cell, 0)
    return reply


def mget(ctx: CommandContext, args: list[bytes]) -> bytes:
    """MGET: return the values of several keys."""
    ctx.rows.expect(len(args))
    ctx.prefetch(args[1:])
    room = ctx.limits.answer_bytes
    parts = [b"*%d\r\n" % (len(args) - 1)]
    for key in args[1:]:
        cell = ctx.cell(key)
        data = None if cell is None else cell[VALUE]
        if data.__class__ is not bytes and (data is None or (data := as_string(data)) is None):
            parts.append(ctx.null)
            continue
        room -= len(data)
        if room < 0:
            raise LimitError(ANSWER_TOO_LONG % ctx.limits.answer_bytes)
        if isinstance(data, bytes):
            parts += (b"$%d\r\n" % len(data), data, b"\r\n")
        else:
            parts += _reply_parts(data)
    return b"".join(parts)


def mset(ctx: CommandContext, args: list[bytes]) -> bytes:
    """MSET: set several keys atomically."""
    if len(args) % 2 == 0:
        raise arity_error(args[0])
    ctx.prefetch(args[1::2])
    for position in range(1, len(args), 2):
        ctx.put(args[position], args[position + 1])
    return OK


def msetnx(ctx: CommandContext, args: list[bytes]) -> bytes:
    """MSETNX: set several keys atomically if none of them exists."""
    if len(args) % 2 == 0:
        raise arity_error(args[0])
    keys = args[1::2]
    ctx.prefetch(keys)
    if any(ctx.cell(key) is not None for key in keys):
        return ZERO
    mset(ctx, args)
    return ONE


def append(ctx: CommandContext, args: list[bytes]) -> bytes:
    """APPEND: append to a string."""
    cell = ctx.string(args[1])
    if cell is None:
        ctx.put(args[1], args[2])
        return number(len(args[2]))
    size = len(cell[VALUE])
    return number(edit(ctx, args[1], cell, [(size, args[2])], size + len(args[2]), 0))


def strlen(ctx: CommandContext, args: list[bytes]) -> bytes:
    """STRLEN: return the length of a value in bytes."""
    return number(len(ctx.get(args[1]) or b""))


def getrange(ctx: CommandContext, args: list[bytes]) -> bytes:
    """GETRANGE and SUBSTR: return a substring."""
    start, end = integer(args[2]), integer(args[3])
    data = ctx.get(args[1])
    if not data or (start < 0 and end < 0 and start > end):
        return EMPTY
    size = len(data)
    if start < 0:
        start = max(size + start, 0)
    if end < 0:
        end = max(size + end, 0)
    return bulk(data[start : end + 1])


def setrange(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SETRANGE: overwrite part of a string."""
    offset, part = integer(args[2]), args[3]
    if offset < 0:
        raise CommandError(b"ERR offset is out of range")
    cell = ctx.string(args[1]) or NO_STRING
    size = len(cell[VALUE])
    if not part:
        return number(size)
    return number(edit(ctx, args[1], cell, [(offset, part)], offset + len(part), offset - size))


def _add(ctx: CommandContext, key: bytes, amount: int) -> bytes:
    """Add `amount`, which is in range, to the integer at `key`. Keep the TTL, and reply with the sum."""
    cell = ctx.string(key)
    if cell is None:
        text = b"%d" % amount
        ctx.put(key, text)
    else:
        total = integer(cell[VALUE][NUMBER_PART]) + amount
        if not INTEGER_MIN <= total <= INTEGER_MAX:
            raise CommandError(OVERFLOW)
        text = b"%d" % total
        ctx.put(key, text, cell[EXPIRES_MS])
    return b":%b\r\n" % text


def incr(ctx: CommandContext, args: list[bytes]) -> bytes:
    """INCR: increment an integer by one."""
    return _add(ctx, args[1], 1)


def decr(ctx: CommandContext, args: list[bytes]) -> bytes:
    """DECR: decrement an integer by one."""
    return _add(ctx, args[1], -1)


def incrby(ctx: CommandContext, args: list[bytes]) -> bytes:
    """INCRBY: increment an integer."""
    return _add(ctx, args[1], integer(args[2]))


def decrby(ctx: CommandContext, args: list[bytes]) -> bytes:
    """DECRBY: decrement an integer."""
    amount = integer(args[2])
    if amount == INTEGER_MIN:
        raise CommandError(b"ERR decrement would overflow")
    return _add(ctx, args[1], -amount)


def incrbyfloat(ctx: CommandContext, args: list[bytes]) -> bytes:
    """INCRBYFLOAT: increment a floating-point number."""
    cell = ctx.string(args[1])
    text = add_decimals(cell[VALUE][NUMBER_PART] if cell else b"0", args[2], NOT_A_FLOAT)
    ctx.put(args[1], text, cell[EXPIRES_MS] if cell else 0)
    return bulk(text)


def add_decimals(number: bytes, amount: bytes, error_text: bytes) -> bytes:
    """Add two decimal strings in extended precision. Raise `error_text` if `number` is not a valid float."""
    # Parse both before checking for infinity, because Redis reports an invalid number first.
    try:
        right = _decimal(amount)
    except ValueError:
        raise CommandError(NOT_A_FLOAT) from None
    try:
        left = _decimal(number)
    except ValueError:
        raise CommandError(error_text) from None
    try:
        if left is None or right is None:
            raise long_double.Infinite
        return long_double.format_long_double(long_double.add(left, right))
    except long_double.Infinite:
        raise CommandError(b"ERR increment would produce NaN or Infinity") from None


def check_finite(text: bytes) -> None:
    """Raise `CommandError` unless `text` is a finite decimal number."""
    try:
        if _decimal(text) is None:
            raise CommandError(b"ERR value is NaN or Infinity")
    except ValueError:
        raise CommandError(NOT_A_FLOAT) from None


def _decimal(text: bytes) -> long_double.Value | None:
    """Parse a decimal number, or return None if it is infinite. Raises `ValueError`."""
    try:
        return long_double.parse(text)
    except long_double.Infinite:
        return None


def _getex_events(change: KeyChange) -> list[str]:
    return change.events("expire" if change.now[2] else "persist")


# fmt: off
COMMANDS = (
    command(
        "GET key", 2, "readonly fast basic", get, "string", "1.0.0", "Return the value of a key", key=ONE_KEY,
        access=READ_ACCESS, min_format=FIRST, script=drafts.GET,
    ),
    command(
        "SET key value [NX|XX|IFEQ ifeq-value|IFNE ifne-value|IFDEQ ifdeq-digest|IFDNE ifdne-digest] [GET] "
        "[EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]", -3,
        "write denyoom basic", set_, "string", "1.0.0",
        "Set the value of a key, with an optional condition and time to live", key=ONE_KEY,
        access=("RW access update variable_flags",), min_format=FIRST, script=drafts.SET,
    ),
    command(
        "SETNX key value", 3, "write denyoom fast", setnx, "string", "1.0.0",
        "Set a key to a value if the key does not exist", key=ONE_KEY, access=CREATE_ACCESS, min_format=FIRST,
        event="set",
    ),
    *(command(
        f"{name} key {unit} value", 4, "write denyoom", partial(_setex, option), "string", since,
        f"Set a value and its time to live in {unit}", key=ONE_KEY, access=OVERWRITE_ACCESS, min_format=FIRST,
        event="set",
    ) for name, unit, option, since in (
        ("SETEX", "seconds", b"EX", "2.0.0"), ("PSETEX", "milliseconds", b"PX", "2.6.0"),
    )),
    command(
        "GETSET key value", 3, "write denyoom fast", getset, "string", "1.0.0",
        "Set the value of a key and return the old value", key=ONE_KEY, access=READ_UPDATE_ACCESS,
        min_format=FIRST, event="set",
    ),
    command(
        "GETDEL key", 2, "write fast removes", getdel, "string", "6.2.0",
        "Return the value of a key and delete the key", key=ONE_KEY, access=("RW access delete",),
        min_format=FIRST, event="del",
    ),
    command(
        "GETEX key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST]",
        -2, "write fast", getex, "string", "6.2.0",
        "Return the value of a key and change its expiration time", key=ONE_KEY, access=READ_UPDATE_ACCESS,
        min_format=FIRST, event=_getex_events,
    ),
    command(
        "MGET key...", -2, "readonly fast per_key", mget, "string", "1.0.0",
        "Return the values of several keys", key=ALL_KEYS, access=READ_ACCESS,
        complexity="O(N) in the number of keys", tips=MULTI_SHARD_TIP, min_format=FIRST,
    ),
    command(
        "MSET {key value}...", -3, "write denyoom per_key", mset, "string", "1.0.1",
        "Set several keys atomically", key=KEY_VALUE_PAIRS, access=OVERWRITE_ACCESS,
        complexity="O(N) in the number of keys", tips=f"{MULTI_SHARD_TIP} {ALL_SUCCEEDED_TIP}",
        min_format=FIRST, event="set",
    ),
    command(
        "MSETNX {key value}...", -3, "write denyoom", msetnx, "string", "1.0.1",
        "Set several keys atomically if none of them exists", key=KEY_VALUE_PAIRS, access=CREATE_ACCESS,
        complexity="O(N) in the number of keys", tips=f"{MULTI_SHARD_TIP} response_policy:agg_min",
        min_format=FIRST, event="set",
    ),
    command(
        "APPEND key value", 3, "write denyoom fast", append, "string", "2.0.0", "Append to a string",
        key=ONE_KEY, access=("RW insert",), complexity="O(N) in the length of the part", min_format=FIRST,
    ),
    command(
        "STRLEN key", 2, "readonly fast", strlen, "string", "2.2.0", "Return the length of a value in bytes",
        key=ONE_KEY, access=METADATA_ACCESS, min_format=FIRST,
    ),
    command(
        "GETRANGE key start end", 4, "readonly", getrange, "string", "2.4.0", "Return a substring",
        key=ONE_KEY, access=READ_ACCESS, complexity="O(N) in the length of the part", min_format=FIRST,
    ),
    command(
        "SUBSTR key start end", 4, "readonly", getrange, "string", "1.0.0", "Deprecated alias of GETRANGE",
        key=ONE_KEY, access=READ_ACCESS, complexity="O(N) in the length of the part", min_format=FIRST,
    ),
    command(
        "SETRANGE key offset value", 4, "write denyoom unpredictable", setrange, "string", "2.2.0",
        "Overwrite part of a string", key=ONE_KEY, access=UPDATE_ACCESS,
        complexity="O(N) in the length of the part", min_format=FIRST,
    ),
    command(
        "INCR key", 2, "write denyoom fast", incr, "string", "1.0.0", "Increment an integer by one",
        key=ONE_KEY, access=READ_UPDATE_ACCESS, min_format=FIRST, event="incrby", script=drafts.INCR,
    ),
    command(
        "DECR key", 2, "write denyoom fast", decr, "string", "1.0.0", "Decrement an integer by one",
        key=ONE_KEY, access=READ_UPDATE_ACCESS, min_format=FIRST, event="incrby",
    ),
    command(
        "INCRBY key increment", 3, "write denyoom fast", incrby, "string", "1.0.0", "Increment an integer",
        key=ONE_KEY, access=READ_UPDATE_ACCESS, min_format=FIRST,
    ),
    command(
        "DECRBY key decrement", 3, "write denyoom fast", decrby, "string", "1.0.0", "Decrement an integer",
        key=ONE_KEY, access=READ_UPDATE_ACCESS, min_format=FIRST, event="incrby",
    ),
    command(
        "INCRBYFLOAT key increment", 3, "write denyoom fast", incrbyfloat, "string", "2.6.0",
        "Increment a floating-point number", key=ONE_KEY, access=READ_UPDATE_ACCESS, min_format=FIRST,
    ),
)
# fmt: on
