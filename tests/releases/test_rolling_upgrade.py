"""A rolling upgrade from a recent release to this version, back, and forward again, under load."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.releases.old_sources import FIRST, LAST, LAST_WITH_OLDER_FORMAT

pytestmark = [pytest.mark.slow, pytest.mark.processes]

REPOSITORY = Path(__file__).parents[2]


def chaos(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "comity.console.main", "chaos", *options]
    command += ["--history", str(directory / "history.jsonl")]
    environment = os.environ | {"TMPDIR": str(directory)}
    return subprocess.run(
        command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False, timeout=300
    )


@pytest.mark.parametrize("release", sorted({LAST, LAST_WITH_OLDER_FORMAT}))
def test_a_rolling_upgrade_and_rollback_under_load_lose_nothing(release: str, tmp_path: Path) -> None:
    options = ("--earlier", release, "--faults", "none", "--minutes", "0.05", "--seed", "1")
    done = chaos(tmp_path, *options, "--all-keyspaces", "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["status"], report["problems"]) == ("valid", [])
    assert report["faults"] == {"upgrade": 6, "roll back": 3, "finalize": 1}
    assert report["writes"]["acknowledged"] > 100
    assert report["writes"]["unaccounted"] == []
    assert len({digest for _, digest in report["digests"].values()}) == 1


def test_a_rolling_upgrade_from_the_first_release_is_refused_with_advice(tmp_path: Path) -> None:
    done = chaos(tmp_path, "--earlier", FIRST)
    assert done.returncode == 2
    assert "stopping the whole cluster" in " ".join(done.stderr.split())
