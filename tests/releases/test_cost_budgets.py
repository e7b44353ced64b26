"""The bytecodes executed per command stay within their committed budgets."""

import functools
import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BUDGETS = tomllib.loads((ROOT / "benchmarks/cost/budgets.toml").read_text())
TOLERANCE = 1.03
MAX_RAISE = 1.10


def count_bytecodes():
    """Count in a new process, because the count replaces the clocks."""
    command = [sys.executable, "-m", "benchmarks.cost", "--json"]
    return json.loads(subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)


first_count = functools.cache(count_bytecodes)


@pytest.mark.slow
def test_bytecodes_per_command_are_within_budget():
    counts = first_count()
    assert counts.keys() == BUDGETS.keys()
    budgets = {name: limits["budget"] for name, limits in BUDGETS.items()}
    over = {name: count for name, count in counts.items() if count > budgets[name] * TOLERANCE}
    assert not over, f"{over} exceeds {budgets}: `python -m benchmarks.cost --files 20` shows where"
    # A budget far above its count would hide the next regression, or a counter that misses work.
    under = {name: count for name, count in counts.items() if count * MAX_RAISE < budgets[name]}
    assert not under, f"{under} is far below {budgets}: lower benchmarks/cost/budgets.toml"


@pytest.mark.soak
def test_count_is_the_same_in_every_process():
    assert first_count() == count_bytecodes()


@pytest.mark.parametrize("name", BUDGETS)
def test_raised_budget_has_a_reason_and_stays_near_its_baseline(name):
    limits = BUDGETS[name]
    assert limits["budget"] <= limits["baseline"] * MAX_RAISE
    assert limits["budget"] <= limits["baseline"] or limits.get("reason")
