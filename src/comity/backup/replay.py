"""Rebuilds a cluster's data from backup segments (packs): installs snapshots, then applies later entries."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import IO

import msgspec

from comity.backup.archive import Archive, ephemeral_cipher
from comity.backup.errors import DamageError
from comity.backup.format import AnyPiece, Chunk, DigestSample, Entries, KeyedValues, PackName, RestorePoint
from comity.backup.image import FLUSH_BYTES, NO_ORIGIN, Image, apply, apply_commands, flush
from comity.node.runtime.backup_messages import Position
from comity.replica import Committed
from comity.store.engines import Engine
from comity.store.errors import SnapshotError, StateError
from comity.store.limits import StoreLimits
from comity.store.machine.byzantine_machine import ByzantineStateMachine
from comity.store.machine.digest import sampled_digest_of
from comity.store.machine.state_machine import StateMachine
from comity.store.state.change_feed import UNWATCHED
from comity.system.limits import scaled_cache_bytes

CACHE_BYTES = 128 << 20
"""The total cache size, divided among all groups."""

ProgressCallback = Callable[[int, int], None]
"""Called with the amount of work done and the total."""


class Replay:
    """Rebuilds the data of one recovery point by applying backup records to a state machine per group.

    The temporary file `aside` buffers the records that must wait until all snapshots are installed.
    """

    def __init__(self, moment: RestorePoint, engine: Engine, aside: IO[bytes]) -> None:
        self.image = Image({number: share.group for number, share in moment.groups.items()})
        self.bases = {number: share.base for number, share in moment.groups.items() if share.base}
        """Where the restore of each restorable group starts, by group ID."""
        self._groups_awaiting_snapshot = {number for number, base in self.bases.items() if base.serial}
        self._deferred_file, self._cipher = aside, ephemeral_cipher()
        self._expected_digests: dict[tuple[int, Position], bytes] = {}
        self._dirty_bytes = 0
        limits = StoreLimits(cache_bytes=scaled_cache_bytes(CACHE_BYTES) // len(moment.groups))
        for number in self.bases:
            group = self.image.groups[number]
            self.image.machines[number] = (
                ByzantineStateMachine(number, engine, limits, NO_ORIGIN, UNWATCHED)
                if group.replication == "byzantine"
                else StateMachine(number, engine, limits, NO_ORIGIN, ordered=group.ordered)
            )

    def feed_through(
        self, archive: Archive, listing: Iterable[PackName], last: PackName, advance: ProgressCallback
    ) -> None:
        """Process the backup segments that the recovery point in `last` needs. Raises `BackupError`."""
        names = archive.packs_needed(listing, last, min(base.first for base in self.bases.values()))
        for done, (each, pack) in enumerate(zip(names, archive.read_packs(names), strict=True), 1):
            try:
                for piece in pack.pieces:
                    self.feed(each.number, piece)
            except (SnapshotError, StateError) as error:
                raise DamageError(
                    f"{archive.url}/{each} is inconsistent with the preceding segments: {error}"
                ) from None
            advance(done, len(names))

    def feed(self, pack: int, piece: AnyPiece) -> None:
        """Process the next backup record, which comes from the segment with number `pack`."""
        base = self.bases.get(piece.group)
        if base is None or pack < base.first:
            return
        if isinstance(piece, Chunk):
            if piece.serial == base.serial:
                self._stage_snapshot_chunk(piece)
        elif self._groups_awaiting_snapshot:
            data = self._cipher.encrypt(msgspec.msgpack.encode(piece))
            self._deferred_file.write(len(data).to_bytes(8, "big") + data)
        else:
            self._apply(piece)

    def _stage_snapshot_chunk(self, piece: Chunk) -> None:
        machine, chunk = self.image.machines[piece.group], piece.chunk
        machine.stage_chunk(
            chunk.index, chunk.term, chunk.members, piece.cursor, chunk.next_cursor, chunk.data
        )
        if not chunk.next_cursor:
            machine.install_staged()
            self._groups_awaiting_snapshot.discard(piece.group)
            for waiting in () if self._groups_awaiting_snapshot else self._read_deferred():
                self._apply(waiting)

    def _read_deferred(self) -> Iterator[AnyPiece]:
        """Yield the records that were set aside until all snapshots were installed."""
        self._deferred_file.seek(0)
        while size := int.from_bytes(self._deferred_file.read(8), "big"):
            yield msgspec.msgpack.decode(self._cipher.decrypt(self._deferred_file.read(size)), type=AnyPiece)

    def _apply(self, piece: AnyPiece) -> None:
        machine = self.image.machines[piece.group]
        match piece:
            case DigestSample():
                self._expected_digests[piece.group, piece.position] = piece.digest
                self._verify_digest(machine)
            case KeyedValues():
                apply_commands(machine, [args for commands in piece.values.values() for args in commands])
                self._count_dirty_bytes(FLUSH_BYTES // 32)
            case Entries():
                for entry in piece.entries:
                    if entry.index > machine.applied:
                        self.apply_entry(machine, entry)

    def apply_entry(self, machine: StateMachine, entry: Committed) -> None:
        """Apply a group's next log entry."""
        before = machine.dirty_bytes()
        apply(machine, entry)
        self._verify_digest(machine)
        # A short key takes many times more memory than its command takes in the log.
        logged = len(entry.payload) + machine.generated_bytes
        self._count_dirty_bytes(max(logged, machine.dirty_bytes() - before))

    def _verify_digest(self, machine: StateMachine) -> None:
        """Raise `StateError` if the backup has a live replica's digest for this log position and the state
        differs.
        """
        digest = self._expected_digests.pop((machine.group, (machine.applied_term, machine.applied)), None)
        if digest is not None and digest != sampled_digest_of(machine.context, machine.applied):
            name = self.image.groups[machine.group].name
            raise StateError(f"{name} does not match the live replica's digest at entry {machine.applied}")
        self.image.matched_digests += digest is not None

    def _count_dirty_bytes(self, size: int) -> None:
        """Count newly written bytes, and flush all state machines once they exceed `FLUSH_BYTES`."""
        self._dirty_bytes += size
        if self._dirty_bytes > FLUSH_BYTES:
            self._dirty_bytes = 0
            for machine in self.image.machines.values():
                flush(machine)


def read_restore_point(archive: Archive, name: PackName) -> RestorePoint:
    """Return the recovery point that a backup segment ends with. Raises `DamageError` if it has none."""
    moment = archive.read_pack(name).moment
    if moment is None or 0 not in moment.groups or moment.groups[0].base is None:
        raise DamageError(f"{archive.url}/{name} contains no recovery point")
    return moment


def replay(
    archive: Archive,
    listing: Mapping[PackName, int],
    name: PackName,
    engine: Engine,
    advance: ProgressCallback = lambda *_: None,
    scratch: str | None = None,
) -> Image:
    """Restore the recovery point in the backup segment `name` into an empty storage engine.

    `scratch` is the directory for temporary files. Raises `BackupError`.
    """
    moment = read_restore_point(archive, name)
    with tempfile.TemporaryFile(dir=scratch) as aside:
        replaying = Replay(moment, engine, aside)
        replaying.feed_through(archive, listing, name, advance)
    image = replaying.image
    for number, machine in image.machines.items():
        share = moment.groups[number]
        if not share.group.holders and (machine.applied_term, machine.applied) != share.position:
            raise DamageError(
                f"{archive.url}/{name}: the log of {share.group.name} ends before entry {share.position[1]}"
            )
    image.resolve_transactions()
    return image
