"""The names of the changed keys that a migration has yet to copy, within a memory limit."""

from collections import OrderedDict
from collections.abc import Iterable

MAX_BACKLOG_BYTES = 128 << 20
"""The memory limit of one backlog, which is enough for about 900,000 short keys."""
ENTRY_BYTES = 130
"""The memory that a key takes in a backlog, in addition to its length."""


class KeyBacklog:
    """A first-in, first-out set of keys. If it outgrows `MAX_BACKLOG_BYTES`, it is emptied for good, and the
    migration must start again.
    """

    __slots__ = ("_keys", "_size_bytes", "overflowed")

    def __init__(self) -> None:
        self._keys: OrderedDict[bytes, None] = OrderedDict()
        """Not a plain dict, whose iterators step over every slot emptied at its front: draining one in
        batches takes quadratic time.
        """
        self._size_bytes = 0
        self.overflowed = False
        """Whether keys were discarded because of the memory limit."""

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, key: bytes) -> None:
        """Append a key, unless it is waiting already."""
        if key in self._keys or self.overflowed:
            return
        self._keys[key] = None
        self._size_bytes += len(key) + ENTRY_BYTES
        if self._size_bytes > MAX_BACKLOG_BYTES:
            self.overflowed = True
            self.clear()

    def extend(self, keys: Iterable[bytes]) -> None:
        """Add each of `keys`."""
        for key in keys:
            self.add(key)

    def take(self, limit: int) -> list[bytes]:
        """Remove and return the oldest keys, at most `limit`."""
        keys = [self._keys.popitem(last=False)[0] for _ in range(min(limit, len(self._keys)))]
        self._size_bytes -= sum(map(len, keys)) + ENTRY_BYTES * len(keys)
        return keys

    def clear(self) -> None:
        """Remove all keys."""
        self._keys.clear()
        self._size_bytes = 0
