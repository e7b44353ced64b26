"""Replays a backup to just before a destructive command. `comity.node.dispatch.destructive` records those.

The replay restores the last recovery point before the event, and then continues each log on its own: past the
event's marker, and up to the first flush or freeze. So it has every write that the command destroyed.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from comity.backup.archive import Archive, newest_recovery_point
from comity.backup.format import DATA, PARTIAL, WHOLE, AnyPiece, Entries, PackName, RestorePoint
from comity.backup.image import Image
from comity.backup.replay import ProgressCallback, Replay, read_restore_point, replay
from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces import destructive_events
from comity.keyspaces.catalogue import Catalogue, CatalogueDecoder, DestructiveEvent
from comity.node.clients.command_info import without_once
from comity.node.dispatch.destructive import DROP_WITH_DOCUMENTS, flush_target
from comity.replica import Committed, EntryKind
from comity.store.commands.catalogue import NAME as CATALOGUE_COMMAND
from comity.store.engines import Engine
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import decode_proposal

SEARCH_MS = 120_000
"""How far from its recorded time an event is sought, since the backup process has a clock of its own."""


class EventImage(NamedTuple):
    """The data just before an event."""

    image: Image
    point: RestorePoint
    """The last recovery point before the event."""
    incomplete_groups: frozenset[int]
    """The groups in the image that may lack writes from before the event."""


class _Location(NamedTuple):
    """Where a backup has an event."""

    before: PackName
    """The segment with the recovery point that the command waited for, or else the last one before it."""
    after: PackName
    """The segment with the first recovery point after it."""
    markers: dict[int, int]
    """The log index of each group's marker. That of the metadata group is the entry that adds the event."""


class _FlushReached(BaseException):
    """Stops a state machine in the middle of a log entry. It would turn an `Exception` into a reply."""


def _stop_at_flush() -> None:
    raise _FlushReached


def _stop_at_flushing_transaction(commands: Iterable[list[bytes] | bytes]) -> None:
    """Stop before a transaction or script that flushes. No client has seen a state in the middle of it."""
    if any(isinstance(args, list) and args and flush_target(without_once(args), 0) for args in commands):
        raise _FlushReached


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


def _stamp_ms(entry: Committed) -> int:
    with suppress(msgspec.MsgspecError):
        return decode_proposal(entry.payload).stamp_ms if entry.kind == EntryKind.COMMAND else 0
    return 0


@dataclass(eq=False)
class _Continuation:
    """Applies the log entries between the last recovery point and the event."""

    replaying: Replay
    event: DestructiveEvent
    markers: Mapping[int, int]
    running: set[int]
    """The groups that have not reached the event."""
    catalogue: Catalogue | None = None
    """The catalogue at the moment when it got the event."""
    reached: set[int] = field(default_factory=set)

    def is_affected(self, number: int) -> bool:
        """Return whether the event's command has changed a group."""
        name = keyspace_of_group(self.replaying.image.groups[number].name)
        return name in dict(self.event.keyspaces) or name in self.event.kept

    def feed(self, pieces: Iterable[AnyPiece]) -> None:
        """Apply the log entries in a segment."""
        for piece in pieces:
            if not isinstance(piece, Entries) or piece.group not in self.running:
                continue
            machine = self.replaying.image.machines[piece.group]
            for entry in piece.entries:
                if entry.index <= machine.applied:
                    continue
                has_gap = entry.index > machine.applied + 1
                if has_gap or not self._apply(machine, entry):
                    self.running.remove(piece.group)
                    self.reached.update(() if has_gap else [piece.group])
                    break

    def _apply(self, machine: StateMachine, entry: Committed) -> bool:
        """Apply an entry as far as it precedes the event. Return whether the next one may precede it too."""
        number, frozen_version = machine.group, machine.frozen_version
        if number not in self.markers:
            if _stamp_ms(entry) > self.event.at_ms:
                return False
            is_past_marker = False
        elif is_past_marker := machine.applied >= self.markers[number] if number else bool(self.catalogue):
            # These two neither flush nor freeze the group, so only the marker shows where they begin.
            if not self.is_affected(number) or self.event.command.endswith(("KEEP", DROP_WITH_DOCUMENTS)):
                return False
            machine.context.flush_all = _stop_at_flush
            machine.context.before_transaction = _stop_at_flushing_transaction
        try:
            self.replaying.apply_entry(machine, entry)
        except _FlushReached:
            machine.context.txns.votes.clear()  # Only the flush's own transaction can have held a lock.
            return False
        if not number and self.catalogue is None and self.event.token.encode() in machine.catalogue[1]:
            self.catalogue = CatalogueDecoder().read(machine.catalogue[1])[0]
        return not (is_past_marker and machine.frozen_version != frozen_version)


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
    return EventImage(image, read_restore_point(archive, name), frozenset(image.groups))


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
    logs = {number for number in image.machines if not image.groups[number].holders}
    rest = _Continuation(replaying, event, location.markers, set(logs))
    later = [name for name in names if name.number > location.before.number]
    for name, pack in zip(later, archive.read_packs(later), strict=True):
        rest.feed(pack.pieces)
        if name.kind != DATA and name.number >= location.after.number:
            # A dropped group has no further entries.
            waiting = [each for each in rest.running if rest.is_affected(each)]
            if name.at_ms > location.after.at_ms + SEARCH_MS or not (
                pack.moment and any(each in pack.moment.groups for each in waiting)
            ):
                break
    if rest.catalogue is None:
        return None
    image.catalogue = rest.catalogue
    image.resolve_transactions()

    def is_complete(number: int) -> bool:
        share = point.groups.get(number)
        if number not in logs:
            return bool(share and share.base and share.exact) and (
                point.at_ms <= event.saved_ms or not rest.is_affected(number)
            )
        if number in location.markers:
            return image.machines[number].applied >= location.markers[number]
        share = after.groups.get(number)
        is_current = bool(share and share.exact and image.machines[number].applied >= share.position[1])
        return not rest.is_affected(number) and (number in rest.reached or is_current)

    return EventImage(image, point, frozenset(each for each in image.groups if not is_complete(each)))
