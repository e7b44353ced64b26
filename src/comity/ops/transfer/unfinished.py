"""Lists the keys that may hold only part of a value, because they cannot be written atomically.

A key is listed before its first part is sent, and until its value is whole. A standby's follower also stores
the list on the standby, where `comity promote --force` finds it after the follower has died.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any

import msgspec
import redis

from comity.ops.transfer.connection import Command, is_error
from comity.ops.transfer.target_limits import TargetLimits
from comity.ops.transfer.target_links import TargetLinks
from comity.store.state.probe_keys import make_probe_key

Names = set[tuple[bytes, bytes]]
"""Keys, each after the name of its keyspace, which SWAPDB does not change."""


@cache
def _list_key() -> bytes:
    """Return the hidden key in the keyspace `default` that stores the list."""
    return make_probe_key(b"unfinished-values")


class UnfinishedValues:
    """Databases have the destination's numbers. Only `discard` and `listed` may overlap a batch in flight."""

    def __init__(
        self,
        links: TargetLinks,
        limits: TargetLimits,
        write: Callable[[int, bytes, Sequence[Command]], list[Any]],
    ) -> None:
        self._links, self._limits, self._write = links, limits, write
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

    def discard(self, database: int, key: bytes) -> None:
        """Note that a key is whole or deleted."""
        if self._names:
            self._names.discard((self._limits.keyspace_of(database, key), key))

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
        commands = [(b"COMITY.CONSISTENCY", b"linearizable"), (b"GET", _list_key())]
        _, reply = self._links.repeat(self._limits.database_of(b"default"), commands)
        self._links.close()  # Other keyspaces may not have that level.
        _require(reply)
        self._stored = msgspec.msgpack.decode(reply, type=Names) if reply else set()
        self._names |= self._stored

    def store(self) -> None:
        """Bring the destination's list up to date, if it has one. Raise an error reply."""
        if self._stored in (None, self._names):
            return
        key = _list_key()
        command = (b"SET", key, msgspec.msgpack.encode(self._names)) if self._names else (b"DEL", key)
        _require(*self._write(self._limits.database_of(b"default"), key, [command]))
        self._stored = set(self._names)


def _require(reply: Any) -> None:
    if is_error(reply):
        raise redis.ResponseError(f"cannot use the standby's list of unfinished values: {reply}")
