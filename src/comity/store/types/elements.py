"""Helpers shared by the collection types: tree keys, size limits, replies, cursors and random sampling."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, zip_longest
from math import isinf
from operator import add
from typing import Any

from xxhash import xxh3_64_digest

from comity.store.compat.arguments import integer, integer_at_least, syntax_error
from comity.store.compat.cursors import bucket_start, parse_cursor
from comity.store.compat.glob import reporting_matcher
from comity.store.compat.replies import joined_bulks
from comity.store.errors import CommandError, LimitError
from comity.store.limits import REPLY_BYTES_PER_SCANNED_KEY
from comity.store.old_formats import (
    WITH_ABORTING_LIMITS,
    WITH_CORRECTED_REPLIES,
    WITH_INSERTION_ORDER,
    WITH_LARGE_COLLECTIONS,
)
from comity.store.state.context import COMMAND_OUTPUT_EXCEEDED, CommandContext
from comity.store.values.field_ttl import UnexpiredFields
from comity.store.values.partial_tree import PartialTree
from comity.store.values.tree import Tree

Span = tuple[list[bytes], list[Any]]
"""Tree keys and their values, of which a set has none."""

HASH_BYTES = 8
"""The length of the hash that precedes a member in its tree key; see `member_key`."""

LOOKUPS_PER_VISIT = 8
"""This many membership lookups count as scanning one element, towards a log entry's work limit."""

MAX_PATTERN_SCAN_BYTES = 1 << 18
"""An HSCAN, SSCAN or ZSCAN call with a pattern returns after scanning about this many bytes of elements."""

SMALL_COLLECTION_ELEMENTS = 512
SMALL_COLLECTION_BYTES = 80 << 10
"""With short cursors (see `compat.cursors`), the first HSCAN, SSCAN or ZSCAN call returns all of a
collection within these two limits, whatever its COUNT. They cover every collection that Redis, with its
default settings, returns in one call. Only these keep Redis's order; see `small_order`.
"""

FORMAT_9_RANDOM_COUNT = 100_000
"""Before format 10, the most random members for a negative count, which allows repetitions."""

FORMAT_9_ELEMENT_BYTES = 64 << 20
"""Before format 10, the limit on the total size of the tree keys that one command holds in memory."""

TOO_MANY_ELEMENTS = b"ERR more than %d elements at once (comity-command-elements); ask for fewer at a time"
TOO_MANY_BEFORE_FORMAT_10 = b"ERR more than %d elements at once; ask for fewer at a time"
TOO_LONG = b"ERR the answer would have more than %d bytes; ask for less at a time"


MIN_BULK_FRAMING_BYTES = 5
"""A lower bound on the framing bytes of a bulk string in a reply."""
MAX_OVERHEAD_BYTES = 64
"""An upper bound on the reply overhead of an element, including its score or ID."""


def member_key(member: bytes) -> bytes:
    """Return a member's tree key: its hash followed by the member. Hash order keeps SCAN cursors valid."""
    return xxh3_64_digest(member) + member


def member_keys(members: Sequence[bytes]) -> list[bytes]:
    """Return the `member_key` of each member."""
    return list(map(add, map(xxh3_64_digest, members), members))


def members_of(places: Iterable[bytes]) -> list[bytes]:
    """Return the member in each tree key."""
    return [place[HASH_BYTES:] for place in places]


def check_count(ctx: CommandContext, count: int) -> int:
    """Return `count`, or raise `CommandError` if one command may not hold that many elements."""
    if count > (limit := ctx.max_elements):
        is_adjustable = ctx.format >= WITH_LARGE_COLLECTIONS
        raise LimitError((TOO_MANY_ELEMENTS if is_adjustable else TOO_MANY_BEFORE_FORMAT_10) % limit)
    ctx.rows.expect(count)
    return count


def check_decoded(ctx: CommandContext, count: int, size: int) -> None:
    """Report that a payload has yielded `count` elements of `size` bytes so far, and from format 10 on raise
    `CommandError` if that is too much. The length of a compressed payload tells little about either.
    """
    ctx.rows.expect(max(count, size // REPLY_BYTES_PER_SCANNED_KEY))
    if ctx.format >= WITH_LARGE_COLLECTIONS:
        check_count(ctx, count)
        if size > ctx.limits.written_bytes:
            raise LimitError(COMMAND_OUTPUT_EXCEEDED % ctx.limits.written_bytes)


def stepwise[T](ctx: CommandContext, elements: Iterable[T]) -> Iterator[T]:
    """Iterate over elements that are in memory, and report progress as if their leaves were loaded."""
    rest = iter(elements)
    while some := list(islice(rest, ctx.rows.leaf_entries)):
        ctx.rows.step()
        yield from some


def check_removal(ctx: CommandContext, count: int) -> int:
    """Return `count`, a number of elements to remove. Only formats before 10 limit it."""
    return count if ctx.format >= WITH_LARGE_COLLECTIONS else check_count(ctx, count)


def charge_removal(ctx: CommandContext, visits: int) -> None:
    """Count the work of a removal. It can end its log entry, but however large it is, it uses only one
    entry's budget of the hard limit on a transaction.
    """
    ctx.charge_visits(removal_visits(ctx, visits))


def removal_visits(ctx: CommandContext, visits: int) -> int:
    """Return what `charge_removal` counts."""
    return min(visits, ctx.limits.visited_per_entry) if ctx.format >= WITH_LARGE_COLLECTIONS else visits


def charge_combination(sizes: list[int], ctx: CommandContext) -> None:
    """Count the work of combining sets of these sizes towards the log entry's limit, or raise `CommandError`
    if it exceeds a limit.
    """
    ctx.charge_visits(
        check_count(ctx, sum(sizes))
        + check_count(ctx, max(sizes, default=0) * len(sizes) // LOOKUPS_PER_VISIT)
    )


def check_bytes[Places: Iterable[bytes]](ctx: CommandContext, places: Places) -> Places:
    """Return the tree keys `places`, or raise `CommandError` if one command may not hold their bytes."""
    limit = ctx.limits.written_bytes if ctx.format >= WITH_LARGE_COLLECTIONS else FORMAT_9_ELEMENT_BYTES
    if sum(map(len, places)) > limit:
        raise LimitError(TOO_LONG % limit)
    return places


def strings_reply(
    ctx: CommandContext, count: int, parts: Iterable[Sequence[bytes]], head: bytes = b"*"
) -> bytes:
    """Encode `count` strings, given in chunks, as an array reply. Raise `CommandError` if it gets
    too large.
    """
    room = ctx.limits.answer_bytes
    encoded = [b"%b%d\r\n" % (head, count)]
    for part in parts:
        room -= sum(map(len, part)) + MIN_BULK_FRAMING_BYTES * len(part)
        if room < 0:
            raise LimitError(TOO_LONG % ctx.limits.answer_bytes)
        encoded.append(joined_bulks(part))
    return b"".join(encoded)


def array_reply(ctx: CommandContext, count: int, pieces: Iterable[bytes], head: bytes = b"*") -> bytes:
    """Join `count` encoded items into an array reply. Raise `CommandError` if it gets too large."""
    room = ctx.limits.answer_bytes
    encoded = [b"%b%d\r\n" % (head, count)]
    for piece in pieces:
        room -= len(piece)
        if room < 0:
            raise LimitError(TOO_LONG % ctx.limits.answer_bytes)
        encoded.append(piece)
    return b"".join(encoded)


def charge_returned_elements(
    ctx: CommandContext, found: Sequence[bytes], overhead_bytes: int = MAX_OVERHEAD_BYTES
) -> None:
    """Count elements that a command will return against the log entry's work limits, or raise `CommandError`.
    Call before changing any state. The reply must count no more than `overhead_bytes` on top of each.
    """
    if ctx.format < WITH_LARGE_COLLECTIONS:
        overhead_bytes = MAX_OVERHEAD_BYTES
    size = sum(map(len, found)) + overhead_bytes * len(found)
    if size > ctx.limits.answer_bytes:
        raise LimitError(TOO_LONG % ctx.limits.answer_bytes)
    ctx.charge_visits(removal_visits(ctx, len(found)))
    ctx.charge_bytes(size)


def charge_returned_element(ctx: CommandContext, element: bytes) -> None:
    """Call `charge_returned_elements` with a single element."""
    charge_returned_elements(ctx, (element,))


def scan_elements(
    ctx: CommandContext,
    args: list[bytes],
    tree: Tree | UnexpiredFields | None,
    arrange: Callable[[Span], Span],
) -> tuple[bytes, list[tuple[bytes, object]], bool]:
    """Run HSCAN, SSCAN or ZSCAN and return (next cursor, (member, value) pairs, whether to reply with
    values).

    The members of a bucket (see `compat.cursors`) are returned together. `arrange` puts all of a small
    collection into the order of the reply.
    """
    cursor = parse_cursor(args[2], ctx.short_cursors)
    pattern, count, valued = b"*", 10, True
    options = iter(args[3:] if tree is not None or ctx.format < WITH_CORRECTED_REPLIES else ())
    for option in options:
        name = option.upper()
        if (name, args[0].upper()) in ((b"NOVALUES", b"HSCAN"), (b"NOSCORES", b"ZSCAN")):
            valued = False
            continue
        given = next(options, None)
        if given is None or name not in (b"MATCH", b"COUNT"):
            raise syntax_error()
        if name == b"MATCH":
            pattern = given
        else:
            count = integer(given)
            if count < 1:
                raise syntax_error()
    if tree is None:
        return b"0", [], valued
    matches = reporting_matcher(pattern, ctx.rows.report_progress)
    if cursor.is_short and not cursor.position and (whole := small_span(tree)):
        count = max(count, len(tree))
        if ctx.format >= WITH_INSERTION_ORDER:
            ctx.charge_visits(len(tree))
            places, held = arrange(whole)
            return b"0", [pair for pair in zip_longest(members_of(places), held) if matches(pair[0])], valued
    ctx.charge_visits(min(count, len(tree)))
    start = tree.rank(cursor.position.to_bytes(HASH_BYTES, "big"))
    found: list[tuple[bytes, object]] = []
    last, left, seen = -1, ctx.limits.answer_bytes, 0
    if pattern != b"*":
        left = min(left, MAX_PATTERN_SCAN_BYTES)  # Pattern matching can be slow.
    for keys, values in tree.spans(start):
        if not keys and isinstance(tree, PartialTree):  # Ask for about as many missing leaves as are needed.
            seen += ctx.rows.min_leaf_entries
            if seen > count:
                break
        for at, key in enumerate(keys):
            position = int.from_bytes(key[:HASH_BYTES], "big")
            if cursor.is_short:
                position = bucket_start(position)
            if (seen >= count or left <= 0) and position != last:
                return cursor.encode_next(position), found, valued
            seen += 1
            last = position
            value = values[at] if values else None
            left -= len(key) + (len(value) if value.__class__ is bytes else 0)
            if matches(key[HASH_BYTES:]):
                found.append((key[HASH_BYTES:], value))
    return b"0", found, valued


def small_span(tree: Tree | UnexpiredFields) -> Span | None:
    """Return all keys and values of a small collection, for reading only, or None for a large one."""
    if len(tree) > SMALL_COLLECTION_ELEMENTS:
        return None
    if isinstance(tree, Tree) and (root := tree.root).counts is None and root.size <= SMALL_COLLECTION_BYTES:
        return root.keys, root.values
    whole: Span = [], []
    size = 0
    for keys, values in tree.spans():
        whole[0].extend(keys)
        whole[1].extend(values)
        size += sum(map(len, keys + values if values and values[0].__class__ is bytes else keys))
        if size > SMALL_COLLECTION_BYTES:
            return None
    return whole


def random_positions(ctx: CommandContext, tree: Tree | UnexpiredFields, count: int) -> list[int]:
    """Return up to `count` distinct random positions, or for a negative count that many with repetitions."""
    size = len(tree)
    if count < 0:
        limit = ctx.max_elements if ctx.format >= WITH_LARGE_COLLECTIONS else FORMAT_9_RANDOM_COUNT
        if -count > limit:
            raise LimitError(b"ERR value is out of range, at most %d are drawn at a time" % limit)
        ctx.rows.expect(-count)
        return [ctx.random_word() % size for _ in range(-count)]
    ctx.rows.expect(min(count, size))
    if count >= size:
        return list(range(size))
    if 3 * count > size:  # Rejection sampling would collide too often, so shuffle instead.
        order = list(range(size))
        for place in range(count):
            other = place + ctx.random_word() % (size - place)
            order[place], order[other] = order[other], order[place]
        return order[:count]
    chosen: dict[int, None] = {}
    while len(chosen) < count:
        chosen[ctx.random_word() % size] = None
    return list(chosen)


_NUMBER = re.compile(rb"[+-]?(?:(?:\d+\.?\d*|\.\d+)(?:e[+-]?\d+)?|inf(?:inity)?)", re.IGNORECASE)
_ZERO_OR_INFINITY = re.compile(rb"[+-]?(?:[0.]+(?:e.*)?|inf.*)", re.IGNORECASE)
NOT_A_DOUBLE = b"ERR value is not a valid float"
MAX_DIGITS = 4096
"""The length of the longest text that is parsed as a double."""


def parse_double(text: bytes, error_text: bytes = NOT_A_DOUBLE) -> float:
    """Parse a decimal number or an infinity as a double, or raise `CommandError` with `error_text`. Unlike
    C's strtod, this rejects NaN, hexadecimal numbers and leading spaces.
    """
    if len(text) > MAX_DIGITS or not (text.isdigit() or _NUMBER.fullmatch(text)):
        raise (
            LimitError(error_text, WITH_ABORTING_LIMITS) if is_long_number(text) else CommandError(error_text)
        )
    return float(text)


def is_long_number(text: bytes) -> bool:
    """Return whether a text begins like a number, and is too long for `parse_double`."""
    return len(text) > MAX_DIGITS and not text[:MAX_DIGITS].strip(b"+-.0123456789eE")


def parse_score(ctx: CommandContext | None, text: bytes, error_text: bytes = NOT_A_DOUBLE) -> float:
    """Call `parse_double`, and also reject a number that is too large or too small for a double.

    Before format 10 it became an infinity or 0, and a script that ran then may commit now. A command that
    is never replayed needs no `ctx`.
    """
    score = parse_double(text, error_text)
    if (score and not isinf(score)) or text == b"0" or _ZERO_OR_INFINITY.fullmatch(text):
        return score
    if ctx is None or (ctx.format >= WITH_CORRECTED_REPLIES and not ctx.inside_effects):
        raise CommandError(error_text)
    return score


MAX_INTEGRAL_DOUBLE = 1 << 62
"""Integral doubles up to this magnitude are formatted as integers."""
PLAIN_FRACTIONS = (1e-3, 1e4)
"""The range of magnitudes in which Redis writes a fraction without an exponent, and so as `repr` does."""


def format_doubles(numbers: list[float]) -> list[bytes]:
    """Format each double as `format_double` does. Whole numbers, such as times, are formatted together."""
    if all(map(float.is_integer, numbers)) and max(map(abs, numbers), default=0) <= MAX_INTEGRAL_DOUBLE:
        return (b"%d " * len(numbers) % tuple(map(float.__trunc__, numbers))).split()
    return [*map(format_double, numbers)]


def format_double(number: float) -> bytes:
    """Format a double as Redis does, with the fewest digits that round-trip."""
    if abs(number) <= MAX_INTEGRAL_DOUBLE and number == int(number):
        return b"%d" % number
    if PLAIN_FRACTIONS[0] <= abs(number) < PLAIN_FRACTIONS[1]:
        return b"%a" % number
    if isinf(number):
        return b"inf" if number > 0 else b"-inf"
    sign, text = ("-", repr(-number)) if number < 0 else ("", repr(number))
    mantissa, _, exponent = text.partition("e")
    whole, _, fraction = mantissa.partition(".")
    digits = (whole + fraction).lstrip("0")
    shift = int(exponent or 0) - len(fraction)
    stripped = digits.rstrip("0")
    shift += len(digits) - len(stripped)
    digits, size = stripped, len(stripped)
    power = size + shift - 1
    if shift >= 0 and power < size + 7:
        text = digits + "0" * shift
    elif shift < 0 and (shift > -7 or abs(power) < 4):
        point = size + shift
        text = f"{digits[:point]}.{digits[point:]}" if point > 0 else "0." + "0" * -point + digits
    else:
        rest = f".{digits[1:]}" if size > 1 else ""
        text = f"{digits[0]}{rest}e{'+' if power >= 0 else '-'}{abs(power)}"
    return (sign + text).encode()


def split_numkeys(args: list[bytes], at: int) -> tuple[list[bytes], list[bytes]]:
    """Return the keys that follow the numkeys argument at index `at`, and the arguments after them."""
    number = integer_at_least(args[at], b"ERR numkeys should be greater than 0", minimum=1)
    if number > len(args) - at - 1:
        raise CommandError(b"ERR Number of keys can't be greater than number of args")
    return args[at + 1 : at + 1 + number], args[at + 1 + number :]


def first(found: Iterable[bytes], count: int) -> list[bytes]:
    """Return the first `count` items, or all of them if `count` is 0."""
    return list(islice(found, count or None))
