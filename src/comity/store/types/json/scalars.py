"""The JSON.* commands that change numbers, strings and booleans."""

import decimal
import operator
from collections.abc import Callable
from functools import partial
from math import isfinite
from typing import Any

from comity.formats.resp import array, integer
from comity.store.command import READ_UPDATE_ACCESS, UPDATE_ACCESS
from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, arity_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import stepwise
from comity.store.types.json import documents
from comity.store.types.json.access import (
    ADDS,
    LEGACY_ROOT,
    WRONG_MATCH,
    Targets,
    check_growth,
    json_argument,
    json_command,
    parse_path,
)
from comity.store.types.json.replies import number_reply

OVERFLOW = b"ERR numeric overflow"
NOT_FINITE = b"ERR result is not a number"

VISITS_PER_POWER = 250
"""A power of doubles counts as visiting this many elements."""
POWER_DIGITS = 40
"""The precision of a power before it is rounded to a double."""
_MAX_INTEGER_EXPONENT = 63
_UNSIGNED_MAX = (1 << 64) - 1

# -- numbers


def _power(base: Any, exponent: Any) -> Any:
    """Return a power of two integers or of two doubles. The C library's `pow` differs between platforms."""
    if base.__class__ is int:
        if exponent < 0 or (abs(base) > 1 and exponent > _MAX_INTEGER_EXPONENT):
            raise CommandError(OVERFLOW)
        return base**exponent
    if not exponent:
        return 1.0
    context = decimal.Context(POWER_DIGITS, decimal.ROUND_HALF_EVEN, Emin=-999, Emax=999, clamp=0, traps=[])
    return float(context.power(context.create_decimal(base), context.create_decimal(exponent)))


def _calculate(operation: Callable[[Any, Any], Any], other: Any, one: Any) -> Any:
    """Apply an operation to two integers, or else to the numbers as doubles. An integer result must fit in 64
    bits, which are signed unless an operand needs all of them.
    """
    if one.__class__ is other.__class__ is int:
        result = operation(one, other)
        is_signed = one <= INTEGER_MAX and other <= INTEGER_MAX
        if not INTEGER_MIN <= result <= (INTEGER_MAX if is_signed else _UNSIGNED_MAX):
            raise CommandError(OVERFLOW)
    elif not isfinite(result := operation(float(one), float(other))):
        raise CommandError(NOT_FINITE)
    return result


def _change_numbers(operation: Callable[[Any, Any], Any], ctx: CommandContext, args: list[bytes]) -> bytes:
    """Apply an operation to numbers. RESP2 has the results as JSON text, and RESP3 always has an array."""
    path, operand = parse_path(ctx, args[2]), json_argument(ctx, args[3])
    if operand.__class__ not in (int, float):
        raise CommandError(b"ERR bad input number")
    targets = Targets(ctx, args[1], path, (int, float))
    if path.is_legacy and ctx.protocol == 2:
        targets.require_one(b"does not contains a number")  # Clients know this text.
    if operation is _power:
        doubles = sum(float in (each.__class__, operand.__class__) for each in targets.suitable.values)
        targets.document.work.visit(VISITS_PER_POWER * doubles)
    results = targets.replace(partial(_calculate, operation, operand))
    targets.save()
    if ctx.protocol == 3:
        return array([ctx.null if each is None else number_reply(each, 3) for each in stepwise(ctx, results)])
    return bulk(documents.render(targets.last(results) if path.is_legacy else results))


def numincrby(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.NUMINCRBY: add to numbers."""
    return _change_numbers(operator.add, ctx, args)


def nummultby(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.NUMMULTBY: multiply numbers."""
    return _change_numbers(operator.mul, ctx, args)


def numpowby(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.NUMPOWBY: raise numbers to a power."""
    return _change_numbers(_power, ctx, args)


# -- strings and booleans


def strappend(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.STRAPPEND: append to strings, and return their new lengths in bytes."""
    if len(args) > 4:
        raise arity_error(args[0])
    path, suffix = parse_path(ctx, args[2] if len(args) == 4 else LEGACY_ROOT), json_argument(ctx, args[-1])
    targets = Targets(ctx, args[1], path, (str,))
    if path.is_legacy:
        targets.require_one(b"not a string")
    if targets.suitable.values and suffix.__class__ is not str:
        raise CommandError(WRONG_MATCH % b"string")

    def append(string: Any) -> Any:
        targets.document.work.encode(len(string) + len(suffix))
        return string + suffix

    check_growth(len(targets.suitable.values) * (len(documents.render(suffix)) - len(b'""')))
    results = [each or ctx.null for each in targets.replace(append, lambda new: integer(len(new.encode())))]
    targets.save()
    return targets.last(results) if path.is_legacy else array(results)


def toggle(ctx: CommandContext, args: list[bytes]) -> bytes:
    """JSON.TOGGLE: invert booleans, and return their new values."""
    path = parse_path(ctx, args[2])
    targets = Targets(ctx, args[1], path, (bool,))
    if path.is_legacy:
        targets.require_one(b"not a bool")
    results = targets.replace(operator.not_)
    targets.save()
    if path.is_legacy:
        return bulk(documents.render(targets.last(results)))
    return array([ctx.null if each is None else integer(each) for each in results])


_update = partial(json_command, flags="write unpredictable", access=READ_UPDATE_ACCESS)

# fmt: off
COMMANDS = (
    _update("JSON.NUMINCRBY key path number", 4, apply=numincrby, summary="Add to JSON numbers"),
    _update("JSON.NUMMULTBY key path number", 4, apply=nummultby, summary="Multiply JSON numbers"),
    _update("JSON.NUMPOWBY key path number", 4, apply=numpowby, summary="Raise JSON numbers to a power"),
    _update("JSON.TOGGLE key path", 3, apply=toggle, since="2.0.0", summary="Invert JSON booleans"),
    json_command(
        "JSON.STRAPPEND key [path] json", -3, ADDS, strappend,
        summary="Append to JSON strings", access=UPDATE_ACCESS,
    ),
)
# fmt: on
