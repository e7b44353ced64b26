"""The guide's tests, run from its own text."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
GUIDE = (Path(__file__).parents[4] / "docs/library/testing-asyncio-programs.md").read_text(encoding="utf-8")
SHOP, FIX, COUNT = re.findall(r"^```py\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)


def run_pytest(folder, *arguments, hash_seed=1):
    """Use a new process, since pydantic's extension cannot be imported twice."""
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "comity.pytest_plugin", *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONHASHSEED": str(hash_seed), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    ).stdout


def report_in(text):
    return re.search(r"(?s)comity: seed.*?To repeat it: [^\n]*", re.sub(r"(?m)^E {1,7}", "", text))[0]


def events_in(report):
    return re.findall(r"\d+\.\d{3} s .*", report)


def without_times(report):
    return re.sub(r"\d+\.\d+ s", "", report)


def test_shop_sells_its_last_item_twice_in_some_seed(tmp_path):
    (tmp_path / "test_shop.py").write_text(SHOP)
    output = run_pytest(tmp_path)
    assert "assert 2 == 1" in output
    assert "was the same" in report_in(output)


@pytest.mark.parametrize("seeds", [20, pytest.param(200, marks=pytest.mark.soak)])
def test_fixed_shop_sells_its_last_item_once_in_every_seed(tmp_path, seeds):
    fixed, count = re.subn(r"    def buy\(\):\n(        .*\n)+", FIX, SHOP)
    assert count == 1
    (tmp_path / "test_shop.py").write_text(fixed)
    assert " 1 passed" in run_pytest(tmp_path, f"--comity-seeds={seeds}")


def test_counters_report_is_as_shown_and_repeats_by_its_command(tmp_path):
    (tmp_path / "test_count.py").write_text(COUNT)
    report = report_in(run_pytest(tmp_path))
    for line in without_times(report_in(GUIDE)).splitlines():
        assert line.strip() == "..." or line.strip() in without_times(report)
    _, *arguments = shlex.split(re.search("To repeat it: (.*)", report)[1])
    assert events_in(report_in(run_pytest(tmp_path, *arguments, hash_seed=77))) == events_in(report) != []
