"""The parts of CI together run each test outside `soak` once."""

import itertools
import re
import shlex
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PARTS = re.search(r'^parts="(.*)"', (ROOT / ".ci/run").read_text(), re.MULTILINE)[1].split()
MARKERS = ("slow", "soak", "mutants")


def selection(part):
    """Return the marker expression and the folders that the part's target passes to pytest."""
    target = "test" if part == "checks" else f"test-{part}"
    printed = subprocess.check_output(["make", "--dry-run", "--old-file=setup", target], cwd=ROOT, text=True)
    expression, *folders = shlex.split(printed.rpartition(" -m ")[2])
    return expression, folders or ["tests"]


@pytest.mark.slow
def test_each_test_outside_soak_belongs_to_exactly_one_part():
    selections = {part: selection(part) for part in PARTS}
    folders = {path.parent.relative_to(ROOT) for path in (ROOT / "tests").rglob("test_*.py")}
    for folder, values in itertools.product(folders, itertools.product((False, True), repeat=len(MARKERS))):
        markers = dict(zip(MARKERS, values, strict=True))
        owners = [
            part
            for part, (expression, roots) in selections.items()
            if any(map(folder.is_relative_to, roots)) and eval(expression, {}, markers)
        ]
        assert len(owners) == (0 if markers["soak"] else 1), (folder, markers, owners)


def test_workflow_has_a_job_for_each_part():
    assert f"part: [{', '.join(PARTS)}]" in (ROOT / ".github/workflows/ci.yml").read_text()
