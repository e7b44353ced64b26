"""Remembers earlier imports in a hidden key of a comity destination, until that is flushed.

A key that the destination lacks was either never imported or deleted since. The record tells which: it says
whether the last import has finished, and has the hashes of a few keys from each one that has.
"""

from contextlib import suppress
from functools import partial
from typing import Any

import redis
from xxhash import xxh3_64_digest

from comity.ops.importer.identity import first_selected_database
from comity.ops.transfer.target import Target
from comity.store.state.probe_keys import make_probe_key

TTL_S = b"%d" % (100 * 365 * 86_400)
"""Nodes require every probe key to have a TTL."""
BEGUN, FINISHED = b"B", b"F"
"""The first byte of the record. The hashes follow, oldest first."""
HASH_BYTES, MAX_HASHES = 8, 1000


class ImportRecord:
    """The record of the first selected database. It is empty if the destination cannot store one."""

    def __init__(self, target: Target) -> None:
        self._target, self._key = target, make_probe_key(b"comity-imports")
        self._call = partial(target.call, first_selected_database(target))
        stored = self._try(b"GET", self._key)
        stored = stored if isinstance(stored, bytes) else b""
        self.was_interrupted = stored.startswith(BEGUN)
        self.hashes = dict.fromkeys(stored[at : at + HASH_BYTES] for at in range(1, len(stored), HASH_BYTES))

    def has_imported(self, database: int, key: bytes) -> bool:
        """Return whether a finished import is known to have written a key."""
        return bool(self.hashes) and self._hash(database, key) in self.hashes

    def begin(self) -> None:
        """Record that an import is about to write."""
        self._write(BEGUN)

    def finish(self) -> None:
        """Record that the import has ended, so that the destination may be in use."""
        self.hashes |= dict.fromkeys(self._hash(*each) for each in self._target.report.first_keys)
        self._write(FINISHED)

    def _hash(self, database: int, key: bytes) -> bytes:
        return xxh3_64_digest(key, seed=self._target.database_for(database) or 0)

    def _write(self, state: bytes) -> None:
        if not self._target.dry_run:
            self._try(b"SET", self._key, state + b"".join([*self.hashes][-MAX_HASHES:]), b"EX", TTL_S)

    def _try(self, *command: bytes) -> Any:
        with suppress(redis.ResponseError):  # The destination may lack the database.
            return self._call(*command) if self._target.limits.is_comity else None
        return None
