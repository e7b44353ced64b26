"""Decides whether the latest complete recovery point would drop writes that a later, partial one holds.

Neither point is then right for everyone: the complete one is consistent across keyspaces, and the partial one
is newer. `comity restore`, `comity deploy restore` and `comity promote` leave that choice to the operator.
"""

from collections.abc import Collection
from contextlib import suppress

import msgspec

from comity.backup.archive import Archive
from comity.backup.errors import DamageError, format_time
from comity.backup.format import PARTIAL, WHOLE, AnyPiece, Chunk, Entries, KeyedValues, PackName, RestorePoint
from comity.backup.idle import is_probe_entry
from comity.backup.point_order import newest_recovery_point
from comity.backup.replay import read_restore_point
from comity.formats.keyspace_names import keyspace_of_group
from comity.replica import NEVER, EntryKind
from comity.store.state.probe_keys import is_probe_key

MAX_NAMED_KEYSPACES = 10


class LaterWrites(msgspec.Struct, frozen=True):
    """The times of the two recovery points, and the keyspaces that are out of date in the partial one."""

    complete_ms: int
    partial_ms: int
    behind: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"the latest complete recovery point is {format_time(self.complete_ms)} UTC, but the backup has "
            f"later writes, up to {format_time(self.partial_ms)}; in that partial point, "
            f"{', '.join(self.behind[:MAX_NAMED_KEYSPACES])} may be stale or lack keys"
        )

    def how_to_keep(self, command: str) -> str:
        """Return the start of an error, which offers the restore `command` for the partial point."""
        return f"{self}. Nothing was changed. To keep the later writes, run\n  {command} --partial"

    def refusal(self, command: str) -> str:
        """Return the error of a restore, which offers `command` with each of the two choices."""
        at = format_time(self.complete_ms)
        return f"{self.how_to_keep(command)}\nTo lose them, run\n  {command} --at '{at}'"


def find_later_writes(archive: Archive, listing: Collection[PackName]) -> LaterWrites | None:
    """Return what the latest complete point lacks, or None if it lacks nothing that can be restored.

    `listing` is the result of `Archive.list_packs`. Raises `BackupError`.
    """
    complete = newest_recovery_point(listing, NEVER, WHOLE)
    last = newest_recovery_point(listing, NEVER, WHOLE, PARTIAL)
    if complete is None or last is None or last == complete:
        return None
    first = complete.number + 1 if complete.run == last.run else 0
    between = [name for name in listing if name.run == last.run and first <= name.number <= last.number]
    older, behind = read_restore_point(archive, complete), {"any keyspace"}
    with suppress(DamageError):  # A damaged segment may hide writes of which an earlier point has some.
        newer = read_restore_point(archive, last)
        behind = {keyspace_of_group(each.group.name) for each in newer.groups.values() if not each.exact}
        pieces = (piece for pack in archive.read_packs(between) for piece in pack.pieces)
        if not any(_is_later_write(piece, older, newer) for piece in pieces):
            return None
    return LaterWrites(complete.at_ms, last.at_ms, tuple(sorted(behind)))


def _is_later_write(piece: AnyPiece, older: RestorePoint, newer: RestorePoint) -> bool:
    """Return whether a record may hold a write that only `newer` restores. The probe's do not count."""
    share, before = newer.groups.get(piece.group), older.groups.get(piece.group)
    if share is None or share.base is None:
        return False
    known = before.position if before else (0, 0)
    match piece:
        case KeyedValues():
            return not all(map(is_probe_key, piece.values))
        case Chunk():
            return piece.serial == share.base.serial and (piece.chunk.term, piece.chunk.index) > known
        case Entries():
            return any(
                (entry.term, entry.index) > known
                and entry.kind == EntryKind.COMMAND
                and not is_probe_entry(entry, byzantine=share.group.replication == "byzantine")
                for entry in piece.entries
            )
    return False
