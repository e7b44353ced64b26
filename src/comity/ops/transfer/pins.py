"""Keeps a transfer's commands in the keyspaces that it began with.

The nodes enforce that. Where they cannot, the transfer looks for a swap afterwards.
"""

import json
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import redis

from comity.client.errors import reply_code
from comity.formats.keyspace_names import database_keyspace
from comity.observe.status import decode_status
from comity.ops.transfer.connection import BulkConnection, is_error

PIN = b"COMITY.PIN"
REPLACED = "REPLACED"
"""The error code of a command whose connection has lost its keyspace."""
_UNSUPPORTED = ("ERR", "NOPERM")
"""The error codes of a command that an older cluster, or the user, lacks."""


class TargetReplacedError(redis.RedisError):
    """A database has been swapped, or a keyspace dropped, during a transfer."""

    def __init__(self, database: int, consequence: str = "") -> None:
        super().__init__(
            f"the target in database {database} was swapped or dropped during the copy{consequence}"
        )


class _Layout(NamedTuple):
    """What a cluster tells this user about its databases."""

    numbers: dict[str, int]
    """The database of each keyspace."""
    swaps: set[tuple[str, int]] | None
    """The token of each recorded SWAPDB with each of its databases, or None if they are unknown."""

    @classmethod
    def read(cls, call: Callable[[bytes], Any]) -> _Layout:
        events, status = _decoded(call(b"COMITY.DESTRUCTIVE")), _decoded(call(b"COMITY.STATUS"))
        swaps = [each for each in events or () if each["command"] == "SWAPDB"]
        tokens = {(each["token"], database) for each in swaps for _, database in each["keyspaces"]}
        return cls(decode_status(status or {}).databases, None if events is None else tokens)

    def has_moved(self, database: int, later: _Layout) -> bool:
        moves = [(number, later.numbers.get(name)) for name, number in self.numbers.items()]
        if later.numbers and any(old != new and database in (old, new) for old, new in moves):
            return True
        if self.swaps is not None and later.swaps is not None:
            return any(number == database for _, number in later.swaps - self.swaps)
        name = database_keyspace(database)  # The transfer may have created it.
        return name not in self.numbers and later.numbers.get(name, database) != database


def _decoded(reply: Any) -> Any:
    if is_error(reply) and reply_code(reply) not in _UNSUPPORTED:
        raise redis.ConnectionError(reply)
    return None if is_error(reply) else json.loads(reply)


@dataclass(eq=False)
class Pins:
    """The identity that each database of the destination had on its first connection."""

    databases: Collection[int] | None = ()
    """The databases to pin, or None for all."""
    keyspace: str = ""
    """The keyspace that must not be dropped. By default it is the database's own."""
    identities: dict[int, bytes] = field(default_factory=dict)
    _unpinned: set[int] = field(default_factory=set)
    _layout: _Layout | None = None
    """The layout before the first connection without a pin was used."""

    def pin(self, connection: BulkConnection, database: int) -> None:
        """Pin a new connection. Raises `TargetReplacedError`, or `redis.ConnectionError` to try again."""
        if self.databases is not None and database not in self.databases:
            return
        known = [self.identities[database]] if database in self.identities else []
        reply = connection.call(PIN, self.keyspace.encode(), *known)
        code = reply_code(reply) if is_error(reply) else None
        if code == REPLACED or (not known and reply in self.identities.values()):
            raise TargetReplacedError(database)
        if code is None:
            self.identities[database] = reply
        elif known or code not in _UNSUPPORTED:
            raise redis.ConnectionError(reply)
        else:
            self._layout = self._layout or _Layout.read(connection.call)
            self._unpinned.add(database)

    def check_unpinned(self, call: Callable[[bytes], Any]) -> None:
        """Raise `TargetReplacedError` if a database that could not be pinned has been swapped."""
        if self._layout is None:
            return
        later = _Layout.read(call)
        for database in sorted(self._unpinned):
            if self._layout.has_moved(database, later):
                raise TargetReplacedError(database, ", so some keys may have gone to another database")
