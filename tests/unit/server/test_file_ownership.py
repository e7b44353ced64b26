"""Commands that replace files keep their owner and mode, and a key service that is down stops no restart."""

import asyncio
import os
import re
import tempfile
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest
import typer

import comity
from comity.cli import encryption_keys
from comity.server.config import ServerConfig
from comity.server.encryption import DataKeys, load_master_key
from comity.server.errors import EXIT_FAILURE, EXIT_USAGE, SettingsError
from comity.server.node import Node
from comity.server.pki_dir import create_pki_directory
from comity.system.files import hand_over, replace_file, replacing

SERVICE, GROUP = 65534, 65533
SOURCE = Path(comity.__file__).parent
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


def access(path: Path) -> tuple[int, int, int]:
    found = path.lstat()
    return found.st_uid, found.st_gid, found.st_mode & 0o777


def rotate_data_key(directory: Path) -> Callable[[], object]:
    DataKeys(str(directory), "env:MASTER_KEY", created=True)
    return DataKeys(str(directory), "env:MASTER_KEY", created=False).rotate


def renew_and_revoke(directory: Path) -> Callable[[], object]:
    pki, _ = create_pki_directory(directory / "pki", "test", {1: ["localhost"]})
    return lambda: (pki.renew(100_000), pki.issue_node(2, ["localhost"]), pki.revoke("node 1"))


@pytest.mark.slow
@as_root
@pytest.mark.parametrize("prepare", [rotate_data_key, renew_and_revoke])
def test_root_leaves_the_files_of_a_service_to_the_service(tmp_path, monkeypatch, prepare):
    monkeypatch.setenv("MASTER_KEY", "ab" * 32)
    change = prepare(tmp_path)
    for path in (tmp_path, *tmp_path.rglob("*")):
        os.chown(path, SERVICE, GROUP)
        path.chmod(0o750 if path.is_dir() else 0o640)
    before = {path: (access(path), path.stat().st_ino) for path in tmp_path.rglob("*")}
    change()
    assert any(path.stat().st_ino != inode for path, (_, inode) in before.items())
    assert all(access(path) == kept for path, (kept, _) in before.items())
    assert {access(path)[:2] for path in tmp_path.rglob("*")} == {(SERVICE, GROUP)}


@pytest.mark.slow
@as_root
@pytest.mark.parametrize(
    ("folder_mode", "before", "owner", "is_refused"),
    [
        (0o755, (0, 0, 0o600), SERVICE, False),
        (0o755, (0, GROUP, 0o640), 0, False),
        (0o700, (0, 0, 0o600), SERVICE, True),
        (0o755, (7, 7, 0o600), 7, True),
    ],
)
def test_master_key_that_root_rotates_to_is_readable_by_the_service_or_is_refused(
    tmp_path, monkeypatch, capsys, folder_mode, before, owner, is_refused
):
    monkeypatch.setenv("MASTER_KEY", "ab" * 32)
    os.chown(tmp_path, SERVICE, GROUP)
    DataKeys(str(tmp_path), "env:MASTER_KEY", created=True)
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # Only root can enter `tmp_path`.
        key = Path(folder, "new.key")
        key.write_text("cd" * 32)
        os.chown(key, *before[:2])
        key.chmod(before[2])
        key.parent.chmod(folder_mode)
        with pytest.raises(typer.Exit) if is_refused else nullcontext():
            encryption_keys.change(tmp_path, "env:MASTER_KEY", f"file:{key}")
        DataKeys(str(tmp_path), "env:MASTER_KEY" if is_refused else f"file:{key}", created=False)
        assert access(key) == (owner, *before[1:])
    assert ("cannot read" in capsys.readouterr().err) == is_refused


@pytest.mark.slow
@as_root
def test_data_directory_that_root_has_opened_belongs_to_the_service(tmp_path):
    os.chown(tmp_path, SERVICE, GROUP)
    node = Node(ServerConfig(data=str(tmp_path)), lambda *_, **__: None)
    node.open_offline()
    asyncio.run(node.close())
    assert {access(path)[:2] for path in tmp_path.rglob("*")} == {(SERVICE, GROUP)}


def test_new_file_is_private_and_a_replaced_one_keeps_its_mode(tmp_path):
    path = tmp_path / "file"
    path.with_name("file.new").symlink_to(tmp_path / "elsewhere")
    replace_file(path, b"1")
    assert access(path)[2] == 0o600
    path.chmod(0o664)
    replace_file(path, b"2")
    assert (access(path)[2], path.read_bytes(), os.listdir(tmp_path)) == (0o664, b"2", ["file"])


@pytest.mark.slow
@as_root
def test_file_stays_as_it_is_if_its_owner_cannot_be_kept(tmp_path, monkeypatch):
    def refuse(*_: int) -> None:
        raise PermissionError

    path = tmp_path / "file"
    replace_file(path, b"old")
    os.chown(path, SERVICE, GROUP)
    monkeypatch.setattr(os, "fchown", refuse)
    with pytest.raises(PermissionError):
        replace_file(path, b"new")
    assert (path.read_bytes(), os.listdir(tmp_path)) == (b"old", ["file"])
    os.chown(path, 0, GROUP)
    path.chmod(0o660)
    replace_file(path, b"new")
    assert access(path) == (0, os.getegid(), 0o600)


@pytest.mark.slow
@as_root
def test_export_by_root_is_not_given_to_the_owner_of_the_directory(tmp_path):
    os.chown(tmp_path, SERVICE, GROUP)
    with replacing(tmp_path / "dump.rdb", for_directory_owner=False):
        pass
    assert access(tmp_path / "dump.rdb")[0] == 0


@pytest.mark.slow
@as_root
def test_hand_over_reaches_every_file_and_follows_no_link(tmp_path):
    home, outside = tmp_path / "home", tmp_path / "outside"
    (home / "state").mkdir(parents=True)
    outside.touch()
    (home / "state" / "CURRENT").touch()
    (home / "link").symlink_to(outside)
    os.chown(home, SERVICE, GROUP)
    hand_over(home, home)
    assert {access(path)[:2] for path in home.rglob("*")} == {(SERVICE, GROUP)}
    assert access(outside)[0] == 0


@pytest.mark.slow
def test_only_one_module_renames_a_file_over_another():
    pattern = re.compile(r"os\.replace\(|draft\.replace\(")
    found = [path for path in SOURCE.rglob("*.py") if pattern.search(path.read_text(encoding="utf-8"))]
    # The agent runs on hosts that may have no comity to import.
    assert sorted(found) == [SOURCE / "ops/deploy/remote/agent_program.py", SOURCE / "system" / "files.py"]


@pytest.mark.parametrize(
    ("source", "code"),
    [
        ("command:false", EXIT_FAILURE),
        ("command:true", EXIT_FAILURE),
        ("command:/no/such/program", EXIT_USAGE),
        ("command:", EXIT_USAGE),
        ("file:/no/such/file", EXIT_USAGE),
    ],
)
def test_only_a_key_command_that_ran_and_failed_is_worth_a_restart(source, code):
    with pytest.raises(SettingsError) as failure:
        load_master_key(source)
    assert failure.value.code == code
    unit = (Path(__file__).parents[3] / "deploy/systemd/comity.service").read_text()
    assert re.findall("RestartPreventExitStatus=(.*)", unit) == [str(EXIT_USAGE)]
