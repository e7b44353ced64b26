"""Finds the place in the target at which a restarted backup continues.

The new process appends to the latest run, so readers see one sequence of segments. This module checks only
the target. Whether the cluster's logs continue the stored positions is left to `LogCopy`, for each group.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from comity.backup.archive import Archive
from comity.backup.errors import BackupError, DamageError
from comity.backup.format import DATA, Entries, GroupManifest, Pack, PackName
from comity.backup.spool import Spool
from comity.replica.logged.segment_backlog import last_checksum

WITH_CONTINUED_BACKUPS = 13
"""The first cluster format whose segments record what a continued run needs."""
MAX_REREAD_BYTES = 128 << 20
"""The segments of a recovery point are read before it is continued if they have at most this size."""


class Continuation(NamedTuple):
    """The end of the latest run."""

    point: PackName
    """The segment with its last recovery point, which may be partial."""
    sizes: dict[PackName, int]
    """The sizes of the segments from `point.first` on, in order."""
    logs: dict[int, GroupManifest]
    """The restorable logs as of the last segment, by group ID."""
    unread: list[PackName]
    """The needed segments of which only the sizes were checked."""


def find_continuation(spool: Spool) -> Continuation | None:
    """Upload what an earlier process left in the spool, and return the end of the latest run.

    Return None if that has no recovery point. Raise `BackupError` if it cannot be continued.
    """
    archive = spool.archive
    if not spool.upload_queued():
        raise BackupError(spool.last_error)
    listing = archive.list_packs()
    points = [name for name in listing if name.kind != DATA]
    if not points:
        return None
    point, run = points[-1], points[-1].run
    if any(other > run for other in {name.run for name in listing} - {name.run for name in points}):
        return None  # A process that had reason to abandon this run was interrupted.
    pack = archive.read_pack(point)
    if pack.format < WITH_CONTINUED_BACKUPS:
        raise BackupError("the last recovery point is in a format that cannot be continued")
    if pack.moment is None or pack.cluster not in ("", archive.cluster):
        raise BackupError(f"{archive.url}/{point} has no recovery point of this cluster")
    sizes = {name: size for name, size in listing.items() if name.run == run and name.number >= point.first}
    unread = _check_segments(archive, sizes, point, pack.earlier_bytes)
    logs = {
        number: each for number, each in pack.moment.groups.items() if each.base and not each.group.holders
    }
    later = archive.read_packs([name for name in sizes if name.number > point.number])
    return Continuation(point, sizes, _advanced(logs, later), unread)


def _check_segments(
    archive: Archive, sizes: Mapping[PackName, int], point: PackName, earlier_bytes: int | None
) -> list[PackName]:
    """Raise `DamageError` if a needed segment is missing or damaged. Return those that were not read."""
    for bundle, error in archive.damaged_bundles.items():
        if bundle.run == point.run and bundle.last >= point.first:
            raise DamageError(error)
    for number, name in enumerate(sizes, point.first):
        if name.number != number:
            raise DamageError(f"{archive.url}/{point.run}-{number:010d}-* is missing")
    earlier = [name for name in sizes if name.number < point.number]
    listed_bytes = sum(sizes[name] for name in earlier)
    if earlier_bytes not in (None, listed_bytes):
        raise DamageError(f"a segment that {archive.url}/{point} needs was truncated or overwritten")
    if listed_bytes > MAX_REREAD_BYTES:
        return earlier
    for _ in archive.read_packs([*earlier, point]):
        pass
    return []


def _advanced(logs: Mapping[int, GroupManifest], packs: Iterable[Pack]) -> dict[int, GroupManifest]:
    """Move the logs past the entries of later segments, and leave out those that have started over."""
    found = dict(logs)
    for piece in (piece for pack in packs for piece in pack.pieces):
        if isinstance(piece, Entries) and (log := found.pop(piece.group, None)):
            entries = piece.entries
            if entries and entries[0].index == log.position[1] + 1:
                position, checksum = (
                    (entries[-1].term, entries[-1].index),
                    last_checksum(entries, log.checksum),
                )
                found[piece.group] = replace(log, position=position, checksum=checksum)
    return found
