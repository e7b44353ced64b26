"""The WAL disk of a simulated machine, with torn writes, misdirected writes and bit rot."""

from itertools import pairwise

from comity.node.runtime.turn import WalWrite
from comity.node.storage.kept_segments import KeptSegments, MemorySegmentStore
from comity.replica import SeededRng

SECTOR_BYTES = 512
RESERVE_BYTES = 16 << 10
"""Size of the reserve file, whose space the WAL may use once the disk is full."""


class Disk:
    """The WAL segment files of one node.

    A write starts with `begin` and becomes durable with `complete`. A `crash` in between leaves none, all, a
    prefix or a random subset of its sectors, or writes it to the wrong place. Durable bytes are corrupted
    only by a misdirected write, or by `rot` and the methods after it. `damaged` names the affected files,
    which recovery must reject.
    """

    def __init__(self, stream: SeededRng) -> None:
        self.files: dict[str, bytearray] = {}
        self.store = MemorySegmentStore(self.files, {})
        self.kept: KeptSegments | None = None
        """The running node's kept segments. One that was damaged in the WAL stays damaged there."""
        self.pending_write: WalWrite | None = None
        self.full = False
        self.reserve_bytes = RESERVE_BYTES
        """Space left in the reserve (ballast) file, which writes can still use when the disk is full."""
        self.slowdown_factor = 1
        self.damaged: set[str] = set()
        self.scrub_progress = b""
        self.last_durable_sequence = 0
        """Sequence number of the last durable write."""
        self._durable_bytes: dict[str, int] = {}
        """File name -> its length after its last synced write."""
        self._unsynced_removals: list[tuple[str, bytearray]] = []
        """(name, contents) of the deleted files that a crash may bring back."""
        self._stream = stream

    def fits(self, write: WalWrite) -> bool:
        """Return True if there is space for `write`. On a full disk, take that space from the reserve."""
        if self.full and len(write.data) > self.reserve_bytes:
            return False
        self.reserve_bytes -= len(write.data) if self.full else 0
        return True

    def begin(self, write: WalWrite) -> None:
        """Start a write. Only one may be in progress."""
        assert self.pending_write is None, "a journal write was issued while another was outstanding"
        self.pending_write = write

    def complete(self) -> WalWrite:
        """Make the write in progress durable, and return it."""
        write = self.pending_write
        assert write is not None
        self.pending_write = None
        self.last_durable_sequence = write.sequence
        self._append(write.segment, write.data)
        self._durable_bytes[write.segment] = len(self.files[write.segment])
        if write.creates:
            self._unsynced_removals.clear()
        for name in write.removes:
            removed = self.files.get(name)
            if self.kept is None or not self.kept.offer(name):
                self.files.pop(name, None)
            if removed is not None and name not in self.damaged:
                self._unsynced_removals.append((name, removed))
            self.damaged.discard(name)
        return write

    def crash(self, misdirect: bool = False, torn: bool = True) -> str:
        """Apply a crash to the unsynced write and deletions, and return a label for the write's fate."""
        self._undo_unsynced_removals()
        write = self.pending_write
        self.pending_write = None
        if write is None:
            return "idle"
        if misdirect and self._misdirect(write.data):
            return "misdirected"
        draw = self._stream.below(100) if torn else self._stream.below(2) * 99
        if draw < 30:
            if write.creates and self._stream.chance(0.5):
                self.files.setdefault(write.segment, bytearray())
            return "lost"
        if draw >= 80:
            self._append(write.segment, write.data)
            return "complete"
        if draw < 65:
            kept = self._stream.below(len(write.data)) if write.data else 0
            data = write.data[:kept]
            if self._stream.chance(0.3):
                # The file has grown, but its last sectors were never written.
                start = len(self.files.get(write.segment, b""))
                kept = max(0, kept - (start + kept) % SECTOR_BYTES)
                data = write.data[:kept] + bytes(self._stream.between(1, len(write.data) - kept))
            self._append(write.segment, data)
            return "torn"
        self._append(
            write.segment, self._with_missing_sectors(len(self.files.get(write.segment, b"")), write.data)
        )
        return "holes"

    def segments(self) -> list[tuple[str, bytes]]:
        """Return (name, contents) of every file, sorted by name."""
        return [(name, bytes(self.files[name])) for name in sorted(self.files)]

    def truncate(self, name: str, valid_bytes: int) -> None:
        """Durably truncate a file to `valid_bytes`."""
        del self.files[name][valid_bytes:]

    def rot(self) -> bool:
        """Flip one random bit of synced data. Return False if there is none.

        Remains of unacknowledged writes are spared, because recovery may legitimately discard them.
        """
        names = self._synced_names()
        if not names:
            return False
        name = self._stream.pick(names)
        data = self.files[name]
        data[self._stream.below(self._durable_bytes[name])] ^= 1 << self._stream.below(8)
        self.damaged.add(name)
        return True

    def cut(self) -> bool:
        """Truncate the last file within its synced data. Return False if it has none."""
        name = max(self.files, default="")
        if not self._durable_bytes.get(name):
            return False
        self._durable_bytes[name] = self._stream.below(self._durable_bytes[name])
        del self.files[name][self._durable_bytes[name] :]
        self.damaged.add(name)
        return True

    def lose_segment(self) -> bool:
        """Delete a file between two others that have synced data. Return False if there is none."""
        if not (names := self._synced_names()[1:-1]):
            return False
        name = self._stream.pick(names)
        del self.files[name]
        self.damaged.add(name)
        return True

    def repeat_segment(self) -> bool:
        """Give a file the contents of the one before it, as reused blocks can. Return False without two."""
        if not (pairs := list(pairwise(self._synced_names()))):
            return False
        earlier, name = self._stream.pick(pairs)
        self.files[name] = self.files[earlier].copy()
        self._durable_bytes[name] = len(self.files[name])
        self.damaged.add(name)
        return True

    def rot_kept(self) -> None:
        """Flip a bit in about half of the kept segments, or cut them short. Recovery does not need them."""
        for name, (data, kept_ms) in sorted(self.store.kept.items()):
            if data and self._stream.chance(0.5):
                at = self._stream.below(len(data))
                rest = bytes([data[at] ^ 1]) + data[at + 1 :] if self._stream.chance(0.6) else b""
                self.store.kept[name] = data[:at] + rest, kept_ms

    def _synced_names(self) -> list[str]:
        return [name for name in sorted(self.files) if self._durable_bytes.get(name)]

    def wipe(self) -> None:
        """Erase the disk."""
        self.last_durable_sequence = 0
        self.files.clear()
        self.store.kept.clear()
        self.pending_write = None
        self.damaged.clear()
        self._durable_bytes.clear()
        self._unsynced_removals.clear()

    def _append(self, name: str, data: bytes) -> None:
        self.files.setdefault(name, bytearray()).extend(data)

    def _undo_unsynced_removals(self) -> None:
        # A deletion is durable only after the next directory sync. The latest ones are undone first, as on a
        # file system that orders its metadata operations.
        if self._unsynced_removals:
            back = self._stream.below(len(self._unsynced_removals) + 1)
            for name, data in self._unsynced_removals[len(self._unsynced_removals) - back :]:
                self.files[name] = data
            self._unsynced_removals.clear()

    def _with_missing_sectors(self, start: int, data: bytes) -> bytes:
        result = bytearray(len(data))
        position = 0
        while position < len(data):
            end = min(len(data), position + SECTOR_BYTES - (start + position) % SECTOR_BYTES)
            if self._stream.chance(0.5):
                result[position:end] = data[position:end]
            position = end
        return bytes(result)

    def _misdirect(self, data: bytes) -> bool:
        """Write `data` over a random part of an existing file. Return False if that changed nothing."""
        names = [name for name in sorted(self.files) if self.files[name]]
        if not names or not data:
            return False
        name = self._stream.pick(names)
        target = self.files[name]
        offset = self._stream.below(len(target))
        hit = data[: len(target) - offset]
        if bytes(target[offset : offset + len(hit)]) == hit:
            return False
        target[offset : offset + len(hit)] = hit
        self.damaged.add(name)
        return True
