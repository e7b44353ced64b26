"""Keeps a transfer's commands in the keyspaces that it began with. The nodes enforce that."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

import redis

from comity.client.errors import reply_code
from comity.ops.transfer.connection import BulkConnection, is_error

PIN = b"COMITY.PIN"
REPLACED = "REPLACED"
"""The error code of a command whose connection has lost its keyspace."""


class TargetReplacedError(redis.RedisError):
    """A database has been swapped, or a keyspace dropped, during a transfer."""

    def __init__(self, database: int) -> None:
        super().__init__(f"the target in database {database} was swapped or dropped meanwhile")


@dataclass(eq=False)
class Pins:
    """The identity that each database of the destination had on its first connection."""

    databases: Collection[int] | None = ()
    """The databases to pin, or None for all."""
    keyspace: str = ""
    """The keyspace that must not be dropped. By default it is the database's own."""
    identities: dict[int, bytes] = field(default_factory=dict)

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
        elif known or code not in ("ERR", "NOPERM"):  # An older cluster, or the user, may lack the command.
            raise redis.ConnectionError(reply)
