"""The reserve: given up bit by bit, and made whole only where there is room for more than that."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from comity.server.ballast import SMALL_BYTES, BallastFile

WHOLE = 1 << 20


def test_it_is_given_up_by_halves_and_the_last_of_it_for_small_writes_only(tmp_path: Path) -> None:
    path = tmp_path / "reserve"
    reserve = BallastFile(str(path), WHOLE)
    assert not reserve.shrink(), "there is none yet"
    assert reserve.fill()
    assert path.stat().st_blocks * 512 >= WHOLE
    sizes = []
    while reserve.shrink(SMALL_BYTES + 1):
        sizes.append(path.stat().st_size)
    assert sizes == [WHOLE // 2, WHOLE // 4, WHOLE // 8]
    while reserve.shrink():
        sizes.append(path.stat().st_size)
    assert sizes[3:] == [WHOLE // 16, 0]
    assert reserve.fill()
    assert path.stat().st_size == WHOLE


def test_it_is_made_whole_only_where_as_much_is_free_beside_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reserve = BallastFile(str(tmp_path / "reserve"), WHOLE)
    free = 2 * WHOLE - 4096
    monkeypatch.setattr(os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=free // 4096, f_frsize=4096))
    assert not reserve.fill()
    assert (tmp_path / "reserve").stat().st_size == 0
    free += 4096
    assert reserve.fill()


def test_a_small_disk_has_a_small_reserve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_blocks=256, f_frsize=4096))
    assert BallastFile(str(tmp_path / "reserve")).fill()
    assert (tmp_path / "reserve").stat().st_size == 65536
