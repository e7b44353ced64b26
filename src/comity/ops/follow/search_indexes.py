"""Keeps the destination's search indexes equal to those of a Redis or Valkey source."""

from __future__ import annotations

import time

import redis

from comity.ops.follow.follower import Duties
from comity.ops.importer.indexes import UNLISTED, IndexCopier, source_indexes
from comity.ops.importer.servers import SourceServers

READ_EVERY_S = 5.0


class IndexDuties(Duties):
    """Asks the source for its definitions, because a snapshot has them only in the module's own format."""

    def __init__(self, servers: SourceServers, copier: IndexCopier) -> None:
        self._servers, self._copier = servers, copier
        self._read_at_s = 0.0

    def prepare(self) -> None:
        """Copy the definitions if that is due."""
        if time.monotonic() >= self._read_at_s:
            self._copy()

    def finish(self, as_of_ms: int) -> None:
        """Compare the definitions as they are after the last write."""
        self._copier.forget()
        if problem := self._copy():
            self._copier.copy({UNLISTED: problem})

    def _copy(self) -> str:
        """Return why the source cannot be asked, or ""."""
        try:
            self._servers.discover()
            indexes = source_indexes(self._servers)
        except (OSError, ValueError, redis.RedisError) as error:
            self._servers.close()
            return str(error)
        finally:
            self._read_at_s = time.monotonic() + READ_EVERY_S
        self._copier.copy(indexes)
        return ""
