"""INCREX: an increment with bounds and a time to live, as rate limiters use it."""

from fractions import Fraction

from comity.formats.resp import array
from comity.formats.resp import integer as number
from comity.store.compat import long_double
from comity.store.compat.arguments import (
    INTEGER_MAX,
    INTEGER_MIN,
    NOT_A_FLOAT,
    integer,
    integer_at_least,
    syntax_error,
)
from comity.store.compat.replies import bulk
from comity.store.engines.layout import EXPIRES_MS
from comity.store.errors import CommandError
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext
from comity.store.types.strings.commands import NUMBER_PART, expiry_time
from comity.store.types.write_options import EXPIRY_OPTIONS

_FLAGS = frozenset({b"SATURATE", b"PERSIST", b"ENX"})
_VALUED_OPTIONS = EXPIRY_OPTIONS | {b"BYINT", b"BYFLOAT", b"LBOUND", b"UBOUND"}
_EXCLUSIVE_OPTIONS = (EXPIRY_OPTIONS | {b"PERSIST"}, {b"BYINT", b"BYFLOAT"}, {b"PERSIST", b"ENX"})

_CROSSED_BOUNDS = b"ERR LBOUND can't be greater than UBOUND"
_MAX_FLOAT_SIGNIFICAND = (1 << long_double.SIGNIFICAND_BITS) - 1
_MAX_FLOAT_EXPONENT = long_double.OVERFLOW_BITS - long_double.SIGNIFICAND_BITS

Options = dict[bytes, bytes]
"""The argument of each given option, which is empty for a flag."""


def _parse_options(args: list[bytes]) -> Options:
    options: Options = {}
    words = iter(args[2:])
    for word in words:
        name = word.upper()
        argument = next(words, None) if name in _VALUED_OPTIONS else b"" if name in _FLAGS else None
        if argument is None or name in options:
            raise syntax_error()
        options[name] = argument
    if any(len(options.keys() & names) > 1 for names in _EXCLUSIVE_OPTIONS):
        raise syntax_error()
    return options


class _IntegerIncrement:
    """The amount and bounds of INCREX with BYINT."""

    def __init__(self, options: Options) -> None:
        def parse(name: bytes, label: bytes, default: int) -> int:
            error = b"ERR %b is not an integer or out of range" % label
            return integer_at_least(options[name], error, INTEGER_MIN) if name in options else default

        self.amount = parse(b"BYINT", b"Increment", 1)
        self.low = parse(b"LBOUND", b"LBOUND", INTEGER_MIN)
        self.high = parse(b"UBOUND", b"UBOUND", INTEGER_MAX)
        if self.low > self.high:
            raise CommandError(_CROSSED_BOUNDS)

    def apply(self, ctx: CommandContext, data: bytes, saturates: bool) -> tuple[bytes | None, bytes]:
        """Return the new string, or None if it would be out of bounds, and the reply. With `saturates`, the
        result is clamped to the bounds instead.
        """
        old = integer(data)
        total = min(max(old + self.amount, self.low), self.high)
        if total != old + self.amount and not saturates:
            return None, array([number(old), number(0)])
        if not INTEGER_MIN <= total - old <= INTEGER_MAX:
            raise CommandError(b"ERR applied increment would overflow")
        return b"%d" % total, array([number(total), number(total - old)])


def _exact(value: long_double.Value) -> Fraction:
    return value[0] * Fraction(2) ** value[1]


def _largest_float(negative: bool) -> long_double.Value:
    return -_MAX_FLOAT_SIGNIFICAND if negative else _MAX_FLOAT_SIGNIFICAND, _MAX_FLOAT_EXPONENT


def _parse_float(text: bytes, invalid_error: bytes, infinite_error: bytes = b"") -> long_double.Value:
    """Parse a float. Without `infinite_error`, an infinity becomes the largest finite number."""
    try:
        return long_double.parse(text)
    except ValueError:
        raise CommandError(invalid_error) from None
    except long_double.Infinite:
        if infinite_error:
            raise CommandError(infinite_error) from None
        return _largest_float(text.startswith(b"-"))


class _FloatIncrement:
    """The amount and bounds of INCREX with BYFLOAT, in the precision of INCRBYFLOAT."""

    def __init__(self, options: Options) -> None:
        self.amount = _parse_float(
            options[b"BYFLOAT"],
            b"ERR Increment is not a valid float",
            b"ERR BYFLOAT increment cannot be Infinity",
        )
        self.low = _parse_float(options.get(b"LBOUND", b"-inf"), b"ERR LBOUND is not a valid float")
        self.high = _parse_float(options.get(b"UBOUND", b"inf"), b"ERR UBOUND is not a valid float")
        if _exact(self.low) > _exact(self.high):
            raise CommandError(_CROSSED_BOUNDS)

    def apply(self, ctx: CommandContext, data: bytes, saturates: bool) -> tuple[bytes | None, bytes]:
        """Return the new string, or None if it would be out of bounds, and the reply. With `saturates`, the
        result is clamped to the bounds instead.
        """
        old = _parse_float(data, NOT_A_FLOAT, b"ERR value cannot be Infinity")
        try:
            total, overflows = long_double.add(old, self.amount), False
        except long_double.Infinite:
            total, overflows = _largest_float(self.amount[0] < 0), True
        bounded = min(max(total, self.low, key=_exact), self.high, key=_exact)
        if (overflows or bounded != total) and not saturates:
            return None, _floats_reply(ctx, old, (0, 0))
        try:
            applied = long_double.add(bounded, (-old[0], old[1]))
        except long_double.Infinite:
            raise CommandError(b"ERR applied increment would be Infinity") from None
        return long_double.format_long_double(bounded), _floats_reply(ctx, bounded, applied)


def _floats_reply(ctx: CommandContext, *values: long_double.Value) -> bytes:
    texts = map(long_double.format_long_double, values)
    return array([b",%b\r\n" % text if ctx.protocol == 3 else bulk(text) for text in texts])


def increx(ctx: CommandContext, args: list[bytes]) -> bytes:
    """INCREX: increment a number, and return it with the applied increment.

    A result out of bounds changes nothing, unless SATURATE moves it to the bound. ENX keeps an existing TTL.
    """
    options = _parse_options(args)
    increment = _FloatIncrement(options) if b"BYFLOAT" in options else _IntegerIncrement(options)
    expiry = next(iter(options.keys() & EXPIRY_OPTIONS), b"")
    if b"ENX" in options and not expiry:
        raise CommandError(b"ERR ENX flag requires an expiration")
    wanted_ms = expiry_time(ctx, args[0], expiry, options[expiry]) if expiry else 0
    data, _, expires_ms = ctx.string(args[1]) or (b"0", 0, 0)
    total, reply = increment.apply(ctx, data[NUMBER_PART], b"SATURATE" in options)
    if b"PERSIST" in options or (expiry and not (b"ENX" in options and expires_ms)):
        expires_ms = wanted_ms
    if total is not None:
        ctx.put(args[1], total, expires_ms)
    return reply


def increx_events(change: KeyChange) -> list[str]:
    """The `Command.event` of INCREX."""
    name = "incrbyfloat" if b"BYFLOAT" in map(bytes.upper, change.args[2:]) else "incrby"
    ttl_event = "expire" if change.now[EXPIRES_MS] else "persist"
    return change.events(name, "" if change.now[EXPIRES_MS] == change.before[EXPIRES_MS] else ttl_event)
