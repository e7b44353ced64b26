"""Raft keyspaces migrate between nodes repeatedly while faults are injected."""

import pytest
from tests.support.migration_cases import case_with_migrations

from comity.simulator.generate import run_case

SEEDS = [
    *range(4),
    # Regression: a write in flight when its node left the keyspace was acknowledged but not readable
    # elsewhere.
    242,
]


@pytest.mark.ci_cases("0", "242")
@pytest.mark.parametrize("seed", SEEDS)
def test_repeated_migrations_under_faults_cause_no_violation(seed: int) -> None:
    result = run_case(case_with_migrations(seed))
    assert result.violation is None, result.violation
    assert result.faults["alter"] > 3
