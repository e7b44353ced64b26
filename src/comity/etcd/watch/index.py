"""Finds the ranges that contain a key, without looking at the others."""

from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Hashable

UNBOUNDED = b"\0"
"""The end of a range that has all keys from its start on. An empty end means a single key."""


def _common_prefix(start: bytes, end: bytes) -> bytes:
    """Return a prefix that all keys of a range share. For the range of a prefix, it is that prefix."""
    if end == UNBOUNDED:
        return b""
    for size, (low, high) in enumerate(zip(start, end, strict=False)):
        if low != high:
            return start[: size + (high == low + 1 and len(end) == size + 1)]
    return start


class RangeIndex[T: Hashable]:
    """Items by the key or the range of keys that they watch.

    A range is filed under the prefix that its keys share, so a search makes one lookup for each length of
    prefix in use. Only ranges that are no prefix can be looked at in vain.
    """

    def __init__(self) -> None:
        self._by_key: dict[bytes, dict[T, None]] = {}
        self._by_prefix: dict[bytes, dict[tuple[bytes, bytes], dict[T, None]]] = {}
        self._prefixes_by_length: Counter[int] = Counter()
        self._lengths: list[int] = []

    def add(self, start: bytes, end: bytes, item: T) -> None:
        """Add an item for a range."""
        if not end:
            self._by_key.setdefault(start, {})[item] = None
            return
        prefix = _common_prefix(start, end)
        if prefix not in self._by_prefix:
            self._prefixes_by_length[len(prefix)] += 1
            if self._prefixes_by_length[len(prefix)] == 1:
                insort(self._lengths, len(prefix))
        self._by_prefix.setdefault(prefix, {}).setdefault((start, end), {})[item] = None

    def remove(self, start: bytes, end: bytes, item: T) -> None:
        """Remove an item that was added for this range."""
        if not end:
            del self._by_key[start][item]
            if not self._by_key[start]:
                del self._by_key[start]
            return
        ranges = self._by_prefix[prefix := _common_prefix(start, end)]
        del ranges[start, end][item]
        if not ranges[start, end]:
            del ranges[start, end]
        if not ranges:
            del self._by_prefix[prefix]
            self._prefixes_by_length[len(prefix)] -= 1
            if not self._prefixes_by_length[len(prefix)]:
                del self._prefixes_by_length[len(prefix)]
                del self._lengths[bisect_left(self._lengths, len(prefix))]

    def find(self, key: bytes) -> list[T]:
        """Return the items whose range contains the key."""
        found = list(self._by_key.get(key, ()))
        for length in self._lengths[: bisect_right(self._lengths, len(key))]:
            if ranges := self._by_prefix.get(key[:length]):
                for (start, end), items in ranges.items():
                    if start <= key and (key < end or end == UNBOUNDED):
                        found += items
        return found
