"""`comity demo` and short `comity chaos` runs, with real processes and faults."""

import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest
from tests.support.chaos_command import comity
from tests.support.cli_output import run_in_process

from comity.checkers import check_history, read_history
from comity.learn import demo

pytestmark = pytest.mark.slow

tools = shutil.which("ip") and shutil.which("iptables")
can_cut = sys.platform.startswith("linux") and os.geteuid() == 0 and tools


@pytest.fixture(autouse=True)
def _own_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Redirect the files that a failing run keeps into the test's temporary directory."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    yield
    for kept in tmp_path.glob("comity-cluster-*"):
        shutil.rmtree(kept, ignore_errors=True)


def test_demo_passes_in_under_a_minute(tmp_path: Path) -> None:
    history, picture = tmp_path / "history.jsonl", tmp_path / "docs" / "demo.svg"
    done = comity("demo", "--history", str(history), "--picture", str(picture), timeout_s=60)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "all accounted for" in done.stdout
    assert "linearizable" in done.stdout
    assert "replicas are equal" in done.stdout
    recorded = read_history(history)
    assert [event.f for _, event in recorded.faults] == ["kill -9", "pause"]
    assert recorded.outcomes()["ok"] > 500
    assert check_history(recorded).valid
    assert not list(tmp_path.glob("comity-cluster-*")), "nothing is left behind"
    lines = done.stdout.splitlines()
    assert len(lines) <= 25
    assert max(map(len, lines)) <= demo.WIDTH, "the picture would lack the end of a line"
    drawn = "".join(ElementTree.fromstring(picture.read_text()).itertext()).replace("\N{NO-BREAK SPACE}", " ")
    assert all(line.strip()[-20:] in drawn for line in lines)


def test_demo_detects_planted_violation_and_names_lost_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test above runs the full load. This one needs only a write to lose.
    monkeypatch.setattr(demo, "RATE", 50.0)
    monkeypatch.setattr(demo, "HEALTHY_S", 1.0)
    done = run_in_process("demo", "--plant-violation")
    assert done.returncode == 1, done.stdout + done.stderr
    lost = re.search(r"✗ (ledger:\d+): SET '(\S+)' by process \d+ was acknowledged", done.stdout)
    assert lost, done.stdout
    assert f"{lost[1]}: not linearizable" in done.stdout
    kept = list(tmp_path.glob("comity-cluster-*"))
    assert kept
    assert str(kept[0]) in done.stdout


def test_chaos_run_passes_and_reports_its_faults(tmp_path: Path) -> None:
    history = tmp_path / "history.jsonl"
    done = run_in_process("chaos", "--minutes", "0.1", "--seed", "3", "--history", str(history), "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert result["status"] == "valid"
    assert result["seed"] == 3
    assert sum(result["faults"].values()) >= 1
    assert result["writes"]["acknowledged"] > 200
    assert len({tuple(digest) for digest in result["digests"].values()}) == 1
    assert len(result["digests"]) == 3
    assert run_in_process("check", str(history)).returncode == 0


@pytest.mark.skipif(not can_cut, reason="needs Linux, root, ip and iptables")
def test_chaos_run_with_cut_links_passes(tmp_path: Path) -> None:
    history = tmp_path / "history.jsonl"
    done = comity(
        *("chaos", "--minutes", "0.15", "--seed", "5", "--cut-links", "--faults", "cut"),
        *("--history", str(history), "--json"),
    )
    if done.returncode == 2:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert sum(result["faults"].values()) >= 1
    assert all(kind.startswith(("cut", "split")) for kind in result["faults"])


def test_unknown_or_unavailable_fault_is_rejected() -> None:
    done = run_in_process("chaos", "--faults", "cut")
    assert done.returncode == 2
    assert "--cut-links" in done.stderr
    done = run_in_process("chaos", "--faults", "earthquake")
    assert done.returncode == 2
    assert "earthquake" in done.stderr
