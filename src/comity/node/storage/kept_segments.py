"""The finished WAL segments that a node keeps for replicas and backups that catch up.

Recovery never reads them, so they need no fsync, and any of them may be lost. The event loop only sets the
limits and looks at the list of files. The methods that block run on the I/O driver's threads, which share
that list through the atomic operations of a deque.
"""

from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from comity.formats.wal import first_sequence, segment_name
from comity.units import MIB

GIVE_WAY_BYTES = 64 * MIB
"""How much is deleted at a time when the disk is full."""


class KeptFile(NamedTuple):
    """A kept segment: the sequence of its first frame, its size, and the Unix time when it left the WAL."""

    sequence: int
    size_bytes: int
    kept_ms: int


class SegmentStore(Protocol):
    """The live and the kept segments on a disk. All calls block."""

    def list_kept(self) -> list[KeptFile]:
        """Return the kept segments."""

    def keep(self, name: str, now_ms: int) -> int:
        """Move a live segment to the kept ones and return its size, or return 0 if that is impossible."""

    def delete(self, name: str) -> None:
        """Delete a kept segment, if possible."""

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return up to `size` bytes of a live or kept segment, or none if it cannot be read."""


class KeepLimits(NamedTuple):
    """Which segments may stay at the Unix time `now_ms`."""

    now_ms: int = 0
    max_bytes: int = 0
    max_age_ms: int = 0
    useful_bytes: int = 0
    """A further limit on the size, which spares the segments that are younger than `min_age_ms`."""
    min_age_ms: int = 0
    first_sequence: int = 0
    """No replica would read an earlier segment."""


class KeptSegments:
    """The kept segments of a WAL whose oldest live segment starts with the frame `first_live`."""

    def __init__(self, store: SegmentStore, first_live: int) -> None:
        self.store = store
        self.limits = KeepLimits()
        self.files: deque[KeptFile] = deque()
        """The segments, oldest first."""
        for file in sorted(store.list_kept()):
            if file.sequence < first_live:
                self.files.append(file)
            else:  # It is left from a WAL that has been replaced, or a crash has undone half of its move.
                store.delete(segment_name(file.sequence))
        self.deleted_before = self.files[0].sequence if self.files else first_live
        """The segments that start before this frame are gone."""

    @property
    def size_bytes(self) -> int:
        """The size of all kept segments."""
        return sum(file.size_bytes for file in self.files.copy())

    def excess(self) -> list[KeptFile]:
        """Return the oldest segments, as far as they are beyond the limits."""
        limits, size_bytes, found = self.limits, self.size_bytes, []
        for file in self.files.copy():
            age_ms = abs(limits.now_ms - file.kept_ms)  # The clock may have been set back.
            if (
                size_bytes <= limits.max_bytes
                and age_ms < limits.max_age_ms
                and (size_bytes <= limits.useful_bytes or age_ms < limits.min_age_ms)
                and file.sequence >= limits.first_sequence
            ):
                break
            found.append(file)
            size_bytes -= file.size_bytes
        return found

    # -- calls that block

    def offer(self, name: str) -> bool:
        """Take over a segment that the WAL no longer needs. Return False if the caller must delete it."""
        limits, sequence = self.limits, first_sequence(name)
        is_wanted = limits.max_bytes and sequence >= self.deleted_before
        size_bytes = self.store.keep(name, limits.now_ms) if is_wanted else 0
        if size_bytes:
            self.files.append(KeptFile(sequence, size_bytes, limits.now_ms))
            self.trim()
        else:
            self.delete_through(sequence)
        return bool(size_bytes)

    def trim(self) -> None:
        """Delete the segments that are beyond the limits."""
        if excess := self.excess():
            self.delete_through(excess[-1].sequence)

    def give_way(self) -> bool:
        """Delete the oldest segments because the disk is full. Return False if there were none."""
        freed_bytes = 0
        for file in (files := self.files.copy()):
            self.delete_through(file.sequence)
            if (freed_bytes := freed_bytes + file.size_bytes) >= GIVE_WAY_BYTES:
                break
        return bool(files)

    def delete_through(self, sequence: int) -> None:
        """Delete the segments that start up to the frame `sequence`, and keep none of them later."""
        self.deleted_before = max(self.deleted_before, sequence + 1)
        for file in self.files.copy():
            if file.sequence <= sequence:
                self.store.delete(segment_name(file.sequence))
                with suppress(ValueError, IndexError):  # Another thread was faster.
                    self.files.remove(file)


@dataclass(eq=False)
class MemorySegmentStore:
    """The `SegmentStore` of a simulated disk."""

    live: dict[str, bytearray]
    kept: dict[str, tuple[bytearray, int]]
    """The contents of each kept segment, and when it left the WAL."""

    def list_kept(self) -> list[KeptFile]:
        """See `SegmentStore.list_kept`."""
        return [KeptFile(first_sequence(name), len(data), at_ms) for name, (data, at_ms) in self.kept.items()]

    def keep(self, name: str, now_ms: int) -> int:
        """See `SegmentStore.keep`."""
        if not (data := self.live.get(name)):
            return 0
        self.kept[name] = self.live.pop(name), now_ms
        return len(data)

    def delete(self, name: str) -> None:
        """See `SegmentStore.delete`."""
        self.kept.pop(name, None)

    def read(self, name: str, offset: int, size: int) -> bytes:
        """See `SegmentStore.read`."""
        data = self.kept[name][0] if name in self.kept else self.live.get(name, b"")
        return bytes(data[offset : offset + size])
