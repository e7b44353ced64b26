"""Buffers backup segments (packs) on the local disk, and uploads them to the target in order."""

from __future__ import annotations

import fcntl
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path

from comity.backup.archive import Archive, is_intact
from comity.backup.errors import BackupError
from comity.backup.format import WHOLE, Pack, PackName, parse_pack_name

RETRY_S = 1.0


class Spool:
    """An on-disk upload queue of backup segments (packs), filled by one thread and drained by another.

    Packs that an earlier process left in the directory are uploaded first.
    """

    def __init__(self, archive: Archive, path: Path, max_bytes: int) -> None:
        self.archive, self.path, self.max_bytes = archive, path, max_bytes
        try:
            path.mkdir(0o700, parents=True, exist_ok=True)
            self._lock = (path / "lock").open("w")
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BackupError(
                "a backup of this cluster to that target is already running on this machine"
            ) from None
        except OSError as error:
            raise BackupError(f"{path} cannot be used: {error.strerror}; choose another --spool") from None
        left = {name: file.stat().st_size for file in path.iterdir() if (name := parse_pack_name(file.name))}
        self._upload_queue = deque(sorted(left.items()))
        self._packs_in_memory: dict[PackName, bytes] = {}
        """Backup segments held in memory because writing them to the local disk failed."""
        self._added_bytes, self._uploaded_bytes = sum(left.values()), 0
        self._wakeup = threading.Event()
        self._closed = threading.Event()
        self.newest_point: PackName | None = None
        """The newest complete recovery point that was uploaded."""
        self.last_error = ""
        self.broken_runs: set[str] = set()
        """The IDs of the backup runs with a segment that was lost or corrupted in the spool. Their later
        segments are not uploaded.
        """

    @property
    def newest_ms(self) -> int:
        """The time of `newest_point`, or 0."""
        return self.newest_point.at_ms if self.newest_point else 0

    @property
    def pending_bytes(self) -> int:
        """The bytes that await upload."""
        return self._added_bytes - self._uploaded_bytes

    @property
    def full(self) -> bool:
        """Whether capture should pause until the backlog shrinks."""
        return self.pending_bytes >= self.max_bytes or bool(self._packs_in_memory)

    def add(self, name: PackName, pack: Pack) -> None:
        """Queue a backup segment for upload."""
        data = self.archive.encode(str(name), pack)
        try:
            (self.path / str(name)).write_bytes(data)
        except OSError:
            self._packs_in_memory[name] = data
        self._added_bytes += len(data)
        self._upload_queue.append((name, len(data)))
        self._wakeup.set()

    def upload_queued(self) -> bool:
        """Upload the queued backup segments in order. Return False if the backup target fails."""
        while self._upload_queue and not self._closed.is_set():
            name, size = self._upload_queue[0]
            file, data = self.path / str(name), b""
            with suppress(OSError):
                data = self._packs_in_memory.get(name) or file.read_bytes()
            if not is_intact(str(name), data):
                self.broken_runs.add(name.run)
            if name.run not in self.broken_runs:
                try:
                    self.archive.write_pack(name, data)
                except BackupError as error:
                    self.last_error = str(error)
                    return False
                self.newest_point, self.last_error = name if name.kind == WHOLE else self.newest_point, ""
            with suppress(OSError):
                file.unlink()
            self._packs_in_memory.pop(name, None)
            self._upload_queue.popleft()
            self._uploaded_bytes += size
        return True

    def upload_until_closed(self) -> None:
        """Upload backup segments, retrying after failures, until the spool is closed."""
        while not self._closed.is_set():
            self._wakeup.clear()
            (self._wakeup if self.upload_queued() else self._closed).wait(RETRY_S)

    def close(self) -> None:
        """Stop uploading. Queued backup segments that are on disk stay there for the next process."""
        self._closed.set()
        self._lock.close()
