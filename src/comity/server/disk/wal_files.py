"""The segment files of the write-ahead log (WAL): durable appends, rollback on a full disk, and removal.

All calls block, and the caller chooses the thread. A failed fdatasync is never simply retried: the kernel may
have dropped the dirty pages, and a second call would falsely succeed (Rebello et al., "Can Applications
Recover from fsync Failures?", USENIX ATC 2020). If it failed for lack of space, the write is rolled back and
repeated in full.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable, Sequence

from comity.node.runtime.turn import WalWrite
from comity.node.storage.kept_segments import KeptSegments
from comity.server.disk.ballast import BallastFile
from comity.server.disk.wal_mark import WalMark
from comity.system.calls import file_calls

_DISK_FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT})
_RESOURCE_ERRORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""Errors from process or system limits, which do not imply a disk fault."""


class DiskFullError(Exception):
    """A write failed for lack of space or resources and was rolled back. It may be retried later."""


class DiskFailedError(Exception):
    """The disk failed, and the state of the WAL on it is unknown."""


PREALLOCATE_BYTES = 4 << 20
"""The zeros written ahead of the WAL's end. An append then changes no file metadata, so fdatasync need not
wait for the file system's journal.
"""
PREALLOCATE_STEP_BYTES = 512 << 10
"""While appends continue, the zeros are written and synced in pieces of this size, because an append's
fdatasync also waits for all zeros that are not synced yet.
"""
LARGE_FRAME_BYTES = 64 << 10
"""After a larger frame, the WAL is extended with fallocate, because writing zeros costs more than it saves.
The I/O driver also passes larger frames to the WAL thread, so that they do not block the event loop.
"""


class WalFiles:
    """The WAL segment files in one directory, of which the last is open for appending.

    The open segment ends in preallocated zeros, and is truncated to its real length before the next one
    starts. Any thread may preallocate. When the disk is full, space is released from `kept`, and then from
    the ballast file `reserve`. The file `mark` records the last durable frame's sequence number.
    """

    def __init__(
        self,
        directory: str,
        reserve: BallastFile | None = None,
        mark: str = "",
        kept: KeptSegments | None = None,
    ) -> None:
        self._kept = kept
        self._directory = directory
        self._mark = WalMark(mark) if mark else None
        self._advance_mark: Callable[[int], None] = self._mark.advance if self._mark else lambda _: None
        self._ballast = reserve
        self.low_space_reason = ""
        """Why disk space is low, so that the ballast file (reserved disk space) is below its full size; "" if
        it has its full size.
        """
        self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        self._segment = ""
        """The file name of the open segment, or "" if none is open."""
        self._fd = -1
        self._data_bytes = 0
        """The length of the open segment's records, and so the offset of the next append."""
        self._file_bytes = 0
        """The size of the open segment's file, including preallocated space."""
        self._in_place_end = 0
        """The offset up to which `append_in_place` may write."""
        self._frame_bytes = 0
        """The size of the last frame that `append` has written."""
        self._resize_lock = threading.Lock()
        """Held while changing the file's size or switching segments."""
        self.sync_ns = 0
        """The duration of the last `append`, including its fdatasync."""

    def append(self, write: WalWrite) -> None:
        """Append `write.data` to its segment and make it durable.

        Raises `DiskFullError` after rolling the segment back, or `DiskFailedError`.
        """
        began_ns = time.perf_counter_ns()
        size = len(write.data)
        try:
            if write.segment != self._segment or self._data_bytes + size > self._file_bytes:
                self._write_and_grow(write)
            else:
                self._write_at_end(write.data)
        except OSError as error:
            self._on_write_error(write, "write", error, _DISK_FULL_ERRORS | _RESOURCE_ERRORS)
            return
        try:
            self._sync(write.sequence, size, write.creates)
        except OSError as error:
            self._on_write_error(write, "fdatasync", error, _DISK_FULL_ERRORS)
            return
        self._frame_bytes = size
        self.sync_ns = time.perf_counter_ns() - began_ns

    def allow_in_place(self, size_bytes: int) -> None:
        """Let `append_in_place` write this many further bytes, as far as they are preallocated."""
        self._in_place_end = min(self._data_bytes + size_bytes, self._file_bytes)

    def append_in_place(self, sequence: int, frame: bytes) -> int | None:
        """Append a frame to the open segment and make it durable. Return the nanoseconds that it took.

        Return None if the frame is beyond what `allow_in_place` has allowed, or the disk is full. It must
        then be passed to `append`. Raises `DiskFailedError`.
        """
        if self._data_bytes + (size := len(frame)) > self._in_place_end:
            return None
        began_ns = time.perf_counter_ns()
        try:
            self._write_at_end(frame)
            self._sync(sequence, size, False)
        except OSError as error:
            if error.errno not in _DISK_FULL_ERRORS:
                raise DiskFailedError(self._describe("write", self._segment, error)) from error
            self._roll_back(self._segment)
            return None
        return time.perf_counter_ns() - began_ns

    def _sync(self, sequence: int, size: int, is_new_file: bool) -> None:
        """Make the frame that was just written durable, and only then count it as part of the segment."""
        file_calls.fdatasync(self._fd)
        if is_new_file:
            file_calls.fsync(self._directory_fd)
        self._advance_mark(sequence)
        self._data_bytes += size

    def _write_and_grow(self, write: WalWrite) -> None:
        """Write data that starts a new segment, or that may end beyond the preallocated space."""
        with self._resize_lock:
            if write.segment != self._segment:
                self._open(write.segment)
            self._write_at_end(write.data)
            self._file_bytes = max(self._file_bytes, self._data_bytes + len(write.data))

    def _on_write_error(
        self, write: WalWrite, action: str, error: OSError, recoverable: frozenset[int]
    ) -> None:
        """Roll back a failed write, and repeat it if the disk was full and space could be released."""
        text = self._describe(action, write.segment, error)
        if error.errno not in recoverable:
            raise DiskFailedError(text) from error
        self._roll_back(write.segment)
        if error.errno not in _DISK_FULL_ERRORS or not (
            self.give_way() or self.release_ballast(len(write.data), text)
        ):
            raise DiskFullError(text) from error
        self.append(write)

    def give_way(self) -> bool:
        """Delete some kept segments. Return False if there are none."""
        return self._kept is not None and self._kept.give_way()

    def release_ballast(self, wanted: int, reason: str) -> bool:
        """Free reserved disk space for a write of `wanted` bytes. Return False if none is available
        for it.
        """
        if self._ballast is None or not self._ballast.shrink(wanted):
            return False
        self.low_space_reason, self._in_place_end = reason, 0
        return True

    def refill_ballast(self) -> None:
        """Regrow the ballast file if the disk has space, and update `low_space_reason`."""
        if self._ballast is None or self._ballast.fill():
            self.low_space_reason = ""
        elif self.give_way():
            self.refill_ballast()
        elif not self.low_space_reason:
            self.low_space_reason = f"low disk space in {self._directory}"

    def remove(self, segments: Sequence[str]) -> None:
        """Keep or delete obsolete segments, oldest first. Raises `DiskFailedError`.

        This is slow, but may safely happen late: segments that a crash leaves behind are recognized as
        compacted during recovery, and deleted later.
        """
        for segment in segments:
            if self._kept is not None and self._kept.offer(segment):
                continue
            try:
                os.unlink(os.path.join(self._directory, segment))
            except FileNotFoundError:
                pass
            except OSError as error:
                raise DiskFailedError(self._describe("remove", segment, error)) from error

    def check_path(self) -> None:
        """Raise `DiskFailedError` if the next start would not find the open segment. Writes to a deleted file
        still succeed. Any other `OSError` leaves the question open.
        """
        with self._resize_lock:
            if self._fd < 0:
                return
            path = os.path.join(self._directory, self._segment)
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                if os.path.samestat(os.fstat(self._fd), os.stat(path)):
                    return
        raise DiskFailedError(f"{path} was deleted, moved or replaced, so writes to it would be lost")

    def close(self) -> None:
        """Close the files, and release the unused preallocated space."""
        with self._resize_lock:
            self._close()

    def _close(self) -> None:
        self._in_place_end = 0
        with contextlib.suppress(OSError):
            self._truncate_preallocation()  # If this fails, the next start truncates the segment.
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        if self._directory_fd >= 0:
            os.close(self._directory_fd)
            self._directory_fd = -1
        if self._mark is not None:
            self._mark.close()
            self._mark = None
        self._segment = ""

    @property
    def needs_preallocation(self) -> bool:
        """Whether the open segment has less than half of `PREALLOCATE_BYTES` left, and disk space
        is not low.
        """
        return (
            self._fd >= 0
            and self._file_bytes - self._data_bytes < PREALLOCATE_BYTES // 2
            and not self.low_space_reason
        )

    def extend(self) -> None:
        """Preallocate more space in the open segment if little is left.

        Errors are ignored, since appends extend the file too.
        """
        with self._resize_lock:
            if self.needs_preallocation:
                self._preallocate(PREALLOCATE_STEP_BYTES)

    def _preallocate(self, step_bytes: int = PREALLOCATE_BYTES) -> None:
        # The kernel reports a write-back error once per open file. Use a separate one, so that an error
        # ignored here still reaches the WAL's own descriptor.
        with contextlib.suppress(OSError):
            fd = os.open(os.path.join(self._directory, self._segment), os.O_WRONLY | os.O_CLOEXEC)
            try:
                if self._frame_bytes > LARGE_FRAME_BYTES:
                    self._allocate(fd)
                    file_calls.fdatasync(fd)
                    return
                zeros = bytes(step_bytes)
                for _ in range(PREALLOCATE_BYTES // step_bytes):
                    self._file_bytes += os.pwrite(fd, zeros, self._file_bytes)
                    file_calls.fdatasync(fd)
            finally:
                os.close(fd)

    def _allocate(self, fd: int) -> None:
        """Reserve `PREALLOCATE_BYTES` with fallocate, without writing zeros."""
        try:
            file_calls.posix_fallocate(fd, self._file_bytes, PREALLOCATE_BYTES)
        finally:
            # A failed fallocate may still have extended the file.
            self._file_bytes = max(self._file_bytes, os.fstat(fd).st_size)

    def _open(self, segment: str) -> None:
        self._in_place_end = 0
        self._truncate_preallocation()
        fd = os.open(os.path.join(self._directory, segment), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = fd
        self._segment = segment
        self._data_bytes = self._file_bytes = os.fstat(fd).st_size
        if not self._data_bytes and not self.low_space_reason:
            self._preallocate()

    def _truncate_preallocation(self) -> None:
        """Durably truncate the open segment to its real length. Only the last segment may end in zeros."""
        if self._fd >= 0 and self._file_bytes > self._data_bytes:
            os.ftruncate(self._fd, self._data_bytes)
            file_calls.fsync(self._fd)
            self._file_bytes = self._data_bytes

    def _write_at_end(self, data: bytes) -> None:
        """Write all of `data` after the segment's last frame."""
        written = os.pwrite(self._fd, data, self._data_bytes)
        while written < len(data):
            more = os.pwrite(self._fd, memoryview(data)[written:], self._data_bytes + written)
            if more == 0:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            written += more

    def _roll_back(self, segment: str) -> None:
        """Truncate the open segment to its length before the failed write. Raises `DiskFailedError`."""
        self._in_place_end = 0
        if self._segment != segment:
            return  # The segment could not even be created.
        try:
            with self._resize_lock:
                os.ftruncate(self._fd, self._data_bytes)
                self._file_bytes = self._data_bytes
        except OSError as error:
            raise DiskFailedError(self._describe("truncate", segment, error)) from error

    def _describe(self, action: str, segment: str, error: OSError) -> str:
        return f"{action} of {os.path.join(self._directory, segment)} failed: {error.strerror}"


class NoFiles:
    """A no-op replacement for `WalFiles`, for a node that stores nothing on disk."""

    sync_ns = 0
    needs_preallocation = False
    low_space_reason = ""

    def give_way(self) -> bool:
        """Return False, because no segments are kept."""
        return False

    def release_ballast(self, wanted: int, reason: str) -> bool:
        """Return False, because there is no ballast file."""
        return False

    def refill_ballast(self) -> None:
        """Do nothing."""

    def extend(self) -> None:
        """Do nothing."""

    def append(self, write: WalWrite) -> None:
        """Discard the write."""

    def allow_in_place(self, size_bytes: int) -> None:
        """Do nothing."""

    def append_in_place(self, sequence: int, frame: bytes) -> int | None:
        """Leave the frame to `append`."""
        return None

    def remove(self, segments: Sequence[str]) -> None:
        """Do nothing."""

    def check_path(self) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""
