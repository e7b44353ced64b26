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


def selection(part):
    """Return the marker expression that the part's target passes to pytest, and a test for its folders."""
    target = "test" if part == "checks" else f"test-{part}"
    printed = subprocess.check_output(["make", "--dry-run", "--old-file=setup", target], cwd=ROOT, text=True)
    expression, *words = shlex.split(printed.rpartition(" -m ")[2])
    ignored = [word.removeprefix("--ignore=") for word in words if word.startswith("--ignore=")]
    roots = [word for word in words if not word.startswith("--")] or ["tests"]

    def has_folder(folder):
        return any(map(folder.is_relative_to, roots)) and not any(map(folder.is_relative_to, ignored))

    return expression, has_folder


@pytest.mark.slow
@pytest.mark.parametrize("parts", [PARTS, PLAIN_RUN], ids=["by name", "plain run"])
def test_each_test_outside_soak_belongs_to_exactly_one_part(parts):
    selections = {part: selection(part) for part in parts}
    folders = {path.parent.relative_to(ROOT) for path in (ROOT / "tests").rglob("test_*.py")}
    for folder, values in itertools.product(folders, itertools.product((False, True), repeat=len(MARKERS))):
        markers = dict(zip(MARKERS, values, strict=True), all_mutants=False)
        owners = [
            part
            for part, (expression, has_folder) in selections.items()
            if has_folder(folder) and eval(expression, {}, markers)
        ]
        assert len(owners) == (0 if markers["soak"] else 1), (folder, markers, owners)


def test_workflow_has_a_job_for_each_part():
    assert f"part: [{', '.join(PARTS)}]" in (ROOT / ".github/workflows/ci.yml").read_text()
