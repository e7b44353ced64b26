"""The fallbacks for system calls that macOS lacks."""

import errno
import fcntl
import os
import resource
from pathlib import Path

import pytest

from comity.ops.local.data_dir import register_supervisor, supervisor_pid
from comity.system import calls


def test_linux_calls_the_os_module_directly() -> None:
    assert calls.file_calls is os


@pytest.mark.parametrize(("code", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "plain"])])
def test_full_sync_is_used_where_supported(
    monkeypatch: pytest.MonkeyPatch, code: int, expected: list[str]
) -> None:
    made: list[str] = []

    def full_sync(fd: int, command: int) -> None:
        assert (fd, command) == (7, 51)
        made.append("full")
        if code:
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda fd: made.append("plain"))
    calls.PortableFileCalls().fdatasync(7)
    assert made == expected
    code = errno.EIO
    with pytest.raises(OSError, match="Input/output"):
        calls.PortableFileCalls().fdatasync(7)


def test_allocation_extends_a_file_and_keeps_its_bytes(tmp_path: Path) -> None:
    with (tmp_path / "file").open("wb", buffering=0) as file:
        file.write(b"data")
        calls.PortableFileCalls().posix_fallocate(file.fileno(), 0, calls.ZEROS_PER_WRITE + 9)
        calls.PortableFileCalls().posix_fallocate(file.fileno(), 0, 2)
    assert (tmp_path / "file").read_bytes() == b"data" + bytes(calls.ZEROS_PER_WRITE + 5)


def test_lock_holder_is_found_without_proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PROC", str(tmp_path / "none"))
    with register_supervisor(tmp_path, "redis://127.0.0.1:7001"):
        assert supervisor_pid(tmp_path) == os.getpid()
    assert supervisor_pid(tmp_path) == 0


def test_open_file_limit_stops_below_an_unreported_maximum(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_limit(kind: int, limits: tuple[int, int]) -> None:
        if limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert 8_000 < calls.raise_open_file_limit(10_704) <= 10_240
    assert calls.file_limits(0) == (None, 256)
