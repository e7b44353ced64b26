"""The books of a replica's cells: what was put in which turn, and how much of that is durable."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import msgspec

from comity.replica.errors import UnusableRecord
from comity.replica.keyed import Cells
from comity.replica.registers.report import Report

CLIENT = b"k"
"""The first byte of the cell of a client's key."""

T = TypeVar("T")


class DurabilityTracker:
    """The cells of a replica. All that a turn puts into them is one write."""

    __slots__ = ("cells", "dirty", "report", "synced", "written")

    def __init__(self, cells: Cells, report: Report) -> None:
        self.cells = cells
        self.report = report
        self.dirty = False
        """Whether something was put in this turn."""
        self.written = 0
        """Turns before this one, since the start, in which something was put."""
        self.synced = 0
        """How many of these are durable."""

    def recovered(self, key: bytes, decode: Callable[[bytes], T], missing: T) -> T:
        """What an earlier life has put at a key. Raises `UnusableRecord` where that cannot be read."""
        cell = self.cells.get(key)
        try:
            return missing if cell is None else decode(cell)
        except msgspec.DecodeError as error:
            what = f"{self.report.protocol} bookkeeping {key!r}"
            raise UnusableRecord(f"{what} cannot be read: {error}") from None

    def put(self, key: bytes, value: bytes | None) -> None:
        """Store a value, or with None remove it, as part of this turn's write."""
        self.cells.put(key, value)
        self.dirty = True

    @property
    def turn(self) -> int:
        """The write that has to be durable for all that was put so far to be."""
        return self.written + 1 if self.dirty else self.written

    def durable(self) -> bool:
        """Whether all that was put so far is durable."""
        return not self.dirty and self.synced == self.written

    def close_turn(self) -> bool:
        """The turn ends. Whether it has written anything."""
        if not self.dirty:
            return False
        self.dirty = False
        self.written += 1
        return True

    def persisted(self, writes: int) -> None:
        """The host says that so many writes are durable. Raises `InvariantBroken` where that cannot be."""
        if not self.synced <= writes <= self.written:
            raise self.report.broken(f"{writes} turns durable of {self.written}, {self.synced} before")
        self.synced = writes
