"""Tracking of which writes to a replica's key-value storage (`Cells`) are durable."""

from collections.abc import Callable

import msgspec

from comity.replica.errors import UnusableRecord
from comity.replica.keyed import Cells
from comity.replica.report import Report

CLIENT = b"k"
"""The prefix under which client keys are stored."""


class DurabilityTracker:
    """A wrapper of a replica's key-value storage (`Cells`) that counts the writes made and the writes synced
    to disk. All puts of one event-loop iteration (a turn) form one write.
    """

    __slots__ = ("cells", "dirty", "report", "synced", "written")

    def __init__(self, cells: Cells, report: Report) -> None:
        self.cells = cells
        self.report = report
        self.dirty = False
        """Whether a key was stored or deleted in the current event-loop iteration."""
        self.written = 0
        """The number of completed event-loop iterations that stored or deleted a key since the replica
        started.
        """
        self.synced = 0
        """How many of the writes counted by `written` are durable. Never exceeds `written`."""

    def recovered[T](self, key: bytes, decode: Callable[[bytes], T], missing: T) -> T:
        """Decode the metadata stored at `key`, or return `missing`. Raises `UnusableRecord` if malformed."""
        cell = self.cells.get(key)
        try:
            return missing if cell is None else decode(cell)
        except msgspec.DecodeError as error:
            what = f"{self.report.protocol} bookkeeping {key!r}"
            raise UnusableRecord(f"{what} cannot be read: {error}") from None

    def put(self, key: bytes, value: bytes | None) -> None:
        """Store `value`, or delete the key if it is None, as part of the current event-loop iteration's
        write.
        """
        self.cells.put(key, value)
        self.dirty = True

    def put_all(self, values: dict[bytes, bytes]) -> None:
        """Store each of `values` as part of the current event-loop iteration's write."""
        for key, value in values.items():
            self.put(key, value)

    @property
    def turn(self) -> int:
        """The sequence number of the write that includes the latest put. All puts so far are durable once
        `synced` reaches it.
        """
        return self.written + 1 if self.dirty else self.written

    def durable(self) -> bool:
        """Return True if all puts so far are durable."""
        return not self.dirty and self.synced == self.written

    def close_turn(self) -> bool:
        """End the event-loop iteration: if it made any put, count its puts as one write and return True."""
        if not self.dirty:
            return False
        self.dirty = False
        self.written += 1
        return True

    def persisted(self, writes: int) -> None:
        """Record that the first `writes` writes since the start are durable. Raises `InvariantBroken` if that
        is fewer than before, or more than were made.
        """
        if not self.synced <= writes <= self.written:
            raise self.report.broken(f"{writes} writes were synced; expected {self.synced} to {self.written}")
        self.synced = writes
