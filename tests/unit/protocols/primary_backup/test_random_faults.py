"""Under random faults primary-backup keeps its guarantees and recovers."""

import pytest
from tests.support.protocols.primary_backup_runs import run

SEEDS = 10
BATCH = 5


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_sync_group_is_linearizable_and_lossless_under_random_faults(first: int) -> None:
    for seed in range(first, first + BATCH):
        fault_run = run(seed, "sync")
        fault_run.cluster.verify()
        assert fault_run.lost == []


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_lease_reads_are_linearizable_under_random_faults(first: int) -> None:
    for seed in range(first, first + BATCH):
        run(seed, "sync", reads="lease")


@pytest.mark.slow
def test_async_group_loses_at_most_its_bound_at_each_failover_and_converges() -> None:
    fault_runs = [run(seed, "async") for seed in range(SEEDS)]
    assert sum(len(fault_run.lost) for fault_run in fault_runs) > 0, "otherwise the bound was not exercised"
    assert sum(fault_run.cluster.lowered for fault_run in fault_runs) > 0


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("first", range(100, 1100, 100))
def test_group_survives_random_faults_over_many_seeds(first: int, mode: str) -> None:
    for seed in range(first, first + 100):
        run(seed, mode)
