"""WAL segment files: a write to a full disk is rolled back and retryable, and other I/O errors are fatal."""

import errno
import itertools
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from comity.formats.wal import segment_name
from comity.node.runtime.turn import WalWrite
from comity.node.storage.kept_segments import KeepLimits, KeptSegments
from comity.server.disk.ballast import BallastFile
from comity.server.disk.segment_store import FileSegmentStore
from comity.server.disk.wal_files import (
    LARGE_FRAME_BYTES,
    PREALLOCATE_BYTES,
    PREALLOCATE_STEP_BYTES,
    DiskFailedError,
    DiskFullError,
    WalFiles,
)
from comity.system.calls import file_calls


def wal_write(data: bytes, segment: str = "1.wal") -> WalWrite:
    return WalWrite(1, segment, data, creates=False)


class SmallDisk:
    """A fake `os.pwrite` that raises ENOSPC after `room` bytes."""

    def __init__(self, room: int) -> None:
        self.room = room
        self.real = os.pwrite

    def __call__(self, fd: int, data: bytes | memoryview, offset: int) -> int:
        if not self.room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = self.real(fd, bytes(data[: self.room]), offset)
        self.room -= written
        return written


def test_appends_continue_across_segments_and_restarts(tmp_path: Path) -> None:
    files = WalFiles(str(tmp_path))
    files.append(wal_write(b"one"))
    files.append(wal_write(b"two"))
    files.append(wal_write(b"three", "2.wal"))
    files.close()
    files = WalFiles(str(tmp_path))
    files.append(wal_write(b"four", "2.wal"))
    files.remove(("1.wal", "0.wal"))
    files.close()
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"2.wal": b"threefour"}


def test_write_to_full_disk_is_rolled_back_and_retryable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = WalFiles(str(tmp_path))
    files.append(wal_write(b"kept"))
    disk = SmallDisk(5)
    monkeypatch.setattr(os, "pwrite", disk)
    for _ in range(2):
        disk.room = 5
        with pytest.raises(DiskFullError, match=r"1\.wal failed: No space left"):
            files.append(wal_write(b"0123456789"))
        assert (tmp_path / "1.wal").read_bytes() == b"kept"
    disk.room = 100
    files.append(wal_write(b"0123456789"))
    assert (tmp_path / "1.wal").read_bytes() == b"kept0123456789"
    files.close()


def with_kept_segments(home: Path) -> tuple[WalFiles, KeptSegments]:
    kept = KeptSegments(FileSegmentStore(str(home), str(home / "kept")), 1)
    kept.limits = KeepLimits(now_ms=5000, max_bytes=99, max_age_ms=99, useful_bytes=99)
    files = WalFiles(str(home), kept=kept)
    for sequence in (1, 2, 3):
        files.append(wal_write(b"data", segment_name(sequence)))
    files.remove([segment_name(1), segment_name(2)])
    return files, kept


def test_restart_finds_the_age_of_kept_segments_and_deletes_those_of_a_replaced_wal(tmp_path: Path) -> None:
    files, kept = with_kept_segments(tmp_path)
    files.close()
    (tmp_path / "kept" / "stray.wal").touch()
    assert list(KeptSegments(kept.store, 2).files) == [(1, 4, 5000)]
    assert [kept.store.read(segment_name(each), 1, 9) for each in (1, 2, 3)] == [b"ata", b"", b"ata"]


def test_segment_that_cannot_be_kept_is_deleted(tmp_path: Path) -> None:
    (tmp_path / "kept").touch()
    with_kept_segments(tmp_path)[0].close()
    assert sorted(os.listdir(tmp_path)) == [segment_name(3), "kept"]


def test_segments_of_a_wal_on_another_disk_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def rename(*_: object) -> None:
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    monkeypatch.setattr(os, "rename", rename)
    files, kept = with_kept_segments(tmp_path)
    files.close()
    assert sorted(kept.store.list_kept()) == [(1, 4, 5000), (2, 4, 5000)]
    assert sorted(os.listdir(tmp_path)) == [segment_name(3), "kept"]


def test_write_to_full_disk_deletes_kept_segments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (files, kept), full = with_kept_segments(tmp_path), SmallDisk(0)
    assert kept.size_bytes == 8
    monkeypatch.setattr(os, "pwrite", lambda *args: full(*args) if kept.files else full.real(*args))
    files.append(wal_write(b"more", segment_name(3)))
    assert not kept.store.list_kept()
    assert not files.low_space_reason
    files.close()


def test_write_to_full_disk_uses_ballast_until_exhausted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SmallDisk(0)
    given: list[int] = []

    class FakeBallast:
        """A fake ballast file that can free space twice."""

        def shrink(self, wanted: int) -> bool:
            given.append(wanted)
            disk.room = 8 if len(given) < 3 else 0
            return len(given) < 3

        def fill(self) -> bool:
            return True

    files = WalFiles(str(tmp_path), cast("BallastFile", FakeBallast()))
    files.append(wal_write(b"kept"))
    monkeypatch.setattr(os, "pwrite", disk)
    files.append(wal_write(b"01234567"))
    assert "No space left" in files.low_space_reason
    files.append(wal_write(b"89"))
    with pytest.raises(DiskFullError):
        files.append(wal_write(b"and more"))
    assert given == [8, 2, 8]
    assert (tmp_path / "1.wal").read_bytes() == b"kept0123456789"
    files.refill_ballast()
    assert not files.low_space_reason
    files.close()


def test_enospc_from_fdatasync_rolls_back_whole_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = WalFiles(str(tmp_path))
    files.append(wal_write(b"kept"))
    with monkeypatch.context() as failing:

        def full(fd: int) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        failing.setattr(os, "fdatasync", full)
        with pytest.raises(DiskFullError):
            files.append(wal_write(b"0123456789"))
    assert (tmp_path / "1.wal").read_bytes() == b"kept"
    files.append(wal_write(b"0123456789"))
    assert (tmp_path / "1.wal").read_bytes().rstrip(b"\0") == b"kept0123456789"
    files.close()


def test_emfile_on_opening_segment_is_retryable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = WalFiles(str(tmp_path))
    files.append(wal_write(b"one"))
    with monkeypatch.context() as failing:

        def none_left(*_: object) -> int:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

        failing.setattr(os, "open", none_left)
        with pytest.raises(DiskFullError, match="Too many open files"):
            files.append(wal_write(b"two", "2.wal"))
    files.append(wal_write(b"two", "2.wal"))
    files.close()
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"1.wal": b"one", "2.wal": b"two"}


class FillingDisk:
    """Fails every system call that needs space after the first `calls_left`, and records what is durable."""

    def __init__(self, patch: pytest.MonkeyPatch, folder: Path, calls_left: int) -> None:
        self.folder, self.calls_left = folder, calls_left
        self.names: list[str] = []
        self.contents: dict[int, bytes] = {}
        write = os.pwrite
        for owner, name, call in (
            (os, "open", os.open),
            (os, "pwrite", lambda fd, data, offset: write(fd, data[:4], offset)),
            (file_calls, "fsync", self.sync),
            (file_calls, "fdatasync", self.sync),
        ):
            patch.setattr(owner, name, partial(self.call, call))

    def call(self, function: Callable[..., object], *arguments: object) -> object:
        self.calls_left -= 1
        if self.calls_left < 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return function(*arguments)

    def sync(self, fd: int) -> None:
        inode = os.fstat(fd).st_ino
        if inode == self.folder.stat().st_ino:
            self.names = sorted(os.listdir(self.folder))
        for path in self.folder.iterdir():
            if path.stat().st_ino == inode:
                self.contents[inode] = path.read_bytes()

    def after_power_cut(self) -> bytes:
        segments = [self.contents[(self.folder / name).stat().st_ino] for name in self.names]
        return b"".join(segments).rstrip(b"\0")


@pytest.mark.slow
def test_disk_that_fills_at_any_system_call_loses_no_append(tmp_path: Path) -> None:
    writes = [
        WalWrite(1, "1.wal", b"a", creates=True),
        WalWrite(2, "1.wal", b"b", creates=False),
        WalWrite(3, "2.wal", b"in pieces", creates=True),
        WalWrite(4, "2.wal", b"and more", creates=False),
        WalWrite(5, "3.wal", b"c", creates=True),
    ]
    for count in itertools.count():
        (folder := tmp_path / str(count)).mkdir()
        files, acknowledged, was_full = WalFiles(str(folder)), b"", False
        with pytest.MonkeyPatch.context() as patch:
            disk = FillingDisk(patch, folder, count)
            for write in writes:
                try:
                    files.append(write)
                except DiskFullError:
                    disk.calls_left, was_full = 1000, True
                    files.append(write)
                acknowledged += write.data
                assert disk.after_power_cut() == acknowledged
            files.close()
        if not was_full:
            break
    assert count > 20


def test_write_that_makes_no_progress_is_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files, results = WalFiles(str(tmp_path)), iter([2, *[0] * 100])
    files.append(wal_write(b"kept"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda *_: next(results))
        with pytest.raises(DiskFullError):
            files.append(wal_write(b"more"))
    files.close()


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_io_error_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    def broken(*_: object) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    files = WalFiles(str(tmp_path))
    monkeypatch.setattr(os, call, broken)
    with pytest.raises(DiskFailedError, match="Input/output error"):
        files.append(wal_write(b"x"))
    files.close()


def test_failed_rollback_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    files = WalFiles(str(tmp_path))
    files.append(wal_write(b"kept"))
    monkeypatch.setattr(os, "pwrite", SmallDisk(2))
    monkeypatch.setattr(os, "ftruncate", broken)
    with pytest.raises(DiskFailedError, match="truncate"):
        files.append(wal_write(b"0123456789"))
    files.close()


class FailedWriteBack:
    """A fake `os.fdatasync` that, like Linux, reports a writeback error once per open file."""

    def __init__(self) -> None:
        self.failures = 0
        self.reported: dict[int, int] = {}
        self.real = os.fdatasync

    def __call__(self, fd: int) -> None:
        if self.reported.get(fd, 0) < self.failures:
            self.reported[fd] = self.failures
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self.real(fd)


def test_writeback_error_during_preallocation_fails_next_append(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FailedWriteBack()
    monkeypatch.setattr(os, "fdatasync", disk)
    files = WalFiles(str(tmp_path))
    files.append(wal_write(bytes(PREALLOCATE_BYTES)))
    assert files.needs_preallocation
    disk.failures = 1
    files.extend()
    with pytest.raises(DiskFailedError):
        files.append(wal_write(b"not durable"))


def test_preallocation_is_truncated_when_its_sync_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = WalFiles(str(tmp_path))
    files.append(wal_write(bytes(PREALLOCATE_BYTES)))
    room = tmp_path / "1.wal"
    with monkeypatch.context() as failing:

        def full(fd: int) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        failing.setattr(os, "fdatasync", full)
        files.extend()
    files.append(wal_write(b"next", "2.wal"))
    assert room.stat().st_size == PREALLOCATE_BYTES, "only the last segment may end in zeros"


def test_extend_syncs_the_zeros_in_small_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files, sizes = WalFiles(str(tmp_path)), [PREALLOCATE_BYTES]
    files.append(wal_write(bytes(PREALLOCATE_BYTES - 5)))
    files.append(wal_write(b"small"))
    monkeypatch.setattr(os, "fdatasync", lambda fd: sizes.append(os.fstat(fd).st_size))
    files.extend()
    assert sizes == list(range(PREALLOCATE_BYTES, 2 * PREALLOCATE_BYTES + 1, PREALLOCATE_STEP_BYTES))


def test_repeated_extend_preallocates_once(tmp_path: Path) -> None:
    files = WalFiles(str(tmp_path))
    files.append(wal_write(bytes(PREALLOCATE_BYTES)))
    for _ in range(5):
        files.extend()
    assert (tmp_path / "1.wal").stat().st_size == 2 * PREALLOCATE_BYTES


@pytest.mark.slow
def test_preallocation_uses_fallocate_only_after_large_frames(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = WalFiles(str(tmp_path))
    reserved: list[int] = []
    reserve = os.posix_fallocate

    def noted(fd: int, offset: int, length: int) -> None:
        reserved.append(offset)
        reserve(fd, offset, length)

    monkeypatch.setattr(os, "posix_fallocate", noted)
    files.append(wal_write(b"small"))
    files.append(wal_write(b"x" * (PREALLOCATE_BYTES - 5)))
    files.extend()
    assert reserved == [PREALLOCATE_BYTES]
    for _ in range(PREALLOCATE_BYTES // LARGE_FRAME_BYTES * 2):
        files.append(wal_write(b"y" * (LARGE_FRAME_BYTES // 2)))
    files.extend()
    assert reserved == [PREALLOCATE_BYTES]
    files.close()
    assert (tmp_path / "1.wal").stat().st_size == 2 * PREALLOCATE_BYTES


def test_partial_fallocate_is_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = WalFiles(str(tmp_path))
    files.append(wal_write(bytes(PREALLOCATE_BYTES)))
    reserve = os.posix_fallocate
    with monkeypatch.context() as failing:

        def half(fd: int, offset: int, length: int) -> None:
            reserve(fd, offset, length // 2)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        failing.setattr(os, "posix_fallocate", half)
        files.extend()
    files.append(wal_write(b"next", "2.wal"))
    assert (tmp_path / "1.wal").stat().st_size == PREALLOCATE_BYTES, "only the last segment may end in zeros"


def test_appends_in_place_stay_within_their_allowance_and_segment(tmp_path: Path) -> None:
    files = WalFiles(str(tmp_path), mark=str(tmp_path / "mark"))
    files.append(wal_write(b"one"))
    assert files.append_in_place(2, b"two") is None
    files.allow_in_place(8)
    assert files.append_in_place(2, b"two") is not None
    assert files.append_in_place(3, b"too long") is None
    assert int((tmp_path / "mark").read_bytes()) == 2
    files.append(wal_write(b"three", "2.wal"))
    assert files.append_in_place(4, b"4") is None
    files.allow_in_place(2 * PREALLOCATE_BYTES)
    assert files.append_in_place(4, bytes(PREALLOCATE_BYTES)) is None
    files.close()
    assert [(tmp_path / name).read_bytes() for name in ("1.wal", "2.wal")] == [b"onetwo", b"three"]


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_failed_append_in_place_is_rolled_back_or_fatal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    files = WalFiles(str(tmp_path))
    files.append(wal_write(b"one"))
    files.allow_in_place(100)
    with monkeypatch.context() as patch:
        patch.setattr(os if call == "pwrite" else file_calls, call, fail)
        if code == errno.EIO:
            with pytest.raises(DiskFailedError):
                files.append_in_place(2, b"two")
        else:
            assert files.append_in_place(2, b"two") is None
            assert (tmp_path / "1.wal").read_bytes() == b"one"
    if code == errno.ENOSPC:
        assert files.append_in_place(2, b"two") is None
        files.append(wal_write(b"two"))
        assert (tmp_path / "1.wal").read_bytes() == b"onetwo"
    files.close()


@pytest.mark.parametrize("fate", ["deleted", "moved", "replaced"])
def test_open_segment_that_has_lost_its_path_is_a_disk_failure(tmp_path: Path, fate: str) -> None:
    (folder := tmp_path / "wal").mkdir()
    files = WalFiles(str(folder))
    files.check_path()
    files.append(wal_write(b"one"))
    files.append(wal_write(b"two", "2.wal"))
    files.remove(["1.wal"])
    files.check_path()
    if fate == "moved":
        folder.rename(tmp_path / "elsewhere")
    else:
        (folder / "2.wal").unlink()
    if fate == "replaced":
        (folder / "2.wal").write_bytes(b"two")
    with pytest.raises(DiskFailedError, match="was deleted, moved or replaced"):
        files.check_path()
    files.close()
