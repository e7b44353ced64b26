"""The ballast file is released in steps, and refilled only when the disk has ample free space."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from comity.server.disk.ballast import SMALL_WRITE_BYTES, BallastFile

FULL_BYTES = 1 << 20


def test_ballast_shrinks_by_halves_and_keeps_last_part_for_small_writes(tmp_path: Path) -> None:
    path = tmp_path / "reserve"
    ballast = BallastFile(str(path), FULL_BYTES)
    assert not ballast.shrink(), "the ballast file does not exist yet"
    assert ballast.fill()
    assert path.stat().st_blocks * 512 >= FULL_BYTES
    sizes = []
    while ballast.shrink(SMALL_WRITE_BYTES + 1):
        sizes.append(path.stat().st_size)
    assert sizes == [FULL_BYTES // 2, FULL_BYTES // 4, FULL_BYTES // 8]
    while ballast.shrink():
        sizes.append(path.stat().st_size)
    assert sizes[3:] == [FULL_BYTES // 16, 0]
    assert ballast.fill()
    assert path.stat().st_size == FULL_BYTES


def test_ballast_refills_only_when_twice_its_size_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ballast = BallastFile(str(tmp_path / "reserve"), FULL_BYTES)
    free = 2 * FULL_BYTES - 4096
    monkeypatch.setattr(os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=free // 4096, f_frsize=4096))
    assert not ballast.fill()
    assert (tmp_path / "reserve").stat().st_size == 0
    free += 4096
    assert ballast.fill()


def test_small_disk_gets_small_ballast(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_blocks=256, f_frsize=4096))
    assert BallastFile(str(tmp_path / "reserve")).fill()
    assert (tmp_path / "reserve").stat().st_size == 65536
