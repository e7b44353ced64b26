"""Replaces a value that takes several commands atomically, so that a promoted standby never has part of one.

The value is built under a hidden name in the key's own shard, and then renamed. The name has the form of the
probe's keys, which listings, counts and backups leave out. It has a TTL, in case the writer does not finish.
Redis does not hide the name, so the next follower deletes it there.
"""

import secrets
from collections.abc import Sequence
from functools import cache, lru_cache
from itertools import count
from typing import Any

import redis

from comity.formats.keyspace_names import key_prefix
from comity.ops.transfer.connection import Command, is_error
from comity.ops.transfer.target_limits import TargetLimits
from comity.ops.transfer.target_links import TargetLinks, key_position
from comity.ops.transfer.transactions import Transaction
from comity.ops.transfer.writer import PipelinedWriter
from comity.placement import HASH, RANGE
from comity.placement.slots import SLOTS, slot_of
from comity.store.state.probe_keys import is_probe_key, make_probe_key

TTL_MS = b"600000"
"""How long an unfinished value outlives its last part."""
LABEL = b"comity-unfinished-"
VANISHED = "TRYAGAIN the partly written value no longer exists"

_hidden_name = lru_cache(1024)(make_probe_key)


def is_staged_name(key: bytes) -> bool:
    """Return whether a key is a value that some follower has begun."""
    return is_probe_key(key) and LABEL in key


@cache
def _tags_by_slot() -> dict[int, bytes]:
    tags: dict[int, bytes] = {}
    numbers = count()
    while len(tags) < SLOTS:
        tag = b"{%d}" % next(numbers)
        tags[slot_of(tag)] = tag
    return tags


class Staging:
    """Builds one value at a time, while no batch is in flight. `begin` ends with `finish` or `discard`."""

    def __init__(self, links: TargetLinks, limits: TargetLimits, writer: PipelinedWriter) -> None:
        self._links, self._limits, self._writer = links, limits, writer
        self._token = secrets.token_hex(8).encode()
        self._database, self._key, self._name = 0, b"", b""
        self._exists = False
        """Whether the hidden key existed after the last part."""

    def begin(self, database: int, key: bytes) -> bool:
        """Start a value. Return False if the key's mode, or the user's permissions, rule that out."""
        if not self._limits.has_transactions(database, key):
            return False
        keyspace = self._limits.keyspace_of(database, key)
        partition = self._limits.partition_of(keyspace) if not self._links.servers.owners else HASH
        stem = key + b"\0" if partition == RANGE else key_prefix(keyspace.decode())
        stem += _tags_by_slot()[slot_of(key)] if partition == HASH else b""
        self._database, self._key, self._exists = database, key, False
        self._name = _hidden_name(stem + LABEL + self._token)
        # This has no effect, however late it arrives: the name stays, and the TTL is set again.
        rehearsal = [*self._renaming(self._name, 0), (b"PEXPIRE", self._name, TTL_MS), (b"EXISTS", key)]
        patience = self._links.patience()
        while True:
            replies = self._transact(rehearsal)
            if not (error := next(filter(self._links.is_transient, replies), None)):
                return not any(map(is_error, replies))
            patience.pause(error)

    def add(self, commands: Sequence[Command]) -> list[Any]:
        """Execute commands that name the key on the hidden one, and return replies that have any errors."""
        renewal = b"PEXPIRE", self._name, TTL_MS
        first, *rest = [
            (*each[: (at := key_position(each))], self._name, *each[at + 1 :]) for each in commands
        ]
        # The TTL is set at once, because a promotion can cut off the rest.
        renamed = [renewal, first, *rest[:1], renewal, *rest[1:], renewal]
        replies = self._writer.run(self._database, self._key, renamed, repeatable=False)
        if self._exists and replies[0] == 0:
            return [redis.ResponseError(VANISHED)]
        self._exists = replies[-1] == 1
        return replies

    def finish(self, expires_ms: int) -> list[Any]:
        """Replace the key, and return replies that have any errors."""
        if not self._exists:  # All its fields have expired.
            return self._delete(self._key)
        replies = self._transact(self._renaming(self._key, expires_ms))
        if not isinstance(results := replies[-1], list):
            return replies
        if results[0] == 0:
            return [redis.ResponseError(VANISHED)]
        has_expired = results[0] == 1 and results[1] == 0
        return self._delete(self._key) if has_expired else results

    def discard(self) -> None:
        """Delete the hidden key. Its name is not used again, so a RENAME that arrives late has no effect."""
        self._delete(self._name)
        self._token = secrets.token_hex(8).encode()

    def _transact(self, commands: list[Command]) -> list[Any]:
        replies = self._links.receive(self._links.send(self._database, [Transaction(commands)]))
        if is_error(replies[-1]):
            self._links.close()  # The connection may still be queueing commands.
        return replies

    def _renaming(self, key: bytes, expires_ms: int) -> list[Command]:
        name = self._name
        expiry = (b"PEXPIREAT", name, b"%d" % expires_ms) if expires_ms else (b"PERSIST", name)
        return [expiry, (b"EXISTS", name), (b"RENAME", name, key)]

    def _delete(self, key: bytes) -> list[Any]:
        return self._writer.run(self._database, key, [(b"DEL", key)], repeatable=True)
