"""Keeps a restore from giving back access that was taken away after its recovery point."""

import tempfile
from collections.abc import Collection, Mapping
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from msgspec.structs import replace

from comity.backup.archive import Archive, restorable_points
from comity.backup.errors import BackupError, DamageError, NoBackupError
from comity.backup.format import DATA, WHOLE, PackName
from comity.backup.image import Image
from comity.backup.lineage import successors
from comity.backup.replay import Replay, read_restore_point
from comity.keyspaces.catalogue import Catalogue
from comity.ops.backup_common import ProgressBar, archive_at, scratch_storage
from comity.security import users

MEMORY_BYTES = 32 << 20
MAX_NAMED_USERS = 10
DEFAULT_NAME = b"default"


class WantedUsers(StrEnum):
    """The values of --users."""

    LATEST = "latest"
    OLD = "old"


def choose_users(image: Image, latest: Catalogue | None, wanted: WantedUsers | None) -> list[str]:
    """Give the image the users of the `latest` catalogue if they are wanted, and return any notes. Raise
    `BackupError` if the operator has not chosen, and the image's users have access that the latest lack.

    Certificates that were revoked later stay revoked.
    """
    if latest is None:
        return []
    image.catalogue = replace(image.catalogue, revoked=image.catalogue.revoked | latest.revoked)
    if latest.users == image.catalogue.users:
        return []
    if wanted is WantedUsers.LATEST:
        image.catalogue = replace(image.catalogue, users=latest.users)
        return ["the users, passwords and permissions are the latest in the backup"]
    if names := reduced_users(image.catalogue.users, latest.users):
        shown = ", ".join(repr(name)[1:] for name in names[:MAX_NAMED_USERS])
        raise BackupError(
            f"after the recovery point, these users were deleted, or lost a password or a permission: {shown}"
            f"{', ...' if len(names) > MAX_NAMED_USERS else ''}. Nothing was changed. Pass --users latest "
            "to keep those changes, or --users old to give the access back"
        )
    return ["users and passwords that were added after the recovery point are missing; see --users latest"]


def reduced_users(before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]) -> list[bytes]:
    """Return the names of the users in `before` that have less access in `after`."""
    return sorted(
        name
        for name in {DEFAULT_NAME, *before}
        if not users.keeps_access(_user_named(name, before), _user_named(name, after))
    )


def _user_named(name: bytes, stored: Mapping[bytes, bytes]) -> users.User:
    """Return one of a catalogue's users. One that does not exist may do nothing, unless it is `default`."""
    if name in stored:
        return users.read(stored[name])
    return users.DEFAULT_USER if name == DEFAULT_NAME else users.User()


def latest_catalogue(
    archive: Archive, restored: PackName, key: str, scratch: Path, bar: ProgressBar
) -> Catalogue | None:
    """Return the newest catalogue in a backup and its successors, or None if that is the `restored` point's.

    `archive` must have been listed, and `key` is the source of its key. Raises `BackupError`.
    """
    try:
        for url in reversed(successors(archive)):
            with suppress(NoBackupError):
                later = archive_at(url, key)
                if point := _last_point(later.list_packs()):
                    return _catalogue_at(later, point, scratch, bar)
        names = list(archive.last_listing)
        point = _last_point(names)
        if point is None or names.index(point) <= names.index(restored):
            return None
        if _metadata_position(archive, point) == _metadata_position(archive, restored):
            return None
        return _catalogue_at(archive, point, scratch, bar)
    except BackupError as error:
        raise (DamageError if isinstance(error, DamageError) else BackupError)(
            f"cannot tell whether users lost access after the recovery point: {error}. Nothing was changed. "
            "Pass --users old to restore that point's users, and check them afterwards"
        ) from None


def _last_point(names: Collection[PackName]) -> PackName | None:
    """Return the last recovery point, complete or partial, that has all its segments."""
    sound = restorable_points(name if name.kind == DATA else name._replace(kind=WHOLE) for name in names)
    points = [name for name in names if name.kind != DATA and name._replace(kind=WHOLE) in sound]
    return points[-1] if points else None


def _metadata_position(archive: Archive, name: PackName) -> tuple[int, int]:
    return read_restore_point(archive, name).groups[0].position


def _catalogue_at(archive: Archive, name: PackName, scratch: Path, bar: ProgressBar) -> Catalogue:
    """Replay only the metadata group."""
    point = read_restore_point(archive, name)
    point = replace(point, groups={0: point.groups[0]})
    with (
        scratch_storage(scratch, encrypted=True, memory_bytes=MEMORY_BYTES) as (path, engine),
        tempfile.TemporaryFile(dir=path) as aside,
        bar("reading the latest users") as advance,
    ):
        replaying = Replay(point, engine, aside, MEMORY_BYTES)
        replaying.feed_through(archive, archive.last_listing, name, advance)
        replaying.check_positions(point, f"{archive.url}/{name}")
        return replaying.image.catalogue
