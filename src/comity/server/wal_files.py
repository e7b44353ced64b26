"""The journal's segment files: append, make durable, take back what did not fit, remove.

Everything here blocks; who calls it chooses the thread. A failed fdatasync is never retried: after
one, the kernel may have dropped the dirty pages and a second call would report a lie (Rebello et
al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020). Where it failed for want of room, what
was written is taken back and written again as a whole.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
import time
from collections.abc import Sequence

from comity.node.runtime.turn import JournalWrite
from comity.server.ballast import BallastFile

_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
_SHORT = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""The system's limits: they say nothing of the disk."""


class DiskFullError(Exception):
    """There was no room for the write and nothing of it remains; it may be tried again later."""


class DiskFailedError(Exception):
    """The disk failed in a way after which nothing it says can be trusted."""


ROOM_BYTES = 4 << 20
"""Zeros written ahead of the log's end, so that appending to it changes data and nothing else: an
fdatasync then waits for the disk and not for the file system's journal."""
MARK = b"%020d\n"
"""The sequence of the last durable frame, in a file beside the log: what tells a torn end from a log that
was cut. It is not synced: after a power failure it may be an older one."""
LARGE_FRAME_BYTES = 64 << 10
"""Where frames are this large on average, writing everything twice costs more than that wait: the room
is only reserved then."""


class WalFiles:
    """The segment files of one directory, of which the last one is open for appending.

    The open one is longer than what was appended, by zeros that make room; it is cut to its length
    before the next one is begun. Room is made by `extend`, in any thread. What finds none on the disk
    takes it from the reserve.
    """

    def __init__(self, directory: str, reserve: BallastFile | None = None, mark: str = "") -> None:
        self._directory = directory
        self._mark_fd = os.open(mark, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640) if mark else -1
        self._reserve = reserve
        self.short = ""
        """Why the reserve is in use, "" where it is not."""
        self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        self._segment = ""
        self._fd = -1
        self._length = 0
        self._size = 0
        self._frames = 0
        self._frame_bytes = 0
        self._resizing = threading.Lock()
        """Held by whoever moves the end of the file, or changes which file it is."""
        self.sync_ns = 0
        """How long the last `append` took to write and make durable, nanoseconds."""

    def append(self, order: JournalWrite) -> None:
        """Append `order.data` to its segment and make it durable.

        Raises `DiskFullError` with the segment as long as before, or `DiskFailedError`.
        """
        began_ns = time.perf_counter_ns()
        try:
            if order.segment != self._segment:
                with self._resizing:
                    self._open(order.segment)
            if self._length + len(order.data) <= self._size:
                self._write(order.data)
            else:
                with self._resizing:
                    self._write(order.data)
                    self._size = max(self._size, self._length + len(order.data))
        except OSError as error:
            self._refused(order, "write", error, _FULL | _SHORT)
            return
        try:
            os.fdatasync(self._fd)
            if order.creates:
                os.fsync(self._directory_fd)
        except OSError as error:
            self._refused(order, "fdatasync", error, _FULL)
            return
        if self._mark_fd >= 0:
            with contextlib.suppress(OSError):  # An older number is true as well.
                os.pwrite(self._mark_fd, MARK % order.sequence, 0)
        self._length += len(order.data)
        self._frames += 1
        self._frame_bytes += len(order.data)
        self.sync_ns = time.perf_counter_ns() - began_ns

    def _refused(self, order: JournalWrite, action: str, error: OSError, passing: frozenset[int]) -> None:
        """Take back what was written; do it again with room from the reserve, if that is what was wanting."""
        text = self._describe(action, order.segment, error)
        if error.errno not in passing:
            raise DiskFailedError(text) from error
        self._take_back(order.segment)
        if error.errno not in _FULL or not self.spare(len(order.data), text):
            raise DiskFullError(text) from error
        self.append(order)

    def spare(self, wanted: int, reason: str) -> bool:
        """Give up some of the reserve for so many bytes; whether there was any."""
        if self._reserve is None or not self._reserve.give(wanted):
            return False
        self.short = reason
        return True

    def restore(self) -> None:
        """Make the reserve whole, if the disk has room; `short` says why not."""
        if self._reserve is None or self._reserve.fill():
            self.short = ""
        elif not self.short:
            self.short = f"low disk space in {self._directory}"

    def remove(self, segments: Sequence[str]) -> None:
        """Remove segments that nobody needs any more, oldest first. Raises `DiskFailedError`.

        Slow (a file system frees every block), and free to happen late: what is left behind by a crash
        is read again, found to be compacted, and removed with the next ones.
        """
        for segment in segments:
            try:
                os.unlink(os.path.join(self._directory, segment))
            except FileNotFoundError:
                pass
            except OSError as error:
                raise DiskFailedError(self._describe("remove", segment, error)) from error

    def close(self) -> None:
        """Close the files; nothing is written, the room that was left is given back."""
        with self._resizing:
            self._close()

    def _close(self) -> None:
        with contextlib.suppress(OSError):
            self._finish()  # Else the next start cuts it.
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        for fd in (self._directory_fd, self._mark_fd):
            if fd >= 0:
                os.close(fd)
        self._directory_fd = self._mark_fd = -1
        self._segment = ""

    @property
    def wants_room(self) -> bool:
        """Whether `extend` should be called."""
        return self._fd >= 0 and self._size - self._length < ROOM_BYTES // 2 and not self.short

    def extend(self) -> None:
        """Make room behind what was appended, where there is little. Failing is no harm: appending then
        makes its own."""
        with self._resizing:
            if self.wants_room:
                self._make_room()

    def _make_room(self) -> None:
        # The kernel reports a failed write-back once to each opening of a file. The log's own must not
        # miss that of a frame because it was reported, and ignored, here.
        with contextlib.suppress(OSError):
            fd = os.open(os.path.join(self._directory, self._segment), os.O_WRONLY | os.O_CLOEXEC)
            large = self._frame_bytes > self._frames * LARGE_FRAME_BYTES
            self._frames = self._frame_bytes = 0
            try:
                if large:
                    self._allocate(fd)
                else:
                    self._size += os.pwrite(fd, bytes(ROOM_BYTES), self._size)
                os.fdatasync(fd)
            finally:
                os.close(fd)

    def _allocate(self, fd: int) -> None:
        try:
            os.posix_fallocate(fd, self._size, ROOM_BYTES)
        finally:
            # What does not fit may leave the file longer all the same.
            self._size = max(self._size, os.fstat(fd).st_size)

    def _open(self, segment: str) -> None:
        self._finish()
        fd = os.open(os.path.join(self._directory, segment), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = fd
        self._segment = segment
        self._length = self._size = os.fstat(fd).st_size
        if not self._length and not self.short:
            self._make_room()

    def _finish(self) -> None:
        """Cut the open segment to what was appended, durably: only a last segment may end in zeros."""
        if self._fd >= 0 and self._size > self._length:
            os.ftruncate(self._fd, self._length)
            os.fsync(self._fd)
            self._size = self._length

    def _write(self, data: bytes) -> None:
        written = os.pwrite(self._fd, data, self._length)
        while written < len(data):
            more = os.pwrite(self._fd, memoryview(data)[written:], self._length + written)
            if more == 0:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            written += more

    def _take_back(self, segment: str) -> None:
        if self._segment != segment:
            return  # The segment could not even be created.
        try:
            with self._resizing:
                os.ftruncate(self._fd, self._length)
                self._size = self._length
        except OSError as error:
            raise DiskFailedError(self._describe("truncate", segment, error)) from error

    def _describe(self, action: str, segment: str, error: OSError) -> str:
        return f"{action} of {os.path.join(self._directory, segment)} failed: {error.strerror}"


class NoFiles:
    """The journal of a node that forgets: every append is done at once and nowhere."""

    sync_ns = 0
    wants_room = False
    short = ""

    def spare(self, wanted: int, reason: str) -> bool:
        """There is none."""
        return False

    def restore(self) -> None:
        """Nothing."""

    def extend(self) -> None:
        """Nothing."""

    def append(self, order: JournalWrite) -> None:
        """Nothing."""

    def remove(self, segments: Sequence[str]) -> None:
        """Nothing."""

    def close(self) -> None:
        """Nothing."""
