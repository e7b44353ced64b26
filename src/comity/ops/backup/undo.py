"""Restores databases and keyspaces of a running cluster in place, to just before a destructive command.

The restore writes only the keys that differ, with ordinary commands. So it needs no spare database, and it
can be repeated after an interruption.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
import redis

from comity.backup.archive import Archive
from comity.backup.before_event import EventImage, replay_before
from comity.backup.errors import BackupError, format_time
from comity.backup.gaps import restore_notes
from comity.backup.image import Image
from comity.backup.restore_online import definition_of, source_keyspaces
from comity.formats.keyspace_names import database_keyspace, key_prefix
from comity.formats.versions import REQUIRES_FINALIZE
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DestructiveEvent
from comity.keyspaces.destructive_events import label_of
from comity.node.runtime.backup_messages import CLUSTER_ID_SETTING
from comity.ops.backup.common import ProgressBar, archive_at, scratch_storage
from comity.ops.backup.control import backup_progress
from comity.ops.backup.differences import Comparison, Difference
from comity.ops.backup.live_target import open_database, restore_indexes
from comity.ops.backup.restore import SCRATCH_MEMORY_BYTES
from comity.ops.errors import CommandError
from comity.ops.node_status import keyspaces_by_database, query_members
from comity.ops.redis_connection import execute
from comity.system.limits import scaled_cache_bytes

CATCH_UP_TIMEOUT_S = 15.0
"""How long a restore waits for a running backup to upload a recent event."""
UPLOAD_MARGIN_MS = 10_000
"""A backup that is this far past an event has all of it."""
KEYSPACE_TIMEOUT_S = 60.0
"""How long a restore waits for a keyspace that is being dropped or created."""


def recorded_events(url: str) -> list[DestructiveEvent]:
    """Return the cluster's destructive commands, oldest first."""
    try:
        return msgspec.json.decode(execute(url, "COMITY.DESTRUCTIVE"), type=list[DestructiveEvent])
    except CommandError as error:
        if REQUIRES_FINALIZE not in str(error):
            raise
        raise CommandError(
            "events are recorded only after `comity upgrade finalize`; find the time of an earlier one in "
            'the nodes\' logs ("destructive command"), and use `comity restore --at`',
            error.exit_code,
        ) from None


@dataclass(eq=False)
class Part:
    """A database or a named keyspace, and what a restore does to it."""

    label: str
    keyspace: str
    """Its keyspace in the image."""
    database: int
    gap: str = ""
    """Why the backup cannot restore it exactly, or an empty string."""
    is_in_backup: bool = True
    missing: int = 0
    """The number of keys that only the backup has."""
    replaced: set[bytes] = field(default_factory=set)
    """The keys that have been written since the event, and get their old values."""
    deleted: set[bytes] = field(default_factory=set)
    """The keys that have been created since the event."""
    written: int = 0
    skipped: list[bytes] = field(default_factory=list)
    """The keys that clients wrote after the comparison, so that nobody has agreed to replace them."""
    warnings: list[str] = field(default_factory=list)
    """One for each of its search indexes that could not be created again."""

    @property
    def is_restored(self) -> bool:
        """After `Undo.apply`, whether the part is as it was before the event."""
        return not (self.gap or self.skipped or self.warnings)


@dataclass(eq=False)
class Undo:
    """The plan for a restore in place."""

    url: str
    event: DestructiveEvent
    image: Image
    parts: list[Part]
    notes: list[str]

    def compare(self) -> None:
        """Count the differences of each part."""
        for part in self._parts_in_backup():
            with self._comparison(part, "nothing was changed") as comparison:
                for key, wanted, is_later_write in comparison.differences():
                    if is_later_write:
                        (part.deleted if wanted is None else part.replaced).add(key)
                    else:
                        part.missing += 1

    def apply(self) -> None:
        """Restore the keys and indexes. Of the later writes, replace only those that `compare` has found."""
        for part in self._parts_in_backup():
            self._create_if_dropped(part)
            with self._comparison(part, "it is partly restored; run the same command again") as comparison:
                agreed = filter(partial(_is_agreed, part), comparison.differences())
                part.written = sum(1 for _ in comparison.apply(agreed))
                part.warnings = restore_indexes(self.url, part.database, self.image, part.keyspace)

    def _parts_in_backup(self) -> list[Part]:
        return [part for part in self.parts if part.is_in_backup]

    def _keyspace_states(self) -> dict[str, str]:
        return {row[0]: row[3] for row in execute(self.url, "KEYSPACE", "LIST")}

    def _create_if_dropped(self, part: Part) -> None:
        name = part.keyspace
        if not key_prefix(name):
            name = keyspaces_by_database(query_members(self.url)).get(part.database, "")
            name = name or database_keyspace(part.database)
        deadline_s = time.monotonic() + KEYSPACE_TIMEOUT_S
        while (state := self._keyspace_states().get(name)) in (None, "dropping", "creating", "waiting"):
            if time.monotonic() > deadline_s:
                raise CommandError(f"{part.label} is still {state}; run the same command again later", 1)
            if state is None:
                execute(self.url, "KEYSPACE", "CREATE", name, *definition_of(self.image, part.keyspace))
            time.sleep(0.1)

    @contextmanager
    def _comparison(self, part: Part, advice: str) -> Iterator[Comparison]:
        image, sources = self.image, source_keyspaces(self.image, part.keyspace)
        others = {key_prefix(name) for name in self._keyspace_states() if name != part.keyspace} - {b""}

        def owns(key: bytes) -> str | None:
            if part.database:
                return part.keyspace
            name, colon, _ = key.partition(b":")
            keyspace = image.keyspace_of(key)
            return keyspace if keyspace in sources and name + colon not in others else None

        try:
            with open_database(self.url, part.database) as client:
                yield Comparison(image, sources, client, key_prefix(part.keyspace), owns)
        except redis.RedisError as error:
            raise CommandError(f"{part.label}: {str(error)[-300:]}; {advice}", 1) from None
        except KeyboardInterrupt:
            raise CommandError(f"{part.label}: interrupted; {advice}", 130) from None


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
    event = next((each for each in recorded_events(url) if each.number == number), None)
    if event is None:
        raise BackupError(f"there is no event {number}; `comity backup events` lists them")
    archive = archive_at(backup_url, encryption_key)
    _await_upload(url, archive, event)
    listing = archive.list_packs()
    if not archive.belongs_to(execute(url, "CONFIG", "GET", CLUSTER_ID_SETTING)[1]):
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
        parts = _parts(found, event, selected)
        undo = Undo(url, event, found.image, parts, _notes(found, event, parts))
        undo.compare()
        yield undo


def _await_upload(url: str, archive: Archive, event: DestructiveEvent) -> None:
    """Wait until the running backup has a recovery point from after this call, unless the event is old."""
    began_s = time.monotonic()
    while (progress := backup_progress(url)) is not None and (
        waited_s := time.monotonic() - began_s
    ) < CATCH_UP_TIMEOUT_S:
        is_past = progress.newest_ms > event.at_ms + UPLOAD_MARGIN_MS
        if is_past or (progress.newest_ms and progress.age_ms / 1000 + 0.1 < waited_s):
            return
        time.sleep(0.1)


def _parts(found: EventImage, event: DestructiveEvent, selected: Collection[int | str]) -> list[Part]:
    image = found.image
    known = {name: databases.database_of(image.catalogue, name) for name in image.shard_maps}
    known |= dict.fromkeys(image.external_keyspaces, 0)
    for name in image.catalogue.dropped_with_keys:  # They are part of database 0.
        known.pop(name, None)
    known |= dict(event.keyspaces)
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


def _notes(found: EventImage, event: DestructiveEvent, parts: list[Part]) -> list[str]:
    image, point, notes = found.image, found.point, []
    if not event.is_done:
        notes.append("the outcome of this command is unknown: it may have had no effect")
    if event.command == "SWAPDB":
        swap = " ".join(map(str, sorted(database for _, database in event.keyspaces)))
        notes.append(
            f"swapped keys count as later writes; to keep real ones, run SWAPDB {swap} again instead"
        )
    for part in (each for each in parts if each.is_in_backup):
        shares: list[Any] = [point.groups.get(number) for number in _groups_of(image, part)]
        if any(share and share.group.holders for share in shares):
            notes.append(f"{part.label} is leaderless: its keys were read at {format_time(point.at_ms)} UTC")
            if image.groups[_groups_of(image, part)[0]].replication == "gossip":
                notes.append(
                    f"{part.label}: existing collections cannot be compared, and count as later writes"
                )
            notes += restore_notes(part.keyspace, [*filter(None, shares)])
    return notes
