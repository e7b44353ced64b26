"""A ballast file: reserved disk space that is released in steps when the disk is full.

It lets a node on a full disk still start, vote, finish operations in progress and truncate its log.
"""

import os
import threading

from comity.system.calls import file_calls

RESERVE_BYTES = 32 << 20
DISK_DIVISOR = 16
"""The ballast takes at most 1/16 of the disk."""
SMALL_WRITE_DIVISOR = 8
"""The last 1/8 of the ballast is kept for startup and for small writes, such as votes."""
SMALL_WRITE_BYTES = 64 << 10


class BallastFile:
    """A file that only reserves disk space, so that it can be freed when the disk is full. Call `shrink`
    until a write fits or nothing is left.

    It is thread-safe. `fill` blocks.
    """

    def __init__(self, path: str, max_bytes: int = RESERVE_BYTES) -> None:
        self._path = path
        self._resize_lock = threading.Lock()
        disk = os.statvfs(os.path.dirname(path))
        self._full_size = min(max_bytes, disk.f_blocks * disk.f_frsize // DISK_DIVISOR)

    def shrink(self, wanted: int = 0) -> bool:
        """Free half of the remaining ballast, or all of it if little is left, for a write of `wanted` bytes.

        Return False if nothing was freed. The last part of the ballast is freed only for small writes.
        """
        with self._resize_lock:
            try:
                size = os.stat(self._path).st_size
                if wanted > SMALL_WRITE_BYTES and size <= self._full_size // SMALL_WRITE_DIVISOR:
                    return False
                os.truncate(self._path, size // 2 if size > SMALL_WRITE_BYTES else 0)
            except OSError:
                return False
            return size > 0

    def fill(self) -> bool:
        """Regrow the ballast, provided that at least its full size stays free on the disk afterwards.

        Return True if it now has its full size.
        """
        with self._resize_lock:
            fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
            try:
                size = os.fstat(fd).st_size
                disk = os.fstatvfs(fd)
                if size >= self._full_size:
                    return True
                if disk.f_bavail * disk.f_frsize < 2 * self._full_size - size:
                    return False
                try:
                    file_calls.posix_fallocate(fd, 0, self._full_size)
                except OSError:
                    os.ftruncate(fd, size)  # A failed fallocate may still have extended the file.
                    return False
                return True
            finally:
                os.close(fd)
