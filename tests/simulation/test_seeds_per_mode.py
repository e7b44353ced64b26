"""A few seeds for every replication mode, plus regression seeds."""

import pytest

from comity.simulator.generate import case_of, run_case
from comity.simulator.sim_profiles import TRIALS

REGRESSION_SEEDS = [
    # A node evicted for a slow disk wrote nothing new, so its disk was considered slow forever.
    ("chain", 308),
    ("primary-backup", 417),
    # A controller without a replica of the keyspace treated its quorums as a chain and evicted nodes.
    ("quorum", 5),
    ("quorum", 19),
    # The WAL of the last node in the chain was permanently damaged, which no protocol survives.
    ("chain", 943),
]


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.soak if seed else pytest.mark.smoke) for seed in range(3)]
)
@pytest.mark.parametrize("kind", [*TRIALS, "engine"])
def test_first_seeds_of_each_mode_find_no_violation(kind: str, seed: int) -> None:
    result = run_case(case_of(seed, protocol=kind, duration_ms=5000))
    assert result.violation is None, result.violation


@pytest.mark.parametrize(("kind", "seed"), REGRESSION_SEEDS)
def test_regression_seeds_find_no_violation(kind: str, seed: int) -> None:
    result = run_case(case_of(seed, protocol=kind))
    assert result.violation is None, result.violation


@pytest.mark.parametrize("kind", list(TRIALS))
def test_simulation_is_deterministic_for_every_mode(kind: str) -> None:
    first, second = (run_case(case_of(7, protocol=kind, duration_ms=1500)) for _ in range(2))
    assert first.trace_hash == second.trace_hash
