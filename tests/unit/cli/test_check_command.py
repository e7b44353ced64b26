"""The output and exit codes of `comity check`."""

import json
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner, Result

from comity.checkers import Recorder, write_history
from comity.cli.check import check

app = typer.Typer()
app.command()(check)


def run(*arguments: str) -> Result:
    return CliRunner().invoke(app, list(arguments))


@pytest.fixture
def linearizable(tmp_path: Path) -> Path:
    recorder = Recorder()
    recorder.invoke(1, "SET", "a", "1")
    recorder.ok(1, "OK")
    recorder.invoke(2, "GET", "a")
    recorder.ok(2, "1")
    write_history(recorder.history(), tmp_path / "good.jsonl")
    return tmp_path / "good.jsonl"


@pytest.fixture
def stale(tmp_path: Path) -> Path:
    recorder = Recorder()
    for value in ("1", "2"):
        recorder.invoke(1, "SET", "a", value)
        recorder.ok(1, "OK")
    recorder.invoke(2, "GET", "a")
    recorder.ok(2, "1")
    write_history(recorder.history(), tmp_path / "stale.jsonl")
    return tmp_path / "stale.jsonl"


def test_a_linearizable_history_is_valid_and_exits_0(linearizable: Path) -> None:
    done = run(str(linearizable))
    assert done.exit_code == 0
    assert "2 operations" in done.output
    assert "strongest model satisfied: linearizable" in done.output


def test_a_stale_read_is_a_violation_and_exits_1(stale: Path) -> None:
    done = run(str(stale))
    assert done.exit_code == 1
    assert "not linearizable" in done.output


def test_findings_that_are_not_shown_are_counted(tmp_path: Path) -> None:
    recorder = Recorder()
    for key in "abcdefg":
        recorder.invoke(1, "GET", key)
        recorder.ok(1, "never written")
    write_history(recorder.history(), tmp_path / "many.jsonl")
    done = run(str(tmp_path / "many.jsonl"), "--model", "linearizable")
    assert "and 3 more: see --html FILE or --json" in done.output


def test_json_output_has_status_and_same_exit_code(linearizable: Path, stale: Path) -> None:
    good, bad = run(str(linearizable), "--json"), run(str(stale), "--json")
    assert json.loads(good.output)["status"] == "valid"
    assert json.loads(bad.output)["status"] == "violation"
    assert (good.exit_code, bad.exit_code) == (0, 1)


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("this is no history\n", "bad.jsonl"),
        ('{"process": 1, "type": "ok", "f": "GET"}\n', "bad.jsonl:1: process 1 completes GET"),
        ('{"process": 1, "type": "done", "f": "GET"}\n', "bad.jsonl:1: not an event"),
        ('{"process": 1, "type": "invoke", "f": "LPUSH", "key": "a"}\n', "LPUSH"),
    ],
)
def test_malformed_history_is_rejected_with_location_and_exits_2(
    tmp_path: Path, content: str, expected: str
) -> None:
    file = tmp_path / "bad.jsonl"
    file.write_text(content)
    done = run(str(file))
    assert done.exit_code == 2
    assert expected in done.output
    as_json = run(str(file), "--json")
    assert as_json.exit_code == 2
    assert json.loads(as_json.output)["status"] == "unusable"


@pytest.mark.parametrize(
    "content",
    [
        "",
        '{"process": 1, "type": "invoke", "f": "GET", "key": "a"}\n',
        '{"process": "nemesis", "type": "info", "f": "kill"}\n',
    ],
)
def test_history_without_completed_operation_exits_4(
    tmp_path: Path, linearizable: Path, stale: Path, content: str
) -> None:
    file = tmp_path / "idle.jsonl"
    file.write_text(content)
    done = run(str(file))
    assert done.exit_code == 4
    assert "untested: nothing was tested" in done.output
    assert "linearizable" not in done.output
    report = json.loads(run(str(file), "--json").output)
    assert (report["status"], report["strongest"]) == ("untested", [])
    assert run(str(file), str(linearizable)).exit_code == 4
    assert run(str(file), str(stale)).exit_code == 1


def test_a_missing_file_and_an_unknown_model_exit_2(tmp_path: Path, linearizable: Path) -> None:
    assert run(str(tmp_path / "absent.jsonl")).exit_code == 2
    done = run(str(linearizable), "--model", "abacus")
    assert done.exit_code == 2
    assert "abacus" in done.output


def test_exceeded_state_limit_is_unknown_and_exits_3(tmp_path: Path) -> None:
    recorder = Recorder()
    for process in range(12):  # The values are prefixes of each other, so the read reveals no order.
        recorder.invoke(process, "append", "a", "ab"[process % 2] * (process % 3 + 1))
    for process in range(12):
        recorder.ok(process)
    recorder.invoke(99, "get", "a")
    recorder.ok(99, "ab" * 11 + "aabb")
    write_history(recorder.history(), tmp_path / "wide.jsonl")
    done = run(str(tmp_path / "wide.jsonl"), "--states", "1")
    assert done.exit_code == 3
    assert "unknown" in done.output
