"""A sample of the randomized simulation campaign: all fault kinds, no violation, full recovery."""

import pytest
from tests.support.tiers import soak_except

from comity.simulator.campaign import Plan, Summary, run_seed


@pytest.mark.slow
@pytest.mark.parametrize("first", soak_except(range(0, 40, 5), 0))
@pytest.mark.parametrize("nodes", [3, 5])
def test_sampled_seeds_find_no_violation(nodes: int, first: int) -> None:
    # Each cluster size uses its own seeds, to cover more schedules.
    seeds = range(first + 1000 * nodes, first + 1000 * nodes + 5 - nodes // 2)
    summary = Summary()
    for seed in seeds:
        result, cpu_ns = run_seed(Plan(nodes=nodes, duration_ms=6_000), seed)
        summary.add(result, cpu_ns)
    assert summary.failures == {}
    assert summary.operations["ok"] > 150 * len(seeds), "the clusters must have served, not only survived"
    assert sum(summary.faults.values()) > 0
    assert summary.unknown_keys == 0
