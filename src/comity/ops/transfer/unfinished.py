"""Lists the keys that may hold only part of a value, because they cannot be written atomically.

A key is listed before its first part is sent, and until its value is whole. A standby's follower also stores
the list on the standby, where `comity promote --force` finds it after the follower has died.
"""

from collections.abc import Iterable

import msgspec

from comity.ops.transfer.standby_lists import StandbyLists

LIST_NAME = "unfinished values"
Names = set[tuple[bytes, bytes]]
"""Keys, each after the name of its keyspace, which SWAPDB does not change."""


class UnfinishedValues:
    """Databases have the destination's numbers. Only `discard` and `listed` may overlap a batch in flight."""

    def __init__(self, lists: StandbyLists) -> None:
        self._lists, self._limits = lists, lists.limits
        self.is_stored = False
        """Whether to keep the list in the destination."""
        self._names: Names = set()
        self._stored: Names | None = None
        """The destination's list, or None until it has been read or written."""

    def add(self, database: int, keys: Iterable[bytes]) -> None:
        """List keys before they are written. Raise an error reply."""
        if names := {(self._limits.keyspace_of(database, key), key) for key in keys}:
            if self.is_stored and self._stored is None:
                self.load()
            self._names |= names
        self.store()

    def discard(self, database: int, *keys: bytes) -> None:
        """Note that keys are whole or deleted."""
        if self._names:
            self._names -= {(self._limits.keyspace_of(database, key), key) for key in keys}

    def clear(self) -> None:
        """Note that all values are whole, including those that an earlier follower has left."""
        if self.is_stored and self._stored is None:
            self.load()
        self._names.clear()
        self.store()

    def listed(self) -> list[tuple[int, bytes]]:
        """Return the database and name of each key."""
        return sorted({(self._limits.database_of(keyspace), key) for keyspace, key in self._names})

    def load(self) -> None:
        """Add the keys that the destination lists. Raise an error reply."""
        self._stored = msgspec.msgpack.decode(self._lists.read(LIST_NAME), type=Names)
        self._names |= self._stored

    def store(self) -> None:
        """Bring the destination's list up to date, if it has one. Raise an error reply."""
        if self._stored in (None, self._names):
            return
        self._lists.write(LIST_NAME, self._names)
        self._stored = set(self._names)
