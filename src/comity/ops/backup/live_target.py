"""The destination of a restore into a running cluster: a new named keyspace, or an empty database."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

import redis

from comity.backup.bootstrap import BATCH_BYTES, BATCH_COMMANDS
from comity.backup.errors import BackupError
from comity.backup.image import Image
from comity.backup.restore_online import definition_of, index_commands, restore_commands
from comity.formats.keyspace_names import database_keyspace
from comity.keyspaces.catalogue import KeyspaceError, check_name
from comity.keyspaces.indexes import DUPLICATE_INDEX
from comity.ops.backup.common import ProgressBar
from comity.ops.errors import CommandError
from comity.ops.node_status import keyspaces_by_database, query_members
from comity.ops.redis_connection import connect, execute


@dataclass(frozen=True, slots=True)
class LiveTarget:
    """The keyspace `name` of the cluster at `url` or, if `name` is empty, its database `database`."""

    url: str
    name: str
    database: int

    def check_empty(self) -> None:
        """Raise `BackupError` if the target is invalid, or if a restore could overwrite a key in it."""
        if self.name:
            self._check_name()
            return
        with self._client() as client:
            try:
                occupied = next(client.scan_iter(count=5000), None) is not None
            except redis.ResponseError as error:
                raise BackupError(f"--as-database {self.database}: {error}") from None
        if occupied:
            raise BackupError(f"database {self.database} is not empty; choose another with --as-database")

    def _check_name(self) -> None:
        name = self.name
        try:
            check_name(name)
        except KeyspaceError as error:
            raise BackupError(f"--as: {error}") from None
        if self._has_keyspace(name):
            raise BackupError(f"keyspace {name!r} already exists; choose another name with --as")
        pattern = re.sub(r"([*?\[\\])", r"\\\1", name) + ":*"
        with self._client() as client:
            if next(client.scan_iter(pattern, 5000), None) is not None:
                raise BackupError(
                    f"keys with the prefix '{name}:' already exist; choose another name with --as"
                )

    def restore(self, image: Image, keyspace: str, bar: ProgressBar) -> tuple[dict[str, int], list[str]]:
        """Copy a keyspace of the image. Return the number of keys by keyspace name, and any warnings."""
        target, notes = self.name, []
        if not target:
            self.check_empty()  # Again, because replaying the backup takes time.
            existing = keyspaces_by_database(query_members(self.url))
            target = existing.get(self.database, database_keyspace(self.database))
        if self.name or not self._has_keyspace(target):
            execute(self.url, "KEYSPACE", "CREATE", target, *definition_of(image, keyspace))
        else:
            notes.append(f"database {self.database} existed, and keeps its replication mode and shards")
        try:
            return {target: self._copy(image, keyspace, bar)}, notes + self._copy_indexes(image, keyspace)
        except (redis.RedisError, BackupError) as error:
            what = self.name or f"database {self.database}"
            undo = f"KEYSPACE DROP {self.name} DELETE" if self.name else "FLUSHDB in it"
            raise CommandError(
                f"{what} was only partly restored: {str(error)[-300:]}; run {undo} and try again", 1
            ) from None

    def _copy(self, image: Image, keyspace: str, bar: ProgressBar) -> int:
        count, size, total = 0, 0, image.count_keys(keyspace)
        with (
            self._client() as client,
            client.pipeline(transaction=False) as pipe,
            bar("restoring") as advance,
        ):
            for commands in restore_commands(image, keyspace, self.name):
                count += 1
                for args in commands:
                    pipe.execute_command(*args)
                    size += sum(map(len, args))
                    if len(pipe) >= BATCH_COMMANDS or size >= BATCH_BYTES:
                        pipe.execute()
                        size = 0
                        advance(count, total)
            pipe.execute()
        return count

    def _copy_indexes(self, image: Image, keyspace: str) -> list[str]:
        """Create the search indexes of a restored database, and return any warnings."""
        if not self.name:
            return restore_indexes(self.url, self.database, image, keyspace)
        return [
            f"index {_name_in(args)} does not cover the keys under their new names; create another for them"
            for args in index_commands(image, keyspace)
        ]

    def _has_keyspace(self, name: str) -> bool:
        return any(row[0] == name for row in execute(self.url, "KEYSPACE", "LIST"))

    def _client(self) -> Any:
        return database_client(self.url, self.database)


def restore_indexes(url: str, database: int, image: Image, keyspace: str) -> list[str]:
    """Create a keyspace's search indexes in a database, unless their names are taken. Return a warning for
    each one that the cluster rejects. Raises `redis.RedisError`.
    """
    notes: list[str] = []
    if commands := index_commands(image, keyspace):
        with database_client(url, database) as client:
            for args in commands:
                try:
                    client.execute_command(*args)
                except redis.ResponseError as error:
                    if DUPLICATE_INDEX not in str(error):
                        notes.append(f"index {_name_in(args)} was not restored: {error}")
    return notes


def _name_in(args: list[bytes]) -> str:
    return repr(args[1].decode(errors="backslashreplace"))


def database_client(url: str, database: int) -> Any:
    """Return a client for one database of a cluster, which leaves replies as bytes."""
    client = connect(next(seen.redis for seen in query_members(url) if seen.status))
    client.connection_pool.connection_kwargs.update(decode_responses=False, db=database)
    return client
