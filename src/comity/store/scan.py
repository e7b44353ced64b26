"""KEYS, SCAN and the like: which keyspace a pattern is about, and the keys of cells.

A pattern is about the keyspace named by what it has before its first colon, where that is literal: `carts:*`
and `carts:1[0-9]` are about `carts`. Any other is about all keyspaces, as commands without a key are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from comity.store.commands.keys import scan_options
from comity.store.errors import CommandError
from comity.store.keyed_store import CLIENT
from comity.store.limits import ReplicatedLimits

Walk = Callable[[int], Iterator[tuple[int, bytes, bytes]]]
"""(hash, key, cell) from a hash on, in the order of hashes: `CellStore.walk`."""
Shown = Callable[[bytes], bool]
"""Whether there is a key, for clients, where a cell holds this."""

LISTING = frozenset({"keys", "scan"})
"""The commands that take a pattern."""

LOOKING = LISTING | {"dbsize", "randomkey"}
"""The commands that list or count keys."""

ANSWER_BYTES = ReplicatedLimits().answer_bytes

SPREAD = 0x9E37_79B9_7F4A_7C15
"""Successive multiples of it, modulo 2**64, are far from one another (Knuth, TAOCP 3, 6.4)."""

COUNTED_EXACTLY = 10_000
"""So many cells are visited to count keys; beyond that the rest is estimated."""


def keyspace_of_pattern(pattern: bytes) -> bytes | None:
    """The keyspace that a pattern names; None where it names none."""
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
    """The keyspace that a KEYS or SCAN command names; None for none, and for a malformed command."""
    if args[0].upper() == b"KEYS":
        return keyspace_of_pattern(args[1])
    try:
        return keyspace_of_pattern(scan_options(args).pattern)
    except CommandError:
        return None


def count_cells(walk: Walk, shown: Shown, most: int = COUNTED_EXACTLY) -> tuple[int, bool]:
    """(how many keys there are, whether that is exact). Hashes are spread evenly, so of the rest there are as
    many as of those visited, in proportion."""
    found = 0
    for visited, (place, key, cell) in enumerate(walk(0)):
        if visited >= most:
            return round(found * (1 << 64) / max(place, 1)), False
        if key[:1] == CLIENT and shown(cell):
            found += 1
    return found, True
