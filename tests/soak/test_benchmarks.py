"""Each benchmark that feeds no published figure runs once, briefly, so that it cannot break unnoticed."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from benchmarks.__main__ import PARTS
from benchmarks.large.stages import STAGES

pytestmark = pytest.mark.soak

ROOT = Path(__file__).parents[2]
PROGRAMS = [
    "aged --passing 1 --rounds 1 --rest-s 2",
    "changes --watchers 2 --writes 10 --sets 1000 --rounds 1",
    "cutover --keys 2000 --hold 1",
    "every_command --keys 2 --seconds 0",
    "features --sizes 1000 --keys 1000 --rounds 1",
    "gossip_collections --requests 20 --rounds 1",
    "idle --seconds 2",
    "json_documents --rounds 1 --seconds 0.5",
    "replicated rates --seconds 0.5",
    "replicated growth --calls 10000",
    "scrub --rounds 1 --seconds 1",
    "search --sizes 2000 4000 --vectors 1000 --dimensions 8 --rounds 1",
    "shortcuts --rounds 1",
    "stalls --sizes 2000",
]


def run(arguments):
    command = [sys.executable, "-m", *arguments.split()]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1200, check=False)


@pytest.mark.parametrize("part", [part for part in PARTS if part != "failover"])
def test_part_of_the_main_benchmark_gives_a_result(part, tmp_path):
    done = run(f"benchmarks --quick --only {part} --output {tmp_path}")
    assert done.returncode == 0, done.stdout + done.stderr
    results = json.loads((tmp_path / "benchmarks.json").read_text())
    if missing := results.get("skipped"):
        pytest.skip(f"not installed: {missing}")
    assert results["throughput" if part == "dial" else part]


@pytest.mark.parametrize("arguments", PROGRAMS, ids=lambda arguments: arguments.split()[0])
def test_separate_benchmark_runs_to_its_end(arguments):
    done = run(f"benchmarks.{arguments}")
    assert "Traceback" not in done.stderr, done.stderr
    assert done.returncode in (0, 1), done.stderr  # 1 is a missed goal, which so short a run cannot judge.
    assert any(map(str.isdigit, done.stdout)), done.stderr


def test_large_run_finishes_every_stage_and_can_start_from_its_kept_node(tmp_path):
    command = f"benchmarks.large {tmp_path} --gb 0.01"
    for options, stages in (("--keep-loaded", STAGES), ("--stages delete", ["delete"])):
        done = run(f"{command} {options}")
        assert "Traceback" not in done.stderr, done.stderr
        assert re.findall(r"^(\w+): [\d.]+ s", done.stdout, re.MULTILINE) == list(stages), done.stdout
        assert "the logs and the data" not in done.stdout, done.stdout  # Only a failed stage leaves its data.
