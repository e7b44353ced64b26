"""Notices at a bounded cost whether code that should only read a state has changed it.

Giving that code a copy, or hashing a large state, would make every write as slow as a snapshot.
"""

from collections import deque
from contextlib import suppress
from enum import Enum
from itertools import islice
from typing import Any

from comity.blocks.replicated.values.classes import ATOMS, MAPPINGS, SCALARS, attributes_of
from comity.blocks.replicated.values.codec import Codec
from comity.blocks.replicated.values.digests import SMALL_VALUES, digest

_END_ITEMS = 4


class Fingerprint:
    """It covers all of a small state. Of a larger one it covers the outer attributes, lengths and ends."""

    def __init__(self, codec: Codec, state: object) -> None:
        self._codec = codec
        self._state = state
        self._sample = _Sample(codec, state)
        is_large = self._sample.size > SMALL_VALUES  # `digest` would first encode a large CRDT in full.
        self._digest = b"" if is_large else digest(codec, state, {}, SMALL_VALUES)

    def has_changed(self) -> bool:
        """Return True if the state is certainly not as it was."""
        if self._digest:
            return digest(self._codec, self._state, {}, SMALL_VALUES) != self._digest
        return _Sample(self._codec, self._state).marks != self._sample.marks


class _Sample:
    """The parts that are nearest to the root. Holding them keeps their IDs in use."""

    def __init__(self, codec: Codec, state: object) -> None:
        self._parts: list[Any] = [state]
        self.marks: list[int] = []
        self.size = 0
        for value in islice(self._parts, SMALL_VALUES):  # It grows, so this is a breadth-first search.
            if type(value) not in SCALARS:
                length, parts = _outline(codec, value)
                self._parts += parts
                self.size += length
                self.marks += [length, *map(id, parts)]


def _outline(codec: Codec, value: Any) -> tuple[int, list[Any]]:
    """Return the length of a value, and some of its parts."""
    kind = type(value)
    if kind is set:
        return len(value), []
    if kind in ATOMS:
        return 0, []
    if kind in (list, tuple, deque):
        return len(value), _ends(value)
    if kind in MAPPINGS.values():
        return len(value), _ends(value) + _ends(value.values())
    with suppress(Exception):
        if codec.registry.encoding(kind):  # Its attributes are not stored, and may be caches.
            return len(value), []
        if kind in codec.names and not issubclass(kind, Enum):
            found = attributes_of(value)
            return len(found), list(found.values())
    return 0, []


def _ends(values: Any) -> list[Any]:
    if len(values) <= 2 * _END_ITEMS:
        return list(values)
    return [*islice(values, _END_ITEMS), *islice(reversed(values), _END_ITEMS)]
