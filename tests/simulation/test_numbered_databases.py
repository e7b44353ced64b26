"""The full Raft workload in database 1, which the clients create while faults are injected."""

import pytest
from msgspec.structs import replace

from comity.simulator.generate import case_of, run_case


def run_in_database_1(seed, duration_ms):
    case = case_of(seed, nodes=3, duration_ms=duration_ms)
    settings = replace(case.settings, database=1, groups=1, listeners=False)
    simulations = []
    result = run_case(replace(case, settings=settings), simulations.append)
    assert result.violation is None
    routers = [process.host.router for process in simulations[0].cluster.processes.values() if process.host]
    assert any(router.tables[1].default_owner.key_size(b"after") for router in routers)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3, 9])
def test_history_in_database_1_is_linearizable_under_faults(seed):
    run_in_database_1(seed, 6000)


@pytest.mark.soak
def test_histories_of_further_seeds_in_database_1_are_linearizable_under_faults():
    for seed in range(10, 20):
        run_in_database_1(seed, 6000)
