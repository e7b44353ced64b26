"""What a back-up consists of: packs, numbered within their run, each with pieces of any groups.

A pack may end with a moment. All that this needs is in the packs from its `first` up to itself.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from comity.formats.versions import READ
from comity.node.runtime.backup_messages import Group, Position, Values
from comity.replica import Committed
from comity.store.snapshots import SnapshotChunkData

PACK_BYTES = 16 << 20
WHOLE, PARTIAL, DATA = "whole", "partial", "data"
_NAME = re.compile(r"(\w{1,40})-(\d{10})-(\d{1,10})-(\d{1,14})\.(whole|partial|data)")


class Name(NamedTuple):
    """Of a pack. A listing tells what can be restored, and what can go. at_ms: of its moment, or 0."""

    run: str
    number: int
    first: int
    at_ms: int
    kind: str

    def __str__(self) -> str:
        return f"{self.run}-{self.number:010d}-{self.first}-{self.at_ms}.{self.kind}"


def name_of(text: str) -> Name | None:
    """None for what is no pack."""
    found = _NAME.fullmatch(text)
    return Name(found[1], int(found[2]), int(found[3]), int(found[4]), found[5]) if found else None


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """Something of a group."""

    group: int


class Entries(Piece, frozen=True, tag="Entries"):
    """The next of a log."""

    entries: list[Committed]


class Chunk(Piece, frozen=True, tag="Chunk"):
    """A part of a snapshot of a log. serial: which attempt it belongs to."""

    serial: int
    cursor: bytes
    chunk: SnapshotChunkData


class DigestSample(Piece, frozen=True, tag="Sampled"):
    """What a live replica has had at an entry: a replay has to have the same there."""

    position: Position
    digest: bytes


class KeyedValues(Piece, frozen=True, tag="Keys"):
    """Registers as they were read."""

    values: Values


AnyPiece = Entries | Chunk | DigestSample | KeyedValues


class Base(msgspec.Struct, frozen=True, array_like=True):
    """What a group is made from: pieces from the pack `first` on. serial: of the snapshot among them, 0 where
    it begins with nothing."""

    first: int
    serial: int = 0


class GroupManifest(msgspec.Struct, frozen=True, array_like=True):
    """A group in a moment. base: None where nothing of it can be restored. exact: whether it is as of the
    moment."""

    group: Group
    base: Base | None
    position: Position
    exact: bool
    cut_off: tuple[int, ...] = ()
    """Replicas that may have acknowledged writes which the copy lacks, although it is exact."""


class RestorePoint(msgspec.Struct, frozen=True, array_like=True):
    """Logs are as of one instant between since_ms and cut_ms; each register is as of one between since_ms and
    at_ms."""

    since_ms: int
    cut_ms: int
    at_ms: int
    shares: dict[int, GroupManifest]


class Pack(msgspec.Struct, frozen=True, array_like=True):
    """format: the newest that its writer reads."""

    format: int
    pieces: list[AnyPiece]
    moment: RestorePoint | None


class Packer:
    """Gathers pieces, and hands out packs."""

    def __init__(self, run: str, write: Callable[[Name, Pack], None]) -> None:
        self.run = run
        self._write = write
        self._number = 1
        self._size = 0
        self.pieces: list[AnyPiece] = []

    def add(self, piece: AnyPiece, size: int) -> None:
        """One of about that many bytes."""
        self.pieces.append(piece)
        self._size += size
        if self._size >= PACK_BYTES:
            self.fresh()

    def fresh(self) -> int:
        """The number of a pack that has nothing of before now."""
        if self.pieces:
            self._close(Name(self.run, self._number, 0, 0, DATA), None)
        return self._number

    def end_with(self, moment: RestorePoint, first: int) -> None:
        """first: the oldest pack that this or a later moment needs."""
        kind = WHOLE if all(share.exact for share in moment.shares.values()) else PARTIAL
        self._close(Name(self.run, self._number, first, moment.at_ms, kind), moment)

    def _close(self, name: Name, moment: RestorePoint | None) -> None:
        self._write(name, Pack(READ.newest, self.pieces, moment))
        self.pieces, self._size = [], 0
        self._number += 1
