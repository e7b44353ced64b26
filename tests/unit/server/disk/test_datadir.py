"""The identity, lock and WAL segments of a data directory."""

import asyncio
import json
import os
from pathlib import Path

import pytest

from comity.formats import wal
from comity.server.config import ServerConfig
from comity.server.disk.datadir import Bootstrap, DataDirectory, lock_holder, read_bootstrap
from comity.server.errors import CorruptDataError, DataDirectoryError
from comity.server.node import Node


def test_directory_keeps_its_identity_when_reopened(tmp_path: Path) -> None:
    first = DataDirectory(str(tmp_path / "a" / "b"), "comity", 1)
    assert first.name
    first.close()
    again = DataDirectory(str(tmp_path / "a" / "b"), "comity", 1)
    assert again.name == first.name
    assert again.name == first.name != DataDirectory(str(tmp_path / "c"), "comity", 1).name
    assert again.segments() == []
    again.close()


def test_locked_directory_is_rejected_with_holder_pid(tmp_path: Path) -> None:
    held = DataDirectory(str(tmp_path), "comity", 1)
    with pytest.raises(DataDirectoryError, match=r"in use by process \d+"):
        DataDirectory(str(tmp_path), "comity", 1)
    held.close()
    DataDirectory(str(tmp_path), "comity", 1).close()


def test_lock_holder_ignores_stale_pid(tmp_path: Path) -> None:
    assert lock_holder(str(tmp_path)) == 0
    held = DataDirectory(str(tmp_path), "comity", 1)
    assert lock_holder(str(tmp_path)) == os.getpid()
    held.close()
    assert (tmp_path / "lock").read_text() == ""
    (tmp_path / "lock").write_text(
        f"{os.getpid()}\n"
    )  # A killed node left its PID, which this process now has.
    assert lock_holder(str(tmp_path)) == 0


def test_directory_keeps_first_bootstrap_settings(tmp_path: Path) -> None:
    path = str(tmp_path)
    assert read_bootstrap(path, 1) is None
    began = Bootstrap("1=a:1/a:2,2=b:1/b:2", joining=False)
    DataDirectory(path, "comity", 1, began).close()
    DataDirectory(path, "comity", 1, Bootstrap("1=a:1/", joining=True)).close()
    assert read_bootstrap(path, 1) == began
    # A directory from an earlier version has no bootstrap settings, and records those of its next start.
    (tmp_path / "identity.json").write_text('{"format": 1, "cluster": "comity", "node": 1, "name": "n"}')
    assert read_bootstrap(path, 1) is None
    DataDirectory(path, "comity", 1, began).close()
    assert read_bootstrap(path, 1) == began
    assert json.loads((tmp_path / "identity.json").read_text())["name"] == "n"


@pytest.mark.parametrize(("cluster", "node"), [("comity", 2), ("other", 1)])
def test_directory_of_another_node_is_rejected_and_unlocked(tmp_path: Path, cluster: str, node: int) -> None:
    DataDirectory(str(tmp_path), "comity", 1).close()
    with pytest.raises(DataDirectoryError, match="belongs to node 1 of cluster 'comity'"):
        DataDirectory(str(tmp_path), cluster, node)
    DataDirectory(str(tmp_path), "comity", 1).close()


def test_newer_format_is_rejected(tmp_path: Path) -> None:
    DataDirectory(str(tmp_path), "comity", 1).close()
    (tmp_path / "identity.json").write_text(json.dumps({"format": 99, "cluster": "comity", "node": 1}))
    with pytest.raises(DataDirectoryError, match="has format 99; this version of comity reads"):
        DataDirectory(str(tmp_path), "comity", 1)


@pytest.mark.parametrize("text", ["", "{", "[]", '{"format": 1}'])
def test_corrupt_identity_is_rejected_with_expected_content(tmp_path: Path, text: str) -> None:
    DataDirectory(str(tmp_path), "comity", 1).close()
    (tmp_path / "identity.json").write_text(text)
    with pytest.raises(CorruptDataError, match='"cluster": "comity", "node": 1'):
        DataDirectory(str(tmp_path), "comity", 1)


def test_directory_with_foreign_files_is_rejected_and_unchanged(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("x")
    with pytest.raises(DataDirectoryError, match=r"holds thesis\.tex and no identity\.json"):
        DataDirectory(str(tmp_path), "comity", 1)
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.tex"]


def test_segments_are_listed_oldest_first_and_foreign_file_is_rejected(tmp_path: Path) -> None:
    directory = DataDirectory(str(tmp_path), "comity", 1)
    for number in (10, 2):
        (tmp_path / "wal" / f"{number:020d}.wal").write_bytes(b"%d" % number)
    assert directory.segments() == [(f"{2:020d}.wal", b"2"), (f"{10:020d}.wal", b"10")]
    assert directory.truncate(f"{10:020d}.wal", 1) == 1
    assert (tmp_path / "wal" / f"{10:020d}.wal").read_bytes() == b"1"
    (tmp_path / "wal" / "notes").write_text("x")
    with pytest.raises(DataDirectoryError, match="notes is not a log segment"):
        directory.segments()
    directory.close()


def test_directory_with_only_its_identity_left_gets_a_new_name(tmp_path: Path) -> None:
    first = DataDirectory(str(tmp_path), "comity", 1)
    first.close()
    os.rmdir(first.wal_path)
    os.rmdir(first.state_path)
    second = DataDirectory(str(tmp_path), "comity", 1)
    second.close()
    third = DataDirectory(str(tmp_path), "comity", 1)
    third.close()
    assert first.name != second.name == third.name


def test_recovery_syncs_the_last_segment_without_a_torn_end(tmp_path: Path, monkeypatch) -> None:
    directory = DataDirectory(str(tmp_path), "comity", 1)
    directory.close()
    segment = tmp_path / "wal" / wal.segment_name(1)
    segment.write_bytes(wal.encode_frame(1, []))
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    node = Node(ServerConfig(data=str(tmp_path)), lambda *_, **__: None)
    node.open_offline()
    asyncio.run(node.close())
    assert {segment.stat().st_ino, segment.parent.stat().st_ino} <= set(synced)


def test_data_without_its_identity_is_not_taken_for_foreign_files(tmp_path: Path) -> None:
    DataDirectory(str(tmp_path), "comity", 1).close()
    (tmp_path / "state").mkdir(exist_ok=True)
    (tmp_path / "identity.json").unlink()
    with pytest.raises(DataDirectoryError) as raised:
        DataDirectory(str(tmp_path), "comity", 1)
    assert "put it back" in raised.value.remedy


def test_missing_permission_is_not_answered_by_a_rebuild(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    directory = DataDirectory(str(tmp_path), "comity", 1)
    monkeypatch.setattr(directory, "segment_names", lambda: ["1.wal"])
    monkeypatch.setattr("comity.server.disk.datadir.open", deny, raising=False)
    with pytest.raises(DataDirectoryError) as raised:
        directory.segments()
    directory.close()
    assert raised.value.remedy == "check the disk and this user's permissions"
