"""A rolling upgrade from a recent release to this version, back, and forward again, under load."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from tests.releases.old_sources import FIRST, LAST, LAST_WITH_OLDER_FORMAT, compile_node
from tests.support.cli_output import run_in_process

from comity.chaos.upgrade import unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.processes]

REPOSITORY = Path(__file__).parents[2]


def unpack_and_compile(source: str, directory: Path) -> Path:
    package = unpack_release(source, directory)
    compile_node(package)
    return package


def chaos(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Run the command in this process, so that the nodes of this version start as forks."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(REPOSITORY)
        patch.setenv("TMPDIR", str(directory))
        patch.setattr("tempfile.tempdir", str(directory))
        patch.setattr("comity.cli.chaos.unpack_release", unpack_and_compile)
        return run_in_process("chaos", *options, "--history", directory / "history.jsonl")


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
