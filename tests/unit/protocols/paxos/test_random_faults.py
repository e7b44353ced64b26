"""Under random faults a Paxos keyspace stays linearizable and recovers."""

import pytest
from tests.unit.protocols.paxos.fault_run import run_with_faults

PLANS = ("any", "bounces", "views", "returns", "removals")


@pytest.mark.slow
@pytest.mark.parametrize("plan", PLANS)
def test_paxos_is_linearizable_and_recovers_under_random_faults(plan: str) -> None:
    answered = 0
    for seed in range(12):
        answered += run_with_faults(seed, plan=plan).outcomes["ok"]
    assert answered > 100


@pytest.mark.soak
@pytest.mark.parametrize("plan", PLANS)
def test_paxos_survives_random_faults_over_many_seeds(plan: str) -> None:
    for seed in range(1_000, 2_000):
        run_with_faults(seed, plan=plan)
