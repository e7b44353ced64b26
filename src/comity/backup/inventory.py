"""Finds out which recovery points a target can restore, without the cluster and without a test restore."""

from contextlib import suppress
from typing import NamedTuple

from comity.backup.archive import Archive, restorable_points, restorable_spans
from comity.backup.coverage import Coverage
from comity.backup.errors import DamageError, format_time
from comity.backup.format import WHOLE
from comity.backup.point_order import newest_recovery_point
from comity.replica import NEVER

READ_BYTES = 256 << 20
"""How much is read of the segments outside bundles. Their names do not tell whether they are truncated."""
MAX_NAMED_SEGMENTS = 5


class Inventory(NamedTuple):
    """The contents of a target. `spans` are the restorable time ranges, in Unix milliseconds. `has_latest`
    says whether a restore without a time finds all its segments.
    """

    segments: int
    size_bytes: int
    spans: list[tuple[int, int]]
    has_latest: bool
    warnings: list[str]
    uncovered: str = ""
    """The keyspaces that the latest point lacks, because they were in external backends."""


def take_inventory(archive: Archive) -> Inventory:
    """List a backup, and read its newest loose segments. Raises `BackupError`."""
    listing, (loose, _) = archive.list_packs(), archive.list_objects()
    chosen, room_bytes, unread = [], READ_BYTES, 0
    for name in filter(loose.__contains__, reversed(listing)):
        if loose[name] <= room_bytes:
            chosen.append(name)
            room_bytes -= loose[name]
        else:
            unread += 1
    corrupt = archive.find_corrupt(chosen)
    unsound = set(corrupt)
    warnings = list(archive.damaged_bundles.values())
    warnings += [f"{archive.url}/{name} is corrupt or missing" for name in corrupt[:MAX_NAMED_SEGMENTS]]
    if unread:
        warnings.append(
            f"{unread:,} segments exist, but were not read; `comity backup verify` reads them all"
        )
    sound = [name for name in listing if name not in unsound]
    latest, spans = newest_recovery_point(listing, NEVER, WHOLE), restorable_spans(sound)
    has_latest = latest in restorable_points(sound)
    if latest is not None and not has_latest:
        warnings.append(
            f"the latest recovery point, {format_time(latest.at_ms)} UTC, needs segments that are missing or "
            f"corrupt{'; restore a listed one with --at' if spans else ''}"
        )
    uncovered = ""
    with suppress(DamageError):  # `comity backup verify` reports a damaged segment in a bundle.
        uncovered = Coverage(external=archive.read_pack(latest).external).uncovered if latest else ""
    return Inventory(len(listing), sum(listing.values()), spans, has_latest, warnings, uncovered)
