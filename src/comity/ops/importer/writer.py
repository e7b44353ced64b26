"""Sends an import's writes in order, in pipelines, and retries those that failed for a transient reason."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import redis

from comity.client.errors import INDETERMINATE, reply_code
from comity.ops.importer.connection import BulkConnection, Command, is_error

BATCH_COMMANDS = 1000
BATCH_BYTES = 1 << 20
"""A batch is sent once it has `BATCH_COMMANDS` commands or this many bytes."""
RETRY_S = 30.0
"""How long a write is retried before the destination counts as unreachable."""
RETRY_PAUSE_S = 0.1
NO_EFFECT_CODES = ("TRYAGAIN", "CLUSTERDOWN", "MASTERDOWN", "BUSY")
"""The codes of transient errors that mean that the command was not executed."""
CONNECTION_ERRORS = (redis.ConnectionError, redis.TimeoutError)


class TargetUnreachableError(OSError):
    """The destination cannot be reached, or has stopped accepting writes."""


class Write(NamedTuple):
    """Commands that are retried together and have one outcome. They are not executed atomically."""

    key: bytes | None
    """The key that the commands replace, which makes them safe to repeat. None for any other commands."""
    commands: Sequence[Command]
    done: Callable[[str], None]
    """Called with the error message, or with "" after success."""


class PipelinedWriter:
    """Keeps one batch in flight while the caller prepares the next."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._connections: dict[int, BulkConnection] = {}
        self._database = 0
        """The database of the writes in `_batch`."""
        self._batch: list[Write] = []
        """The writes that are queued but not yet sent."""
        self._keys: set[bytes | None] = set()
        """The keys that the writes in `_batch` replace."""
        self._commands = self._bytes = 0
        """The size of `_batch`."""
        self._in_flight: tuple[int, list[Write]] = 0, []
        """The database and writes of the batch whose replies have not been read."""

    def connection(self, database: int) -> BulkConnection:
        """Return the connection to a database. Use it only while no batch is in flight."""
        if database not in self._connections:
            self._connections[database] = BulkConnection({**self._options, "db": database})
        return self._connections[database]

    def add(self, database: int, write: Write, size: int) -> None:
        """Queue a write of `size` bytes."""
        # A retry must not overtake a later write to its key, so such writes go into separate batches.
        conflicts = bool(self._keys) if write.key is None else write.key in self._keys
        mixes = bool(self._batch) and (self._batch[0].key is None) != (write.key is None)
        if database != self._database or conflicts or mixes:
            self._send()
        self._database = database
        self._batch.append(write)
        if write.key is not None:
            self._keys.add(write.key)
        self._commands += len(write.commands)
        self._bytes += size
        if self._commands >= BATCH_COMMANDS or self._bytes >= BATCH_BYTES:
            self._send()

    def flush(self) -> None:
        """Wait until all queued writes are done."""
        self._send()
        self._settle()

    def run(self, database: int, commands: Sequence[Command], *, repeatable: bool) -> str:
        """Execute commands now, while no batch is in flight. Return the first error message, or "".

        Commands that are not `repeatable` are sent again only if none of them was executed.
        """
        deadline = time.monotonic() + RETRY_S
        while True:
            try:
                errors = list(filter(is_error, self.connection(database).pipeline(commands)))
            except CONNECTION_ERRORS as error:
                if not repeatable or time.monotonic() > deadline:
                    raise TargetUnreachableError(f"lost the destination: {error}") from None
            else:
                if not errors:
                    return ""
                codes = [reply_code(error) for error in errors]
                if repeatable:
                    passing = codes[0] in (*NO_EFFECT_CODES, INDETERMINATE)
                else:
                    passing = len(errors) == len(commands) and all(code in NO_EFFECT_CODES for code in codes)
                if not passing:
                    return str(errors[0])
                if time.monotonic() > deadline:
                    raise TargetUnreachableError(f"the destination accepts no writes: {errors[0]}")
            time.sleep(RETRY_PAUSE_S)

    def close(self) -> None:
        """Close the connections."""
        for connection in self._connections.values():
            connection.close()

    def _send(self) -> None:
        """Send the queued writes, if there are any, after reading the replies to the batch in flight."""
        if not self._batch:
            return
        self._settle()
        batch, self._batch, self._keys, self._commands, self._bytes = self._batch, [], set(), 0, 0
        try:
            self.connection(self._database).send([command for write in batch for command in write.commands])
        except CONNECTION_ERRORS as error:
            self._resend(self._database, batch, error)
        else:
            self._in_flight = self._database, batch

    def _settle(self) -> None:
        """Read the replies to the batch in flight, and retry its failed writes."""
        (database, batch), self._in_flight = self._in_flight, (0, [])
        try:
            count = sum(len(write.commands) for write in batch)
            replies = iter(list(self.connection(database).receive(count)))
        except CONNECTION_ERRORS as error:
            self._resend(database, batch, error)
            return
        errors = [list(filter(is_error, islice(replies, len(write.commands)))) for write in batch]
        last_success = max((index for index, found in enumerate(errors) if not found), default=-1)
        for index, (write, found) in enumerate(zip(batch, errors, strict=True)):
            if not found:
                write.done("")
            elif write.key is not None:  # Alone, it also has the whole work limit of a log entry.
                write.done(self.run(database, write.commands, repeatable=True))
            elif index > last_success and reply_code(found[0]) in NO_EFFECT_CODES:
                write.done(self.run(database, write.commands, repeatable=False))
            else:
                write.done(str(found[0]))

    def _resend(self, database: int, batch: list[Write], error: Exception) -> None:
        """Repeat a batch's writes one by one after a lost connection. Raise `TargetUnreachableError` if they
        are not safe to repeat.
        """
        if batch[0].key is None:
            raise TargetUnreachableError(f"lost the destination: {error}")
        for write in batch:
            write.done(self.run(database, write.commands, repeatable=True))
