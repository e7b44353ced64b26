"""Keeps the destination's search indexes equal to those of a Redis or Valkey source."""

import time
from collections.abc import Callable

import redis

from comity.ops.follow.follower import Duties
from comity.ops.importer.indexes import (
    UNLISTED,
    IndexCopier,
    Indexes,
    IndexExtras,
    IndexSpec,
    ServerIndexes,
    source_indexes,
)
from comity.ops.transfer.servers import SourceServers

READ_EVERY_S = 5.0


class IndexDuties(Duties):
    """Asks the source for its definitions, because a snapshot has them only in the module's own format."""

    def __init__(
        self,
        servers: SourceServers,
        copier: IndexCopier,
        seen_aliases: Callable[[], set[bytes] | None] = lambda: None,
    ) -> None:
        self._servers, self._copier, self._seen_aliases = servers, copier, seen_aliases
        self._extras = IndexExtras(servers, copier.target)
        self._read_at_s = 0.0
        self._run_id: object = None
        self._listed: Indexes = {}
        """The indexes that the server with `_run_id` had when it last listed them."""
        self._kept: Indexes = {}
        """The indexes that have vanished in a restart or failover. They stay until the cutover, because the
        source may have lost its data, and then the import stops.
        """

    def prepare(self) -> None:
        """Copy the definitions if that is due."""
        if time.monotonic() >= self._read_at_s:
            self._copy(keeps_vanished=True)

    def finish(self, as_of_ms: int) -> None:
        """Compare the definitions as they are after the last write."""
        self._copier.forget()
        if problem := self._copy(keeps_vanished=False):
            self._copier.copy({UNLISTED: problem})

    def _with_aliases(self, indexes: Indexes) -> Indexes:
        """Ask a source that cannot list its aliases what the names in its replication stream mean now."""
        servers, seen = self._servers, self._seen_aliases()
        unlisted = {
            name: each
            for name, each in indexes.items()
            if isinstance(each, IndexSpec) and each.aliases is None
        }
        if seen is None or not unlisted:
            return indexes
        server = ServerIndexes(lambda number, *words: servers.call(servers.masters[0], number, words), 0)
        found: dict[bytes | None, set[bytes]] = {}
        for alias in seen:
            if (index := server.resolve(alias)) != alias:
                found.setdefault(index, set()).add(alias)
        return indexes | {
            name: each._replace(aliases=frozenset(found.get(name[1], ()))) for name, each in unlisted.items()
        }

    def _copy(self, keeps_vanished: bool) -> str:
        """Return why the source cannot be asked, or ""."""
        try:
            self._servers.discover()
            indexes = self._with_aliases(source_indexes(self._servers))
            self._extras.report(indexes)
            run_id = self._servers.connection(self._servers.masters[0]).info(b"server").get("run_id")
        except (OSError, ValueError, redis.RedisError) as error:
            self._servers.close()
            return str(error)
        finally:
            self._read_at_s = time.monotonic() + READ_EVERY_S
        if UNLISTED not in indexes:
            kept = self._kept if run_id == self._run_id else self._kept | self._listed
            self._kept = {name: each for name, each in kept.items() if name not in indexes}
            self._run_id, self._listed = run_id, indexes
        self._copier.copy(self._kept | indexes if keeps_vanished else indexes)
        return ""
