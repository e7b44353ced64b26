"""A backup that a command cannot see is not said not to exist."""

import socket

import pytest
import typer

from comity.backup import targets
from comity.backup.format import WHOLE, PackName
from comity.cli import backup
from comity.node.runtime.messages.backup import Progress
from comity.ops import backup_control

HERE = socket.gethostname()


def error_of(capsys, place):
    with pytest.raises(typer.Exit):
        backup.status(place, url="the cluster")
    text = capsys.readouterr().err
    assert "start one" not in text
    return text


@pytest.mark.parametrize(
    ("target", "host", "text"),
    [
        (None, "", f"on this host ({HERE})"),
        ("", "far", "run the command on far"),
        ("", HERE, "the objects were deleted"),
        ("s3://bucket", "far", "writes to s3://bucket"),
    ],
)
def test_empty_directory_is_explained_by_the_running_backup(
    monkeypatch, capsys, tmp_path, target, host, text
):
    place = tmp_path.as_uri()
    progress = None if target is None else Progress(target or place, f"7 on {host}")
    monkeypatch.setattr(backup_control, "backup_progress", lambda _: progress)
    assert text in error_of(capsys, place)


def test_denied_directory_names_the_account_the_host_and_the_owner(monkeypatch, capsys, tmp_path):
    def deny(path, *_):
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr("os.geteuid", lambda: 54321)
    with monkeypatch.context() as patch:
        patch.setattr(targets.Path, "open", deny)
        text = error_of(capsys, tmp_path.as_uri())
    assert f"account 54321 on {HERE}; {tmp_path} belongs to " in text


def test_parent_of_backups_names_the_folders_that_hold_them(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(backup_control, "backup_progress", lambda _: None)
    for folder, name in (("comity", PackName("run", 2, 1, 1700000000000, WHOLE)), ("shoes", "label")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / str(name)).touch()
    assert error_of(capsys, tmp_path.as_uri()).rstrip().endswith(f"but there is one in {tmp_path}/comity")
