"""The guide's tests, run from its own text."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

GUIDE = (Path(__file__).parents[4] / "docs/library/testing-asyncio-programs.md").read_text(encoding="utf-8")
OUTBOX = Path(__file__).parents[4] / "examples/outbox"
SHOP, FIX, DEPLOYMENT, COUNT = re.findall(r"^```py\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)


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


@pytest.mark.parametrize("seeds", [10, pytest.param(200, marks=pytest.mark.soak)])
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


def test_deployments_test_is_that_of_the_example():
    assert (OUTBOX / "test_orders.py").read_text(encoding="utf-8").endswith(DEPLOYMENT)


def run_deployment(folder, shop, *arguments, hash_seed=1):
    shutil.copytree(OUTBOX, folder, dirs_exist_ok=True)
    test = f"test_orders.py::test_every_order_ships[{shop}]"
    return run_pytest(folder, test, "--comity-shrink=0", *arguments, hash_seed=hash_seed)


@pytest.mark.soak
def test_default_seeds_find_a_lost_job_and_its_seed_repeats(tmp_path):
    output = run_deployment(tmp_path, "shop")
    assert re.search(r"assert \[\d+.*\] == \[\]", output)
    report = report_in(output)
    assert "was the same" in report
    seed = re.search(r"--comity-seed=\d+", report)[0]
    assert events_in(report_in(run_deployment(tmp_path, "shop", seed, hash_seed=77))) == events_in(report)


@pytest.mark.parametrize("seeds", [2, pytest.param(20, marks=pytest.mark.soak)])
def test_shop_with_outbox_ships_every_order(tmp_path, seeds):
    assert " 1 passed" in run_deployment(tmp_path, "shop_with_outbox", f"--comity-seeds={seeds}")
