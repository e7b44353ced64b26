"""Replays a backup to just before a destructive command. `comity.node.dispatch.flushes.destructive` records
those.

The replay restores the last recovery point before the event, and then continues the logs; see `event_cut`.
A restart of a node or of the backup can leave a gap in a log. That group starts from its next snapshot
instead, if this precedes the event.
"""

import tempfile
from collections.abc import Mapping
from itertools import pairwise, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from comity.backup.archive import Archive
from comity.backup.event_cut import EventCut
from comity.backup.format import DATA, PARTIAL, WHOLE, Base, Chunk, Entries, PackName, RestorePoint
from comity.backup.image import Image
from comity.backup.late_markers import LateMarkers
from comity.backup.point_order import is_step_back, newest_recovery_point
from comity.backup.replay import ProgressCallback, Replay, read_restore_point
from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces import destructive_events
from comity.keyspaces.catalogue import Catalogue, DestructiveEvent
from comity.replica import NEVER
from comity.store.commands.catalogue import NAME as CATALOGUE_COMMAND
from comity.store.engines import Engine

SEARCH_MS = 120_000
"""How far from its recorded time an event is sought, since the backup process has a clock of its own."""


class EventImage(NamedTuple):
    """The data just before an event."""

    image: Image
    point: RestorePoint
    """The last recovery point before the event. If its backup run has none, the next one without groups."""
    incomplete_groups: frozenset[int]
    """The groups in the image that may lack writes from before the event."""
    dropped_index: int = 0
    """The number of the index of an FT.DROPINDEX DD, or 0 if it is unknown."""


class _Location(NamedTuple):
    """Where a backup has an event."""

    before: PackName | None
    """The segment with the recovery point that the command waited for, or else the last one before it."""
    after: PackName | None
    """The segment with the first recovery point after it."""
    markers: dict[int, int]
    """The log index of each group's marker. That of the metadata group is the entry that adds the event."""
    resumed: dict[int, int]
    """For each log with a marker, the index from which it has no gap up to there."""
    bases: dict[int, Base]
    """For such a log, a later recovery point's base that lies between these two indexes."""
    restarts: dict[int, int]
    """For each log whose copy started over before its marker, the last segment that says so."""


def _locate(archive: Archive, names: list[PackName], event: DestructiveEvent) -> _Location | None:
    """Find an event in the segments of one backup run."""
    points = [name for name in names if name.kind != DATA]
    # Between two steps of the clock, the times of the points say nothing.
    steps = [place for place, pair in enumerate(pairwise(points), 1) if is_step_back(*pair)]
    head, tail = (points[: steps[0]], points[steps[-1] :]) if steps else (points, points)
    early = list(takewhile(lambda name: name.at_ms < event.at_ms - SEARCH_MS, head))
    late = list(takewhile(lambda name: name.at_ms > event.at_ms + SEARCH_MS, reversed(tail)))
    if len(points) in (len(early), len(late)):
        return None
    first, last = (early or names)[-1 if early else 0], (late or points)[-1]
    searched = [name for name in names if first.number <= name.number <= last.number]
    token, before, after = event.token.encode(), None, None
    markers, resumed, ends = dict[int, int](), dict[int, int](), dict[int, int]()
    snapshots, bases = dict[tuple[int, int], int](), dict[int, Base]()
    restarts, late_markers = dict[int, int](), LateMarkers(token)
    for name, pack in zip(searched, archive.read_packs(searched), strict=True):
        for piece in pack.pieces:
            if isinstance(piece, Chunk):
                snapshots[piece.group, piece.serial] = piece.chunk.index
            elif isinstance(piece, Entries) and piece.group not in markers:
                if not piece.entries:
                    restarts[piece.group], ends[piece.group] = name.number, NEVER
                    late_markers.forget(piece.group)
                for entry in piece.entries:
                    if ends.get(piece.group) != entry.index - 1:
                        resumed[piece.group] = entry.index
                    ends[piece.group] = entry.index
                    late_markers.note(piece.group, entry)
                    if token in entry.payload and (piece.group or CATALOGUE_COMMAND in entry.payload):
                        markers.setdefault(piece.group, entry.index)
        if pack.moment is not None and 0 in markers:
            after, shares = after or name, pack.moment.groups
            markers = late_markers.corrected(markers)
            for number in markers.keys() & shares.keys():
                if base := shares[number].base:
                    index = snapshots.get((number, base.serial), NEVER) if base.serial else 0
                    if resumed[number] - 1 <= index < markers[number]:
                        bases.setdefault(number, base)
            if all(share.base for share in shares.values()):
                break
        elif name.kind != DATA and (before is None or not 0 < event.saved_ms < name.at_ms):
            before = name
    return _Location(before, after, markers, resumed, bases, restarts)


def replay_before(
    archive: Archive,
    listing: Mapping[PackName, int],
    event: DestructiveEvent,
    engine: Engine,
    advance: ProgressCallback = lambda *_: None,
    scratch: str | None = None,
) -> EventImage | None:
    """Restore the data just before an event into an empty storage engine. Raises `BackupError`.

    If the backup lacks the event, continue its last earlier recovery point as far as the markers. Every group
    is incomplete then. Return None if there is no such point.
    """
    last, markers = newest_recovery_point(listing, event.at_ms, WHOLE, PARTIAL), dict[int, int]()
    for run in dict.fromkeys(name.run for name in listing):
        names = [name for name in listing if name.run == run]
        if (location := _locate(archive, names, event)) is not None:
            if found := _replay_located(archive, names, location, event, engine, advance, scratch):
                return found
            if last in names:
                markers = {number: index for number, index in location.markers.items() if number}
    if last is None:
        return None
    point, names = read_restore_point(archive, last), [name for name in listing if name.run == last.run]
    replaying, later = _start(archive, names, point, last, engine, advance, scratch)
    replaying.check_positions(point, f"{archive.url}/{last}")
    image = replaying.image
    if destructive_events.find(image.catalogue, event.token) is not None:
        return None
    with tempfile.TemporaryFile(dir=scratch) as aside:
        rest = EventCut(replaying, event, markers, aside)
        rest.end_at_markers()
        for name in later:
            if not rest.running:
                break
            rest.feed(archive.read_pack(name).pieces, name.number)
            rest.advance()
            if name.kind != DATA and name.at_ms > event.at_ms + SEARCH_MS:
                break
    rest.resolve_transactions()
    return EventImage(image, point, frozenset(image.groups), destructive_events.index_of(event))


def _start(
    archive: Archive,
    names: list[PackName],
    point: RestorePoint,
    before: PackName | None,
    engine: Engine,
    advance: ProgressCallback,
    scratch: str | None,
) -> tuple[Replay, list[PackName]]:
    """Replay the segments through `before`, and any later snapshots of `point`. Return the later segments."""
    later = [name for name in names if before is None or name.number > before.number]
    with tempfile.TemporaryFile(dir=scratch) as aside:
        replaying = Replay(point, engine, aside)
        if before:
            replaying.feed_through(archive, names, before, advance)
        for name in later:
            for piece in archive.read_pack(name).pieces if replaying.awaits_snapshots else ():
                if isinstance(piece, Chunk):
                    replaying.feed(name.number, piece)
    return replaying, later


def _discard(image: Image) -> None:
    """Empty the storage engine for another attempt."""
    for machine in image.machines.values():
        machine.erase()


def _has_missed_migration(image: Image, catalogue: Catalogue, affected: set[int]) -> bool:
    """Return whether an affected keyspace has moved from groups that the image has to some that it lacks."""
    names = {keyspace_of_group(image.groups[number].name) for number in affected & image.machines.keys()}
    maps = catalogue.shard_maps()
    return any(set(maps[name].groups) - image.groups.keys() for name in names & maps.keys())


def _with_later_bases(point: RestorePoint, after: RestorePoint, location: _Location) -> RestorePoint:
    """Give the groups whose logs do not lead from `point` to the event a later start, if they have one."""
    shares = dict(point.groups)
    for number, share in after.groups.items():
        old = point.groups.get(number)
        if number in location.bases:
            has_restarted = location.before and location.restarts.get(number, 0) > location.before.number
            if has_restarted or not (old and old.base and old.position[1] + 1 >= location.resumed[number]):
                shares[number] = replace(share, base=location.bases[number])
        elif old is None and share.base and not (share.base.serial or share.group.holders):
            shares[number] = share  # A group that is newer than the recovery point starts empty.
    return replace(point, groups=shares)


def _replay_located(
    archive: Archive,
    names: list[PackName],
    location: _Location,
    event: DestructiveEvent,
    engine: Engine,
    advance: ProgressCallback,
    scratch: str | None,
) -> EventImage | None:
    if location.after is None:
        return None
    after = read_restore_point(archive, location.after)
    if location.before:
        point = read_restore_point(archive, location.before)
    else:
        owners = {number: keyspace_of_group(share.group.name) for number, share in after.groups.items()}
        lacking = {owners[number] for number in owners.keys() - location.bases.keys()}
        if (
            0 not in location.bases
            or not {*dict(event.keyspaces), *event.kept} <= {*owners.values()} - lacking
        ):
            return None
        point = replace(after, groups={})
    start = _with_later_bases(point, after, location)
    replaying, later = _start(archive, names, start, location.before, engine, advance, scratch)
    image = replaying.image
    if replaying.awaits_snapshots or event.token.encode() in image.machines[0].catalogue[1]:
        _discard(image)
        return None
    with tempfile.TemporaryFile(dir=scratch) as aside:
        rest = EventCut(replaying, event, location.markers, aside)
        logs = set(rest.running)
        for name, pack in zip(later, archive.read_packs(later), strict=True):
            rest.feed(pack.pieces, name.number)
            if pack.moment is not None:
                rest.advance()
                # A dropped group has no further entries.
                is_over = not rest.affected.intersection(rest.running, pack.moment.groups)
                if name.number >= location.after.number and (
                    is_over or rest.has_passed_command() or name.at_ms > location.after.at_ms + SEARCH_MS
                ):
                    break
    if rest.catalogue is None or _has_missed_migration(image, rest.catalogue, rest.affected):
        _discard(image)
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
