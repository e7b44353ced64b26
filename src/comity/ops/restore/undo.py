"""Restores databases and keyspaces of a running cluster in place, to just before a destructive command.

The restore writes only the keys that differ, with ordinary commands. So it needs no spare database, and it
can be repeated after an interruption. It succeeds only if a last comparison finds no difference.
"""

import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any

import redis

from comity.backup.before_event import EventImage, replay_before
from comity.backup.errors import BackupError, format_time
from comity.backup.gaps import restore_notes
from comity.backup.image import Image
from comity.backup.restore_online import (
    covering_indexes,
    definition_of,
    mark_in,
    restored_siblings,
    source_keyspaces,
)
from comity.formats.keyspace_names import key_prefix
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DEFAULT, DestructiveEvent
from comity.keyspaces.destructive_events import find, find_number, index_of, label_of, log_of
from comity.keyspaces.indexes import all_indexes
from comity.node.dispatch.flushes.destructive import DROP_WITH_DOCUMENTS
from comity.ops.backup_common import ProgressBar, archive_at, scratch_storage
from comity.ops.backup_control import EarlierWrites, backup_progress, cluster_id
from comity.ops.errors import CommandError
from comity.ops.importer.indexes import (
    IndexSpec,
    ServerIndexes,
    specs_of,
)
from comity.ops.keyspace_creation import create_keyspace
from comity.ops.node_status import NoNodeReachableError, keyspaces_by_database, query_members
from comity.ops.redis_connection import execute, one_node
from comity.ops.restore.differences import Comparison, Difference, differing
from comity.ops.restore.events import earlier_flush_notes, interference_text, recorded_events
from comity.ops.restore.live_target import await_keyspace, keyspace_states, open_database
from comity.ops.restore.restore import SCRATCH_MEMORY_BYTES
from comity.ops.restore.siblings import restore_siblings, sibling_gap
from comity.ops.restore.undo_lock import lock_cluster
from comity.ops.restore.undo_settings import dropped_settings, live_settings, memory_limit, needed_bytes
from comity.ops.transfer.destination import members_url
from comity.ops.transfer.evictions import CLOCK_MARGIN_MS
from comity.ops.transfer.target import Target
from comity.store.engines.layout import VALUE, Cell
from comity.store.errors import StoreError
from comity.store.search.definitions import Definition, is_document
from comity.store.values.field_ttl import has_expired
from comity.system.limits import scaled_cache_bytes

CATCH_UP_TIMEOUT_S = 15.0
"""How long a restore waits for a running backup to upload a recent event."""
UPLOAD_MARGIN_MS = 10_000
"""A backup that is this far past an event has all of it."""
WATCH_KEYS = 200
"""Before each batch of at most this many writes, a restore checks for other destructive commands."""
SETTLE_S = 1.0
"""The time allowed for eviction to begin, and for replicas that serve weak reads to catch up."""


@dataclass(eq=False)
class Part:
    """A database or a named keyspace, and what a restore does to it."""

    label: str
    keyspace: str
    """Its keyspace in the image."""
    database: int
    gap: str = ""
    """Why it cannot be restored exactly, or an empty string."""
    is_in_backup: bool = True
    stored_in: str = ""
    """Its keyspace in the cluster. That is another one only if one side of a SWAPDB is restored."""
    settings: dict[str, str] = field(default_factory=dict)
    """The settings to restore."""
    spared: set[bytes] = field(default_factory=set)
    """The prefixes of the keyspaces that have been created since, and have none of its keys."""
    memory_limit: int = 0
    indexes: dict[bytes, bool] = field(default_factory=dict)
    """The names of the search indexes to restore, each with whether it replaces a later one."""
    missing: int = 0
    """The number of keys that only the backup has."""
    replaced: set[bytes] = field(default_factory=set)
    """The keys that have been written since the event, and get their old values."""
    deleted: set[bytes] = field(default_factory=set)
    """The keys that have been created since the event."""
    written: int = 0
    skipped: list[bytes] = field(default_factory=list)
    """The keys that clients wrote after the comparison, so that nobody has agreed to replace them."""
    differing: list[bytes] = field(default_factory=list)
    """The other keys that differed in the last comparison."""
    warnings: list[str] = field(default_factory=list)
    """One for each of its search indexes that could not be created again."""
    sibling_warnings: list[str] = field(default_factory=list)

    @property
    def is_restored(self) -> bool:
        """After `Undo.apply`, whether the part is as it was before the event."""
        return not (self.gap or self.skipped or self.differing or self.warnings or self.sibling_warnings)


@dataclass(eq=False)
class Undo:
    """The plan for a restore in place."""

    url: str
    event: DestructiveEvent
    image: Image
    parts: list[Part]
    notes: list[str]
    index: Definition | None = None
    """The index of an FT.DROPINDEX DD. Only it and its documents are restored."""
    swaps_back: bool = False
    """Whether the restore begins with a SWAPDB, which also returns the indexes, settings and modes."""
    changes: list[str] = field(default_factory=list)
    """What `apply` has changed, apart from keys."""
    _is_pinned: bool = False
    """Whether the cluster keeps the writes out of other keyspaces."""
    _last_event: int = 0
    """The number of the newest event that the plan allows for."""

    # -- planning

    def compare(self, *, is_selected: bool = False) -> None:
        """Find the differences of each part. `is_selected` says that the operator has named the parts."""
        with _reporting(lambda: "nothing was changed"):
            events, settings = recorded_events(self.url), live_settings(self.url)
            self._last_event = max((each.number for each in events), default=0)
            self._plan_swap()
            self._require_places(is_swapped=self.swaps_back)
            for part in self._parts_in_backup():
                drops = [
                    each.number
                    for each in events
                    if each.number >= self.event.number
                    and each.command.startswith("KEYSPACE DROP")
                    and part.keyspace in dict(each.keyspaces)
                ]
                shared = self._plan_later_keyspaces(part)
                self._compare_contents(part)
                if not is_selected:
                    self._require_no_other_data(part, max(drops, default=0), shared)
                exists = part.stored_in in keyspace_states(self.url)
                if drops and exists:
                    self.notes.append(f"{part.label} exists again, and keeps its replication mode and shards")
                if exists:
                    part.gap = part.gap or sibling_gap(self.url, part.stored_in, self._siblings(part))
                if drops or not exists:
                    part.settings = dropped_settings(self.image, part.stored_in, settings)
                self._check_memory(part, settings | part.settings)

    def _plan_later_keyspaces(self, part: Part) -> set[bytes]:
        """Set `Part.spared`. Return the prefixes of the other new keyspaces, which take some of its keys."""
        if part.keyspace != DEFAULT or self._only_index(part):
            return set()
        sources, prefixes = source_keyspaces(self.image, DEFAULT), map(key_prefix, keyspace_states(self.url))
        new = {prefix for prefix in prefixes if prefix and self.image.keyspace_of(prefix) in sources}
        shared = new.intersection(_prefix_of(key) for key, _ in self._cells(part)) if new else new
        part.spared = new - shared
        self.notes += [
            f"keyspace {quoted(each[:-1])} is newer, and is left alone" for each in sorted(part.spared)
        ]
        return shared

    def _require_no_other_data(self, part: Part, last_drop: int, shared: set[bytes]) -> None:
        """Raise `CommandError` if a part's later writes are in a keyspace that the event did not affect."""
        later = part.deleted | part.replaced
        if later and last_drop > self.event.number:
            reason = f"it was dropped by event {last_drop}"
        elif written := shared.intersection(map(_prefix_of, later)):
            reason = f"it had keys of keyspace {quoted(min(written)[:-1])}, which was created later"
        else:
            return
        advice = "to replace that data, select it with " + (
            "--keyspace" if key_prefix(part.keyspace) else "--database"
        )
        raise CommandError(f"{part.label}: {reason}, and has other data now; {advice}", 1)

    def _plan_swap(self) -> None:
        """Set `swaps_back` and `Part.stored_in`."""
        live, names = keyspaces_by_database(query_members(self.url)), dict(self.event.keyspaces)
        swapped = [
            part
            for part in self._parts_in_backup()
            if self.event.command == "SWAPDB"
            and part.keyspace in names
            and live.get(part.database) in names.keys() - {part.keyspace}
        ]
        self.swaps_back = len(swapped) == 2
        for part in self.parts:
            part.stored_in = live[part.database] if swapped == [part] else part.keyspace

    def _compare_contents(self, part: Part) -> None:
        with open_database(self.url, self._database_of(part, self.swaps_back)) as target:
            for key, wanted, is_later_write in self._differences(part, target):
                if is_later_write:
                    (part.deleted if wanted is None else part.replaced).add(key)
                else:
                    part.missing += 1
            part.indexes = self._differing_indexes(part, target)

    def _check_memory(self, part: Part, settings: Mapping[str, str]) -> None:
        groups = _groups_of(self.image, part)
        limit = memory_limit(settings, part.stored_in, has_log=not self.image.groups[groups[0]].holders)
        part.memory_limit = limit
        if limit and (needed := needed_bytes(self.image, groups, self._cells(part))) > limit:
            part.gap = (
                part.gap or f"it needs {needed:,} bytes, but its maxmemory is {limit:,}; raise that first"
            )

    # -- restoring

    def apply(self) -> None:
        """Restore the parts. Of the later writes, replace only those that `compare` has found."""
        with _reporting(lambda: "nothing was changed"):
            self._require_no_new_event()
            self._require_places(is_swapped=self.swaps_back)
        with _reporting(self._progress):
            if self.swaps_back:
                self._swap_back()
            parts = self._parts_in_backup()
            for part in parts:
                self._create_if_dropped(part)
            for part in parts:
                with open_database(self.url, part.database, part.stored_in) as target:
                    self._is_pinned = target.pin()  # First, so that the checks are about the pinned keyspace.
                    self._require_places(is_swapped=False)
                    self._restore_keys(part, target)
                    self._restore_indexes(part, target)
            if any(part.memory_limit for part in parts):
                time.sleep(SETTLE_S)
            for part in parts:
                if not self._verify(part):
                    time.sleep(SETTLE_S)
                    self._verify(part)
            self._require_no_new_event()
            self._require_places(is_swapped=False)

    def _progress(self) -> str:
        keys = [f"{part.label}: up to {part.written:,} keys changed" for part in self.parts]
        return "\n  ".join(["it is partly restored; run the same command again", *self.changes, *keys])

    def _change(self, *words: str) -> None:
        if (sent := f"sent {' '.join(words)}") not in self.changes[-1:]:  # A repeated command is listed once.
            self.changes.append(sent)
        execute(self.url, *words)
        self.changes[-1] = f"ran {' '.join(words)}"

    def _swap_back(self) -> None:
        self._change("SWAPDB", *(str(part.database) for part in self._affected_parts()))
        self.swaps_back = False
        own = (each.number for each in self._new_events() if each.command == "SWAPDB")
        self._last_event = next(own, self._last_event)

    def _create_if_dropped(self, part: Part) -> None:
        name = part.stored_in
        if not await_keyspace(self.url, name):
            if not key_prefix(name) and self.image.groups[_groups_of(self.image, part)[0]].holders:
                # A leaderless database is rejected while it inherits a limit that it cannot apply.
                limits = [each for each in part.settings.items() if each[0].startswith(f"{name}:maxmemory")]
                if limits:
                    self._change("CONFIG", "SET", *chain.from_iterable(limits))
            mark = mark_in(self.image, part.keyspace)
            create_keyspace(self._change, name, *definition_of(self.image, part.keyspace), mark=mark)
            # If the drop was still running during the comparison, it has removed the settings since.
            part.settings = dropped_settings(self.image, name, live_settings(self.url))
            if not await_keyspace(self.url, name):
                raise CommandError(f"{part.label} could not be created", 1)
        if part.settings:
            self._change("CONFIG", "SET", *chain.from_iterable(part.settings.items()))

    def _restore_keys(self, part: Part, target: Target) -> None:
        def agreed() -> Iterator[Difference]:
            for each in filter(partial(_is_agreed, part), self._differences(part, target)):
                if not (target.has_queued_writes and part.written % WATCH_KEYS):
                    self._require_no_new_event(target)
                part.written += 1
                yield each

        deque(self._comparison(part, target).apply(agreed()), maxlen=0)
        self._require_no_new_event(target)
        part.sibling_warnings = restore_siblings(target, self._siblings(part))

    def _restore_indexes(self, part: Part, target: Target) -> None:
        server, specs = ServerIndexes(target.call, part.database), self._indexes(part)
        for name, is_taken in self._differing_indexes(part, target).items():
            if is_taken and not part.indexes.get(name):
                continue
            self._require_no_new_event(target)
            try:
                if is_taken:
                    self.changes.append(f"sent FT.DROPINDEX {quoted(name)} to database {part.database}")
                    server.drop(name)
                self.changes.append(f"sent FT.CREATE {quoted(name)} to database {part.database}")
                server.restore(name, specs[name])
            except redis.ResponseError as error:
                self.changes[-1] += f", which answered: {error}"

    def _verify(self, part: Part) -> bool:
        """Compare a part again, and return whether that has found nothing new."""
        with open_database(self.url, part.database) as target:
            keys = {each.key for each in self._differences(part, target) if not _may_have_expired(each)}
            names = self._differing_indexes(part, target)
        part.differing = sorted(keys.difference(part.skipped))
        part.warnings = [f"index {quoted(name)} was not restored" for name in names]
        return not (part.differing or part.warnings)

    # -- the cluster's keyspaces

    def _parts_in_backup(self) -> list[Part]:
        return [part for part in self.parts if part.is_in_backup]

    def _affected_parts(self) -> list[Part]:
        return [part for part in self.parts if part.keyspace in dict(self.event.keyspaces)]

    def _database_of(self, part: Part, is_swapped: bool) -> int:
        """Return the database that has a part's keys, before or after the event's SWAPDB is reversed."""
        if is_swapped and part in (pair := self._affected_parts()):
            return next(other.database for other in pair if other is not part)
        return part.database

    def _require_places(self, *, is_swapped: bool) -> None:
        """Raise `CommandError` if the number of a database has come to mean other data."""
        live = keyspaces_by_database(query_members(self.url))
        numbers = {name: database for database, name in live.items()}
        for part in self._parts_in_backup():
            # Named keyspaces need `default` to be database 0.
            name = DEFAULT if key_prefix(part.stored_in) else part.stored_in
            database = self._database_of(part, is_swapped)
            if live.get(database, name) != name or numbers.get(name, database) != database:
                advice = f"run SWAPDB {database} {numbers[name]}" if name in numbers else "swap it back"
                raise CommandError(
                    f"database {database} has been swapped since event {self.event.number}, and holds other "
                    f"data; {advice} first",
                    1,
                )

    def _new_events(self, target: Target | None = None) -> list[DestructiveEvent]:
        names = {part.stored_in for part in self.parts}
        new = (each for each in recorded_events(self.url, target) if each.number > self._last_event)
        return [each for each in new if not names.isdisjoint(dict(each.keyspaces))]

    def _require_no_new_event(self, target: Target | None = None) -> None:
        for each in self._new_events(target):
            has_written = any(part.written for part in self.parts)
            raise CommandError(
                interference_text(each, has_unpinned_writes=has_written and not self._is_pinned), 1
            )

    # -- what a part consists of

    def _only_index(self, part: Part) -> Definition | None:
        return self.index if part in self._affected_parts() else None

    def _cells(self, part: Part) -> Iterator[tuple[bytes, Cell]]:
        index, sources = self._only_index(part), source_keyspaces(self.image, part.keyspace)
        for machine, key, cell in chain.from_iterable(map(self.image.cells, sources)):
            if index is None or is_document(index, key, cell[VALUE], machine.context.now_ms):
                yield key, cell

    def _siblings(self, part: Part) -> dict[bytes, list[bytes]]:
        return {} if self._only_index(part) else restored_siblings(self.image, part.keyspace, "")

    def _indexes(self, part: Part) -> dict[bytes, IndexSpec]:
        index = self._only_index(part)
        return specs_of(
            self.image.catalogue, [index] if index else covering_indexes(self.image, part.keyspace)
        )

    def _differing_indexes(self, part: Part, target: Target) -> dict[bytes, bool]:
        """Return the indexes that are missing or lack an alias, each with whether another has its name."""
        server, found = ServerIndexes(target.call, target.only_database), {}
        for name, spec in self._indexes(part).items():
            if (present := server.read(name)) and not present.is_defined_like(spec):
                found[name] = True
            elif present is None or server.free_aliases(spec):
                found[name] = False
        return found

    def _differences(self, part: Part, target: Target) -> Iterator[Difference]:
        if self._only_index(part):
            return differing(target, self._cells(part))
        return self._comparison(part, target).differences()

    def _comparison(self, part: Part, target: Target) -> Comparison:
        image, sources = self.image, source_keyspaces(self.image, part.keyspace)

        def owns(key: bytes) -> str | None:
            if part.database:
                return part.keyspace
            keyspace = image.keyspace_of(key)
            return keyspace if keyspace in sources and _prefix_of(key) not in part.spared else None

        return Comparison(image, sources, target, key_prefix(part.keyspace), owns)


def _prefix_of(key: bytes) -> bytes:
    return key[: key.find(b":") + 1]


def quoted(name: bytes) -> str:
    """Return the name of a search index or a keyspace in text for people."""
    return repr(name.decode(errors="backslashreplace"))


@contextmanager
def _reporting(changes: Callable[[], str]) -> Iterator[None]:
    """Turn any failure into a `CommandError` that says what has been changed."""
    try:
        yield
    except (redis.RedisError, CommandError, NoNodeReachableError, BackupError, StoreError, OSError) as error:
        raise CommandError(f"{str(error)[-300:]}; {changes()}", 1) from None
    except KeyboardInterrupt:
        raise CommandError(f"interrupted; {changes()}", 130) from None


def _may_have_expired(difference: Difference) -> bool:
    """Return whether a key may be missing only because the cluster's clock is ahead."""
    horizon_ms = time.time_ns() // 1_000_000 + CLOCK_MARGIN_MS
    wanted = difference.wanted
    return wanted is not None and not difference.is_later_write and has_expired(wanted, horizon_ms)


def _is_agreed(part: Part, difference: Difference) -> bool:
    key = difference.key
    if difference.is_later_write and key not in part.replaced and key not in part.deleted:
        part.skipped.append(key)
        return False
    return True


@contextmanager
def plan_undo(
    url: str,
    backup_url: str,
    encryption_key: str,
    number: int,
    selected: Collection[int | str],
    bar: ProgressBar,
) -> Iterator[Undo]:
    """Replay the backup to just before event `number`, and compare it with the cluster. Change nothing.

    `selected` are database numbers and keyspace names; the default is all that the event has affected.
    """
    event = find_number(events := recorded_events(url), number)
    if event is None:
        raise BackupError(f"there is no event {number}; `comity backup events` lists them")
    url = members_url(url)
    archive = archive_at(backup_url, encryption_key)
    _await_upload(url, event)
    listing = archive.list_packs()
    with one_node(url) as call:
        cluster = cluster_id(call)
    if not archive.belongs_to(cluster):
        raise BackupError(f"{archive.url} holds the backup of another cluster")
    memory_bytes = scaled_cache_bytes(SCRATCH_MEMORY_BYTES)
    with ExitStack() as stack:
        path, engine = stack.enter_context(
            scratch_storage(None, encrypted=bool(encryption_key), memory_bytes=memory_bytes)
        )
        with bar("replaying") as advance:
            found = replay_before(archive, listing, event, engine, advance, str(path))
        if found is None:
            raise BackupError(
                f"{archive.url} has no recovery point before event {number} "
                f"({format_time(event.at_ms)} UTC), so it cannot undo it; nothing was changed"
            )
        found.image.release_memory()
        parts = parts_of(found, event, selected)
        undo = Undo(url, event, found.image, parts, _notes(found, event, parts), _dropped_index(found, event))
        if number != event.number:
            undo.notes.append(f"event {number} only repeated this flush, and has become part of it")
        undo.notes += earlier_flush_notes(events, event)
        stack.enter_context(lock_cluster(url))
        undo.compare(is_selected=bool(selected))
        yield undo


def _await_upload(url: str, event: DestructiveEvent) -> None:
    """Wait until the running backup has a recovery point from after this call, unless the event is old."""
    writes, until_s = EarlierWrites(), time.monotonic() + CATCH_UP_TIMEOUT_S
    while (progress := backup_progress(url)) is not None and time.monotonic() < until_s:
        if progress.newest_ms > event.at_ms + UPLOAD_MARGIN_MS or writes.are_uploaded(progress):
            return
        time.sleep(0.1)


def _dropped_index(found: EventImage, event: DestructiveEvent) -> Definition | None:
    if event.command != DROP_WITH_DOCUMENTS:
        return None
    for _, definition in all_indexes(found.image.catalogue):
        if definition.number == found.dropped_index:
            return definition
    raise BackupError(f"the backup does not show the index of event {event.number}; nothing was changed")


def parts_of(found: EventImage, event: DestructiveEvent, selected: Collection[int | str]) -> list[Part]:
    """Return what an undo restores, with the gaps of the backup. For `selected`, see `plan_undo`."""
    image = found.image
    keyspaces = (*image.shard_maps, *image.external_keyspaces)
    known = {name: databases.database_of(image.catalogue, name) for name in keyspaces}
    for name in image.catalogue.dropped_with_keys:  # They are part of database 0.
        known.pop(name, None)
    # A SWAPDB may have finished while the event was being recorded.
    is_exact = find(image.catalogue, event.token) is not None
    known = dict(event.keyspaces) | known if is_exact else known | dict(event.keyspaces)
    by_choice: dict[int | str, str] = {
        name if key_prefix(name) else database: name for name, database in known.items()
    }
    names = [name for name, _ in event.keyspaces]
    if selected:
        if unknown := [each for each in selected if each not in by_choice]:
            kind = "database" if isinstance(unknown[0], int) else "named keyspace"
            raise BackupError(f"there was no {kind} {unknown[0]} at the time of event {event.number}")
        names = [by_choice[each] for each in dict.fromkeys(selected)]
    names.sort(key=lambda name: (bool(key_prefix(name)), known[name]))
    parts = [Part(label_of(name, known[name]), name, known[name]) for name in names]
    for part in parts:
        _check_coverage(found, part)
    return parts


def _groups_of(image: Image, part: Part) -> list[int]:
    return [
        number for name in source_keyspaces(image, part.keyspace) for number in image.shard_maps[name].groups
    ]


def _check_coverage(found: EventImage, part: Part) -> None:
    """Set `Part.gap` and `Part.is_in_backup`."""
    image = found.image
    if part.keyspace in image.external_keyspaces:
        part.gap, part.is_in_backup = "it is in an external backend, which the backup does not contain", False
    elif part.keyspace not in image.shard_maps or not image.machines.keys() >= set(_groups_of(image, part)):
        part.gap, part.is_in_backup = "the backup has no copy of it from before the event", False
    elif any(image.groups[number].replication == "byzantine" for number in _groups_of(image, part)):
        part.gap, part.is_in_backup = "it is a Byzantine keyspace, which cannot be restored in place", False
    elif found.incomplete_groups.intersection(_groups_of(image, part)):
        part.gap = (
            f"the backup may lack its last writes; its recovery point is {format_time(found.point.at_ms)} UTC"
        )
    elif any(
        found.point.groups[each].cut_off for each in _groups_of(image, part) if each in found.point.groups
    ):
        part.gap = "the backup could not reach a replica that may have had the only copy of a write"
    elif image.uncopied_siblings(part.keyspace):
        part.gap = "the backup has only the newest sibling of each key"


def _notes(found: EventImage, event: DestructiveEvent, parts: list[Part]) -> list[str]:
    image, point, notes = found.image, found.point, []
    if not event.is_done:
        notes.append("the outcome of this command is unknown: it may have had no effect")
    if event.command == "SWAPDB":
        swap = " ".join(map(str, sorted(database for _, database in event.keyspaces)))
        notes.append(f"to keep the later writes, run SWAPDB {swap} again instead")
    notes += [
        f"event {earlier.number} began to delete these documents; undo it to get all of them"
        for earlier in log_of(image.catalogue).events
        if earlier.number < event.number and 0 < index_of(earlier) == found.dropped_index
    ]
    for part in (each for each in parts if each.is_in_backup):
        shares: list[Any] = [point.groups.get(number) for number in _groups_of(image, part)]
        if any(share and share.group.holders for share in shares):
            notes.append(f"{part.label} is leaderless: its keys were read at {format_time(point.at_ms)} UTC")
            notes += restore_notes(part.keyspace, [*filter(None, shares)])
    return notes
