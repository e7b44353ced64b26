"""Room on the disk that a node keeps for itself: a file that is given up, bit by bit, when there is no other.

With it a node on a full disk can still start, vote, finish what is under way, and cut its log.
"""

from __future__ import annotations

import os
import threading

RESERVE_BYTES = 32 << 20
SHARE = 16
"""No more than this part of a small disk."""
LAST = 8
"""This part of it is for starting and for small writes: votes, and what else a log has without clients."""
SMALL_BYTES = 64 << 10


class BallastFile:
    """The file at `path`. Whoever needs room calls `give` until there is enough, or nothing is left.

    Threads may use it together. `fill` blocks.
    """

    def __init__(self, path: str, most: int = RESERVE_BYTES) -> None:
        self._path = path
        self._changing = threading.Lock()
        disk = os.statvfs(os.path.dirname(path))
        self._whole = min(most, disk.f_blocks * disk.f_frsize // SHARE)

    def give(self, wanted: int = 0) -> bool:
        """Give up half of what is left, for a write of so many bytes; False where nothing is left for it."""
        with self._changing:
            try:
                size = os.stat(self._path).st_size
                if wanted > SMALL_BYTES and size <= self._whole // LAST:
                    return False
                os.truncate(self._path, size // 2 if size > SMALL_BYTES else 0)
            except OSError:
                return False
            return size > 0

    def fill(self) -> bool:
        """Make the reserve whole, where the disk has as much room again beside it; whether it is whole."""
        with self._changing:
            fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
            try:
                size = os.fstat(fd).st_size
                disk = os.fstatvfs(fd)
                if size >= self._whole:
                    return True
                if disk.f_bavail * disk.f_frsize < 2 * self._whole - size:
                    return False
                try:
                    os.posix_fallocate(fd, 0, self._whole)
                except OSError:
                    os.ftruncate(fd, size)  # What does not fit may leave the file longer all the same.
                    return False
                return True
            finally:
                os.close(fd)
