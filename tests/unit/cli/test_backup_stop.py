"""`comity backup stop` waits for the backup process where it can observe it."""

from __future__ import annotations

import os
import socket
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from comity.cli import backup
from comity.node.runtime.backup_messages import Progress
from comity.ops import backup_control
from comity.system import calls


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
    monkeypatch.setattr(
        backup_control, "time", SimpleNamespace(sleep=lambda _: None, monotonic=count().__next__)
    )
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
    ("newest_ms", "is_complete", "warning"),
    [(0, False, "nothing can be restored"), (1000, False, "later writes are missing"), (1000, True, "")],
)
def test_stop_warns_of_an_incomplete_backup_and_keeps_its_released_exit_code(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    newest_ms: int,
    is_complete: bool,
    warning: str,
) -> None:
    progress = Progress(newest_ms=newest_ms, trouble="snapshots are in progress")
    monkeypatch.setattr(backup, "stop_backup", lambda _: (progress, is_complete))
    backup.stop()
    errors = capsys.readouterr().err
    assert (warning in errors and progress.trouble in errors) if warning else not errors
