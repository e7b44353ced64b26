"""The parts of CI together run each test outside `soak` once."""

import itertools
import re
import shlex
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SCRIPT = (ROOT / ".ci/run").read_text()
PARTS = re.search(r'^parts="(.*)"', SCRIPT, re.MULTILINE)[1].split()
BACKGROUND = re.findall(r"test-(\S+)", re.search(r"for target in (.*); do", SCRIPT)[1])
PLAIN_RUN = [*(set(PARTS) - {"unit", "simulation", "mutants"}), "unit-sample", *BACKGROUND]
MARKERS = ("slow", "soak", "mutants")


def commands(part):
    """Return the part's pytest commands."""
    target = "test" if part == "checks" else f"test-{part}"
    printed = subprocess.check_output(["make", "--dry-run", "--old-file=setup", target], cwd=ROOT, text=True)
    return [line for line in printed.splitlines() if " -m pytest " in line]


def selection(command):
    """Return a command's marker expression, and the test files that it covers."""
    expression, *words = shlex.split(command.rpartition(" -m ")[2])
    ignored = [word.removeprefix("--ignore=") for word in words if word.startswith("--ignore=")]
    roots = [word for word in words if not word.startswith("--")] or ["tests"]
    return expression, files_in(roots) - files_in(ignored)


def files_in(names):
    paths = [ROOT / name for name in names]
    return {file for path in paths for file in ([path] if path.is_file() else path.rglob("test_*.py"))}


@pytest.mark.slow
@pytest.mark.parametrize("parts", [PARTS, PLAIN_RUN], ids=["by name", "plain run"])
def test_each_test_outside_soak_belongs_to_exactly_one_part(parts):
    selections = [(part, *selection(command)) for part in parts for command in commands(part)]
    every_file = files_in(["tests"])
    for values in itertools.product((False, True), repeat=len(MARKERS)):
        markers = dict(zip(MARKERS, values, strict=True), all_mutants=False)
        chosen = [(part, files) for part, expression, files in selections if eval(expression, {}, markers)]
        for file in every_file:
            owners = [part for part, files in chosen if file in files]
            assert len(owners) == (0 if markers["soak"] else 1), (file, markers, owners)


def test_workflow_has_a_job_for_each_part():
    assert f"part: [{', '.join(PARTS)}]" in (ROOT / ".github/workflows/ci.yml").read_text()
