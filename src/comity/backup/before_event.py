"""Replays a backup to just before a destructive command. `comity.node.dispatch.destructive` records those.

The replay restores the last recovery point before the event, and then continues the logs; see `event_cut`.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from comity.backup.archive import Archive, newest_recovery_point
from comity.backup.event_cut import EventCut
from comity.backup.format import DATA, PARTIAL, WHOLE, Entries, PackName, RestorePoint
from comity.backup.image import Image
from comity.backup.replay import ProgressCallback, Replay, read_restore_point, replay
from comity.keyspaces import destructive_events
from comity.keyspaces.catalogue import DestructiveEvent
from comity.store.commands.catalogue import NAME as CATALOGUE_COMMAND
from comity.store.engines import Engine

SEARCH_MS = 120_000
"""How far from its recorded time an event is sought, since the backup process has a clock of its own."""


class EventImage(NamedTuple):
    """The data just before an event."""

    image: Image
    point: RestorePoint
    """The last recovery point before the event."""
    incomplete_groups: frozenset[int]
    """The groups in the image that may lack writes from before the event."""
    dropped_index: int = 0
    """The number of the index of an FT.DROPINDEX DD, or 0 if it is unknown."""


class _Location(NamedTuple):
    """Where a backup has an event."""

    before: PackName
    """The segment with the recovery point that the command waited for, or else the last one before it."""
    after: PackName
    """The segment with the first recovery point after it."""
    markers: dict[int, int]
    """The log index of each group's marker. That of the metadata group is the entry that adds the event."""


def _locate(archive: Archive, names: list[PackName], event: DestructiveEvent) -> _Location | None:
    """Find an event in the segments of one backup run."""
    points = [name for name in names if name.kind != DATA]
    early = [name for name in points if name.at_ms < event.at_ms - SEARCH_MS]
    late = [name for name in points if name.at_ms > event.at_ms + SEARCH_MS]
    if not points or points[0] in late or (points[-1] in early):
        return None
    first, last = (early or names)[-1 if early else 0], (late or points)[0 if late else -1]
    searched = [name for name in names if first.number <= name.number <= last.number]
    token, before, markers = event.token.encode(), None, dict[int, int]()
    for name, pack in zip(searched, archive.read_packs(searched), strict=True):
        for piece in pack.pieces:
            for entry in piece.entries if isinstance(piece, Entries) else ():
                if token in entry.payload and (piece.group or CATALOGUE_COMMAND in entry.payload):
                    markers.setdefault(piece.group, entry.index)
        if name.kind != DATA:
            if 0 in markers:
                return _Location(before, name, markers) if before else None
            if before is None or not 0 < event.saved_ms < name.at_ms:
                before = name
    return None


def replay_before(
    archive: Archive,
    listing: Mapping[PackName, int],
    event: DestructiveEvent,
    engine: Engine,
    advance: ProgressCallback = lambda *_: None,
    scratch: str | None = None,
) -> EventImage | None:
    """Restore the data just before an event into an empty storage engine. Raises `BackupError`.

    If the backup was not running during the event, use its last earlier recovery point, in which every group
    is incomplete. Return None if it has none.
    """
    for run in dict.fromkeys(name.run for name in listing):
        names = [name for name in listing if name.run == run]
        if (location := _locate(archive, names, event)) is not None:
            return _replay_located(archive, names, location, event, engine, advance, scratch)
    if (name := newest_recovery_point(listing, event.at_ms, WHOLE, PARTIAL)) is None:
        return None
    image = replay(archive, listing, name, engine, advance, scratch)
    if destructive_events.find(image.catalogue, event.token) is not None:
        return None
    point = read_restore_point(archive, name)
    return EventImage(image, point, frozenset(image.groups), destructive_events.index_of(event))


def _replay_located(
    archive: Archive,
    names: list[PackName],
    location: _Location,
    event: DestructiveEvent,
    engine: Engine,
    advance: ProgressCallback,
    scratch: str | None,
) -> EventImage | None:
    point, after = read_restore_point(archive, location.before), read_restore_point(archive, location.after)
    # A group that is newer than the recovery point starts empty.
    new = {
        number: share
        for number, share in after.groups.items()
        if number not in point.groups and share.base and not (share.base.serial or share.group.holders)
    }
    with tempfile.TemporaryFile(dir=scratch) as aside:
        replaying = Replay(msgspec.structs.replace(point, groups=point.groups | new), engine, aside)
        replaying.feed_through(archive, names, location.before, advance)
    image = replaying.image
    if event.token.encode() in image.machines[0].catalogue[1]:
        return None
    rest = EventCut(replaying, event, location.markers)
    logs = set(rest.running)
    later = [name for name in names if name.number > location.before.number]
    for name, pack in zip(later, archive.read_packs(later), strict=True):
        rest.feed(pack.pieces)
        if pack.moment is not None:
            rest.advance()
            # A dropped group has no further entries.
            is_over = not rest.affected.intersection(rest.running, pack.moment.groups)
            if name.number >= location.after.number and (
                is_over or rest.has_passed_command() or name.at_ms > location.after.at_ms + SEARCH_MS
            ):
                break
    if rest.catalogue is None:
        return None
    image.catalogue = rest.catalogue
    rest.resolve_transactions()

    def is_complete(number: int) -> bool:
        share = point.groups.get(number)
        if number not in logs:
            return bool(share and share.base and share.exact) and (
                point.at_ms <= event.saved_ms or number not in rest.affected
            )
        if number in location.markers:
            return image.machines[number].applied >= location.markers[number]
        share = after.groups.get(number)
        is_current = bool(share and share.exact and image.machines[number].applied >= share.position[1])
        return number not in rest.affected and (number in rest.reached or is_current)

    incomplete = frozenset(each for each in image.groups if each in rest.left_behind or not is_complete(each))
    return EventImage(image, point, incomplete, rest.index)
