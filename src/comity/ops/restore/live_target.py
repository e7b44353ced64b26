"""The destination of a restore into a running cluster: a new named keyspace, or an empty database."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice

import redis

from comity.backup.errors import BackupError
from comity.backup.image import Image
from comity.backup.restore_online import (
    covering_indexes,
    definition_of,
    mark_in,
    restored_cells,
    restored_siblings,
)
from comity.formats.keyspace_names import database_keyspace, key_prefix
from comity.formats.phrases import HOLDS_STORE
from comity.keyspaces.catalogue import DestructiveEvent, KeyspaceError, check_name
from comity.ops.backup_common import ProgressBar
from comity.ops.errors import CommandError
from comity.ops.importer.indexes import ServerIndexes, specs_of
from comity.ops.keyspace_creation import KEYSPACE_TIMEOUT_S, create_keyspace
from comity.ops.node_status import NoNodeReachableError, keyspaces_by_database, query_members
from comity.ops.redis_connection import execute
from comity.ops.restore.differences import differing, live_keys, require_no_rejection, write
from comity.ops.restore.events import interference_text, recorded_events
from comity.ops.restore.siblings import restore_siblings, sibling_gap
from comity.ops.transfer.destination import members_url, open_cluster
from comity.ops.transfer.payloads import small_value
from comity.ops.transfer.pins import TargetReplacedError
from comity.ops.transfer.target import Target
from comity.ops.transfer.target_links import TargetUnreachableError
from comity.store.engines.layout import Cell
from comity.system.polling import attempts

PROGRESS_KEYS = 200
WATCH_KEYS = 25 * PROGRESS_KEYS
"""After this many keys, a restore checks that no destructive command has affected its target."""


@dataclass(frozen=True, slots=True)
class LiveTarget:
    """The keyspace `name` of the cluster at `url` or, if `name` is empty, its database `database`."""

    url: str
    name: str
    database: int
    drops_siblings: bool = False
    """Whether the operator accepts that keys keep only the newest of their concurrent values."""

    def check_empty(self) -> None:
        """Raise `BackupError` if the target is invalid, or if a restore could overwrite a key in it."""
        if self.name:
            self._check_name()
            return
        try:
            occupied = self._has_keys(b"")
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
        if self._has_keys(key_prefix(name)):
            raise BackupError(f"keys with the prefix '{name}:' already exist; choose another name with --as")

    def _has_keys(self, prefix: bytes) -> bool:
        try:
            with closing(open_cluster(self.url, self.database)) as target:
                return next(live_keys(target, prefix), None) is not None
        except (TargetUnreachableError, NoNodeReachableError) as error:
            raise CommandError(f"{error}; nothing was changed", 1) from None

    def restore(self, image: Image, keyspace: str, bar: ProgressBar) -> tuple[dict[str, int], list[str]]:
        """Copy a keyspace of the image. Return the number of keys by keyspace name, and any warnings."""
        with open_database(self.url, self.database, self.name) as cluster:
            cluster.pin()
            return self._restore(cluster, image, keyspace, bar)

    def _restore(
        self, cluster: Target, image: Image, keyspace: str, bar: ProgressBar
    ) -> tuple[dict[str, int], list[str]]:
        target, notes = self.name, []
        what = self.name or f"database {self.database}"
        if keyspace in image.stores and not self.name:
            raise BackupError(f"keyspace {keyspace} {HOLDS_STORE}, which needs a keyspace: pass --as NAME")
        last_event = max((each.number for each in self._events(cluster)), default=0)
        if not target:
            self.check_empty()  # Again, because replaying the backup takes time.
            existing = keyspaces_by_database(query_members(self.url))
            target = existing.get(self.database, database_keyspace(self.database))
        if self.name or not self._has_keyspace(target):
            definition, mark = definition_of(image, keyspace), mark_in(image, keyspace)
            create_keyspace(partial(execute, self.url), target, *definition, mark=mark)
        else:
            self._check_keeps_siblings(target, image, keyspace)
            notes.append(f"database {self.database} existed, and keeps its replication mode and shards")
        try:
            if not await_keyspace(members_url(self.url), target):
                raise BackupError("its keyspace could not be created, or was dropped")
            cluster.read_keyspaces()
            if keyspace in image.stores:
                cluster.copy_stores([target.encode()])
            watch = partial(self._require_no_event, cluster, target, last_event)
            count = self._copy(cluster, image, keyspace, bar, watch)
            dropped = restore_siblings(cluster, restored_siblings(image, keyspace, self.name))
            if dropped and not self.drops_siblings:
                raise BackupError(f"{dropped[0]}, which --drop-siblings accepts")
            notes += dropped
            notes += self._copy_indexes(cluster, image, keyspace)
            watch()
            return {target: count}, notes
        except TargetReplacedError as error:  # The usual advice would delete other data.
            raise CommandError(f"{what} was only partly restored: {error}", 1) from None
        except (redis.RedisError, BackupError, TargetUnreachableError, NoNodeReachableError) as error:
            reason, exit_code = str(error)[-300:], 1
        except KeyboardInterrupt:
            reason, exit_code = "interrupted", 130
        undo = f"KEYSPACE DROP {self.name} DELETE" if self.name else "FLUSHDB in it"
        raise CommandError(f"{what} was only partly restored: {reason}; run {undo} and try again", exit_code)

    def _check_keeps_siblings(self, target: str, image: Image, keyspace: str) -> None:
        """Raise `BackupError` if the existing keyspace `target` has a mode without the source's siblings."""
        siblings = {} if self.drops_siblings else restored_siblings(image, keyspace, self.name)
        if gap := sibling_gap(self.url, target, siblings):
            raise BackupError(
                f"nothing was restored into database {self.database}: {gap}, or pass --drop-siblings"
            )

    def _events(self, target: Target) -> list[DestructiveEvent]:
        try:
            return recorded_events(self.url, target)
        except redis.ResponseError:  # A user may not be allowed to ask.
            return []

    def _require_no_event(self, target: Target, keyspace: str, last_event: int) -> None:
        later = (each for each in self._events(target) if each.number > last_event)
        events = [each for each in later if keyspace in dict(each.keyspaces)]
        for each in events:
            if each.command == "SWAPDB":  # The usual advice would flush the other database's data.
                text = interference_text(each, has_unpinned_writes=not target.pin())
                raise CommandError(f"database {self.database} was only partly restored: {text}", 1)
        if events:
            raise BackupError(interference_text(events[0], has_unpinned_writes=False))
        target.check_unpinned()

    def _copy(
        self,
        target: Target,
        image: Image,
        keyspace: str,
        bar: ProgressBar,
        watch: Callable[[], None] = lambda: None,
    ) -> int:
        count, total = 0, image.count_keys(keyspace)
        cells = partial(restored_cells, image, keyspace, self.name)
        with bar("restoring") as advance:
            remaining = iter(cells())
            while written := _put_all(target, islice(remaining, PROGRESS_KEYS)):
                count += written
                require_no_rejection(target)
                advance(count, total)
                if not count % WATCH_KEYS:
                    watch()
            target.flush()
            require_no_rejection(target)
        watch()
        if has_lost_writes := target.detect_lost_writes():
            deque(write(target, differing(target, cells())), maxlen=0)
        may_differ = has_lost_writes or target.limits.has_memory_limit()
        if may_differ and (wrong := sum(1 for _ in differing(target, cells()))):
            raise BackupError(f"{wrong:,} keys were evicted, lost or changed after they were written")
        return count

    def _copy_indexes(self, target: Target, image: Image, keyspace: str) -> list[str]:
        """Create the search indexes of a restored database, and return any warnings."""
        if not self.name:
            return create_indexes(target, image, keyspace)
        return [
            f"index {_shown(name)} does not cover the keys under their new names; create another for them"
            for name in specs_of(image.catalogue, covering_indexes(image, keyspace))
        ]

    def _has_keyspace(self, name: str) -> bool:
        return name in keyspace_states(self.url)


def _put_all(target: Target, cells: Iterable[tuple[bytes, Cell]]) -> int:
    """Queue keys that the target does not have, the small ones together. Return their number."""
    database, takes_blocks = target.only_database, target.limits.all_take_blocks()
    run, others = [], 0
    for key, cell in cells:
        if takes_blocks and (small := small_value(key, cell)):
            run.append(small)
        else:
            target.put_cell(database, key, cell)
            others += 1
    target.put_run(database, run)
    return len(run) + others


def keyspace_states(url: str) -> dict[str, str]:
    """Return the state of each keyspace of a cluster."""
    return {row[0]: row[3] for row in execute(url, "KEYSPACE", "LIST")}


def await_keyspace(url: str, name: str) -> bool:
    """Return whether a keyspace exists, once it is not being created or dropped. Raises `BackupError`."""
    for _ in attempts(KEYSPACE_TIMEOUT_S, 0.1):
        if (state := keyspace_states(url).get(name)) not in ("dropping", "creating", "waiting"):
            return state is not None
    raise BackupError(f"keyspace {name} is still {state}")


def create_indexes(target: Target, image: Image, keyspace: str) -> list[str]:
    """Create a keyspace's search indexes in a database. Return a warning for each one that the cluster
    rejects, or whose name another index has. Raises `redis.RedisError`.
    """
    notes: list[str] = []
    server = ServerIndexes(target.call, target.only_database)
    for name, spec in specs_of(image.catalogue, covering_indexes(image, keyspace)).items():
        try:
            server.restore(name, spec)
        except redis.ResponseError as error:
            notes.append(f"index {_shown(name)} was not restored: {error}")
    return notes


def _shown(name: bytes) -> str:
    return repr(name.decode(errors="backslashreplace"))


@contextmanager
def open_database(url: str, database: int, keyspace: str = "") -> Iterator[Target]:
    """Provide the bulk writer for one database of a cluster. Every failure is a `redis.RedisError`."""
    try:
        with closing(open_cluster(url, database, keyspace)) as target:
            yield target
    except (TargetUnreachableError, NoNodeReachableError) as error:
        raise redis.ConnectionError(str(error)) from None
