"""Merges consecutive RPUSH commands, because job queues push one element at a time in a script's loop.

A replica applies a script's writes in one step, which this shortens. Merging is a local choice: a replica
whose change feed has listeners needs each command, and reaches the same state without merging.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter

MIN_MERGED_COMMANDS = 32
"""Shorter lists of commands are not worth the search."""
MIN_MERGED_PUSHES = 4

_SPELLINGS = frozenset({b"RPUSH", b"rpush"})


def has_pushes(commands: Sequence[list[bytes]]) -> bool:
    """Return whether RPUSH is frequent enough for `merge_pushes` to pay."""
    return sum(map(_SPELLINGS.__contains__, map(itemgetter(0), filter(None, commands)))) >= MIN_MERGED_PUSHES


def merge_pushes(commands: Iterable[list[bytes]]) -> Iterator[list[bytes]]:
    """Yield commands with the same effect, in which each run of RPUSH on one key has at most two commands.

    The first stays apart, because a log entry charges a collection's memory at its first write to it.
    """
    key: bytes | None = None
    elements: list[bytes] = []
    for args in commands:
        pushed_key = args[1] if len(args) > 2 and args[0] in _SPELLINGS else None
        if key is not None and pushed_key == key:
            elements += args[2:]
            continue
        if key is not None and elements:
            yield [b"RPUSH", key, *elements]
            elements = []
        key = pushed_key
        yield args
    if key is not None and elements:
        yield [b"RPUSH", key, *elements]
