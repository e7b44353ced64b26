"""Helpers for KEYS, SCAN and DBSIZE: routing a pattern to a keyspace, and counting leaderless keys.

A pattern with a literal prefix before its first colon targets that keyspace: `carts:*` and `carts:1[0-9]`
target `carts`. Any other pattern targets all keyspaces, as commands without a key do.
"""

from collections.abc import Callable, Iterator, Sequence

from comity.replica.walks import PAUSE
from comity.store.commands.keys import scan_options
from comity.store.errors import CommandError
from comity.store.leaderless.keyed_store import CLIENT
from comity.store.limits import ReplicatedLimits
from comity.store.state.probe_keys import is_probe_key

Walk = Callable[[int], Iterator[tuple[int, bytes, bytes]]]
"""Yields (hash, key, stored value) in hash order from a given hash, like `KeyedStore.walk`."""
IsVisible = Callable[[bytes], bool]
"""A predicate on a stored value that returns False if the value is a tombstone or has expired."""

LISTING_COMMANDS = frozenset({"keys", "scan"})
"""The commands that take a pattern."""

LISTING_OR_COUNTING_COMMANDS = LISTING_COMMANDS | {"dbsize", "randomkey"}
"""The commands that list or count keys."""

MAX_REPLY_BYTES = ReplicatedLimits().answer_bytes

HASH_SPACE_SIZE = 1 << 64
"""The number of possible key hashes. Keys are stored, and so scanned, in the order of their hash."""
GOLDEN_RATIO_STEP = 0x9E37_79B9_7F4A_7C15
"""Successive multiples of this, modulo 2**64, are evenly spread (Knuth, TAOCP 3, 6.4)."""

MAX_EXACT_COUNT = 10_000
"""Key counts are exact up to this many stored values, and extrapolated beyond it."""
SAMPLED_VALUE_BYTES = 16 << 10
"""In a sampled key count, each multiple of this size counts as another value, to bound the bytes read.
"""
SKIPPED_PER_VALUE = 8
"""How many of the protocol's own records a key count skips for each value that it may decode."""
MIN_SAMPLED_VALUES = 100
"""A sample with this many values gives an estimate, however many other records it has."""
MAX_PAUSES = 4
"""A key count passes over this many long stretches of deleted keys."""


def keyspace_of_pattern(pattern: bytes) -> bytes | None:
    """Return the keyspace that a pattern's literal prefix names, or None."""
    name = bytearray()
    position = 0
    while position < len(pattern):
        byte = pattern[position]
        if byte in b"*?[":
            return None
        if byte == 0x5C and position + 1 < len(pattern):  # a backslash
            position += 1
            byte = pattern[position]
        if byte == 0x3A:  # ":"
            return bytes(name)
        name.append(byte)
        position += 1
    return None


def keyspace_of(args: Sequence[bytes]) -> bytes | None:
    """Return the keyspace that a KEYS or SCAN command targets, or None if it names none or is malformed."""
    if args[0].upper() == b"KEYS":
        return keyspace_of_pattern(args[1])
    try:
        return keyspace_of_pattern(scan_options(args).pattern)
    except CommandError:
        return None


def count_visible_keys(
    walk: Walk, is_visible: IsVisible, limit: int = MAX_EXACT_COUNT
) -> tuple[int | None, bool]:
    """Count the visible client keys of a leaderless keyspace, and return (count, whether it is exact). After
    `limit` stored values, extrapolate from the hash range covered. With a limit below `MAX_EXACT_COUNT`,
    large values count as several.

    The protocol's own records pile up while a replica is down. If they or deleted keys leave too few values
    in the sample, the count is None.
    """
    found = cost = skipped = pauses = 0
    for place, key, cell in walk(0):
        size = 0 if limit >= MAX_EXACT_COUNT else len(cell)
        if key == PAUSE and pauses < MAX_PAUSES:
            pauses += 1
        elif key != PAUSE and key[:1] != CLIENT and skipped < SKIPPED_PER_VALUE * limit:
            skipped += 1 + SKIPPED_PER_VALUE * size // SAMPLED_VALUE_BYTES
        elif key[:1] == CLIENT and cost < limit:
            found += is_visible(cell) and not is_probe_key(key[1:])
            cost += 1 + size // SAMPLED_VALUE_BYTES
        elif cost >= min(limit // 2, MIN_SAMPLED_VALUES):
            return round(found * HASH_SPACE_SIZE / max(place, 1)), False
        else:
            return None, False
    return found, True
