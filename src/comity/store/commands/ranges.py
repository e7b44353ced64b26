"""COMITY.RANGE, which scans the keys of a range-partitioned keyspace in byte order."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from comity.formats.resp import array
from comity.store.command import METADATA_ACCESS, ONE_KEY, RANGE_SCAN_TIP, command
from comity.store.compat.arguments import integer_at_least, syntax_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_SHARDS
from comity.store.state.context import CommandContext
from comity.store.state.probe_keys import is_probe_key

DEFAULT_LIMIT = 1000
"""The maximum number of keys in a reply if LIMIT is not given."""
MAX_SCANNED = 10_000
"""The maximum number of keys scanned for one reply, including expired ones."""
MAX_REPLY_BYTES = 1 << 20
"""A reply ends once its keys reach this many bytes."""

RANGE_SCAN = b"COMITY.RANGE"
INVALID_LIMIT = b"ERR LIMIT must be a number above 0"
NOT_RANGE_PARTITIONED_ERROR = (
    b"ERR the keys of '%b' are in no order yet: KEYSPACE ALTER %b PARTITION range puts them in their own, "
    b"and KEYSPACE INFO %b says how far that is"
)


class RangeOptions(NamedTuple):
    """The parsed options of COMITY.RANGE."""

    limit: int
    backwards: bool


def range_options(args: Sequence[bytes]) -> RangeOptions:
    """Parse the options that follow the two bounds, or raise `CommandError`."""
    limit, backwards, at = DEFAULT_LIMIT, False, 3
    while at < len(args):
        word = args[at].upper()
        if word == b"REV":
            backwards = True
        elif word == b"LIMIT" and at + 1 < len(args):
            at += 1
            limit = integer_at_least(args[at], INVALID_LIMIT, 1)
        else:
            raise syntax_error()
        at += 1
    return RangeOptions(limit, backwards)


def cursor_after(key: bytes, backwards: bool) -> bytes:
    """Return the cursor that continues a scan directly after `key`, so that no later insertion is missed."""
    return key if backwards else key + b"\0"


def range_(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.RANGE: return a continuation cursor and the next keys between two bounds.

    The cursor is a position between keys, so concurrent writes cause no key to be skipped or repeated.
    """
    limit, backwards = range_options(args)
    if ctx.ordered_index is None:
        name, colon, _ = args[1].partition(b":")
        name = name if colon else b"default"
        raise CommandError(NOT_RANGE_PARTITIONED_ERROR % (name, name, name))
    return range_page(ctx, ctx.ordered_index.between(args[1], args[2], backwards), limit, backwards)


def range_page(ctx: CommandContext, keys: Iterable[tuple[bytes, int]], limit: int, backwards: bool) -> bytes:
    """Return the reply to COMITY.RANGE, given the range's keys in order, each with its expiry time."""
    ctx.charge_visits(0)
    found: list[bytes] = []
    following, last, left, scanned = ctx.null, b"", MAX_REPLY_BYTES, 0
    for key, expires_ms in keys:
        if len(found) >= limit or scanned >= MAX_SCANNED or left <= 0:
            following = bulk(cursor_after(last, backwards))
            break
        last = key
        scanned += 1
        if not (0 < expires_ms <= ctx.now_ms or (is_probe_key(key) and ctx.hides_probe_keys)):
            found.append(bulk(key))
            left -= len(key)
    ctx.scanned_count += scanned
    return array([following, array(found)])


# fmt: off
COMMANDS = (
    command(
        "COMITY.RANGE key until [LIMIT count] [REV]", -3, "readonly noscript", range_, "comity", "7.0.0",
        "List a range of keys in byte order, with a cursor for the next call", key=ONE_KEY,
        access=METADATA_ACCESS, complexity="O(log(N)+M), N keys in the keyspace and M scanned",
        tips=RANGE_SCAN_TIP, min_format=WITH_SHARDS,
    ),
)
# fmt: on
