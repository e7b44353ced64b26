"""`comity backup stop` fails if writes are missing, and waits for a backup process on the same host."""

import os
import re
import socket
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer

from comity.cli import backup
from comity.node.runtime.messages.backup import Progress
from comity.ops import backup_control
from comity.system import calls, polling


@pytest.fixture(autouse=True)
def backup_has_started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup, "retire_missing_backup", lambda _: False)


@pytest.mark.parametrize(
    ("host", "polls_until_exit", "exits"),
    [(socket.gethostname(), 3, True), (socket.gethostname(), 1000, False), ("elsewhere.invalid", 0, False)],
    ids=["local", "stuck", "remote"],
)
def test_stop_waits_for_the_process_or_says_that_it_may_be_running(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    host: str,
    polls_until_exit: int,
    exits: bool,
) -> None:
    progress, polls = Progress(process=f"{os.getpid() + 1} on {host}"), count()
    monkeypatch.setattr(backup, "stop_backup", lambda _: (progress, True))
    monkeypatch.setattr(backup_control, "is_running", lambda _: next(polls) < polls_until_exit)
    monkeypatch.setattr(polling, "time", SimpleNamespace(sleep=lambda _: None, monotonic=count().__next__))
    backup.stop()
    assert ("may still be running" not in capsys.readouterr().err) == exits
    assert not exits or next(polls) > polls_until_exit


@pytest.mark.parametrize(("state", "running"), [("S", True), ("Z", False)])
def test_zombie_process_is_not_running(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, state: str, running: bool
) -> None:
    process = os.getpid()
    (tmp_path / str(process)).mkdir()
    (tmp_path / f"{process}/stat").write_text(f"{process} (a) b) {state} 1 1")
    monkeypatch.setattr(calls, "PROC", str(tmp_path))
    assert calls.is_running(process) == running


@pytest.mark.parametrize(
    ("progress", "is_complete", "text"),
    [
        (Progress(trouble="snapshots are in progress"), False, "nothing can be restored .*snapshots are in"),
        (Progress(newest_ms=1000, waiting_bytes=7), False, "writes after 1970-01-01 00:00:01.000 .* 7 bytes"),
        (Progress(damage="x was deleted"), False, "cannot be restored .*x was deleted"),
        (Progress(newest_ms=1000, warning="keyspace k may miss"), True, "keyspace k may miss"),
        (Progress(newest_ms=1000, refuted="x is corrupt"), True, "test restore failed .*x is corrupt"),
    ],
)
def test_stop_fails_and_says_what_is_missing(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    progress: Progress,
    is_complete: bool,
    text: str,
) -> None:
    monkeypatch.setattr(backup, "stop_backup", lambda _: (progress, is_complete))
    with pytest.raises(typer.Exit) as ended:
        backup.stop()
    assert ended.value.exit_code == 1
    assert re.search(text, capsys.readouterr().err)
