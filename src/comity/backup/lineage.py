"""Relates the backups that a cluster has had, so that a restore finds the newest data.

A restored cluster backs up to a folder `restored-TIME` in the first target, unless it is given another.
`comity deploy` leaves a `Link` in each backup that a restore or a move continues. A backup that has recovery
points beyond its links has gone on beside its successor: the two are a fork.
"""

import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from typing import NamedTuple

import msgspec

from comity.backup.archive import Archive, restorable_points, restorable_spans
from comity.backup.errors import BackupError
from comity.backup.format import DATA, WHOLE
from comity.backup.point_order import newest_recovery_point
from comity.backup.targets import target_at
from comity.replica import NEVER

LINK_PREFIX = "successor-"
STAMP_FORMAT = "%Y%m%dT%H%M%SZ"
RESTORED_FOLDER = re.compile(r"restored-(\d{8}T\d{6}Z)")
MAX_RESTORE_MS = 86_400_000
"""How long after the time in its name a folder is taken to have begun, if its first points have expired."""


class Link(msgspec.Struct, frozen=True, array_like=True):
    """Says that the backup at `url` replaces the one that holds this object, as that was at `until_ms`."""

    url: str
    until_ms: int
    is_certain: bool = True
    """False if the restore reached none of the old hosts, so that it may have been a practice."""

    @property
    def name(self) -> str:
        """The name of the object."""
        return LINK_PREFIX + sha256(self.url.encode()).hexdigest()[:16]


class Generation(NamedTuple):
    """One backup. Its times are those of its first and last recovery points, even if these are damaged."""

    url: str
    first_ms: int
    last_ms: int
    links: tuple[Link, ...] = ()
    spans_ms: tuple[tuple[int, int], ...] = ()
    """The ranges that can be restored."""
    last_numbers: tuple[tuple[str, int], ...] = ()
    """The ID of each run, and the number of its last recovery point."""
    is_last_restorable: bool = True
    """Whether the last complete recovery point has all its segments."""

    def is_ahead_of(self, copy: Generation) -> bool:
        """Return whether this is a later state of the same backup than `copy`."""
        theirs = dict(copy.last_numbers)
        leads = [number - theirs[run] for run, number in self.last_numbers if run in theirs]
        return sum(leads) > 0 if any(leads) else self.last_ms > copy.last_ms

    @property
    def began_ms(self) -> int:
        """When the backup began, at the latest."""
        with suppress(ValueError):
            if found := RESTORED_FOLDER.fullmatch(self.url.rpartition("/")[2]):
                named = datetime.strptime(found[1], STAMP_FORMAT).replace(tzinfo=UTC)
                return min(self.first_ms, int(named.timestamp()) * 1000 + MAX_RESTORE_MS)
        return self.first_ms


def root_of(url: str) -> str:
    """Return a target's URL without the folder of a restored cluster."""
    parent, _, name = url.rstrip("/").rpartition("/")
    return parent if RESTORED_FOLDER.fullmatch(name) else url.rstrip("/")


def restored_folders(names: Iterable[str]) -> list[str]:
    """Return the folders of restored clusters among the names in a target, oldest first."""
    return sorted(filter(RESTORED_FOLDER.fullmatch, {name.partition("/")[0] for name in names}))


def read_links(archive: Archive, names: Iterable[str]) -> tuple[Link, ...]:
    """Return the links among a backup's objects. Raises `BackupError`."""
    found = (archive.read_object(name, Link) for name in sorted(names) if name.startswith(LINK_PREFIX))
    return tuple(filter(None, found))


def read_generation(archive: Archive) -> Generation:
    """Summarize a backup. Its times are 0 if it has no recovery point. Raises `BackupError`."""
    listing = archive.list_packs()
    points = [name for name in listing if name.kind != DATA]
    times, numbers = [name.at_ms for name in points] or [0], {name.run: name.number for name in points}
    links, spans = read_links(archive, archive.target.sizes()), tuple(restorable_spans(listing))
    is_restorable = newest_recovery_point(listing, NEVER, WHOLE) in restorable_points(listing)
    return Generation(archive.url, min(times), times[-1], links, spans, tuple(numbers.items()), is_restorable)


def latest_among(generations: Collection[Generation], known: str) -> list[Generation]:
    """Return the backups that no other replaces, the newest first. Several are a fork.

    `known` is the URL that the operator last knew as the cluster's. Branches that had ended before that
    backup began were given up. Earlier releases left no links, so a folder to which none leads replaces the
    backups in its target that had ended before it began.
    """
    present = {each.url: each for each in generations if each.last_ms}
    linked = {link.url for each in generations for link in each.links}

    def is_replaced(old: Generation) -> bool:
        links = [link for link in old.links if link.url in present and (link.is_certain or link.url == known)]
        if any(old.last_ms <= link.until_ms for link in links):
            return True
        if not all(link.is_certain for link in links):  # It went on, whatever the other hosts' clocks say.
            return False
        return any(
            old.last_ms < new.began_ms
            for url, new in present.items()
            if url == known or (url not in linked and url != root_of(url) == root_of(old.url))
        )

    latest = [each for each in present.values() if not is_replaced(each)]
    return sorted(latest or present.values(), key=lambda each: -each.last_ms)


def successors(archive: Archive) -> list[str]:
    """Return the backups that began after this one, as far as they can be seen. It never fails."""
    root, later = root_of(archive.url), set[str]()
    with suppress(BackupError):
        names = archive.target.sizes()
        with suppress(BackupError):
            links = read_links(archive, names)
            last_ms = read_generation(archive).last_ms if links else 0
            later.update(link.url for link in links if last_ms <= link.until_ms)
        folders = restored_folders(names if root == archive.url else target_at(root).sizes())
        later.update(url for each in folders if (url := f"{root}/{each}") > archive.url)
    return sorted(later)


def successor_warnings(archive: Archive) -> list[str]:
    """Name the `successors` of a backup."""
    return [
        f"a later backup is in {url}, and may have newer data; to use it, name that URL"
        for url in successors(archive)
    ]
