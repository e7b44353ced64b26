"""In a store that has aged, the engine's work in one call and in one turn of the loop stays within budget."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 10))])
def test_engine_reads_are_within_budget_after_churn(seed):
    """It runs in a new process, because it replaces the clocks."""
    command = [sys.executable, "-m", "benchmarks.cost.churn", "--seed", str(seed)]
    result = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
