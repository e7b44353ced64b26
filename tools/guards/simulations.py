"""The simulator's share of the generated runs, as tests that only `tools.guards` collects."""

import pytest

from comity.simulator.campaign import Plan
from comity.simulator.extension import extended_by
from comity.simulator.generate import run_case
from comity.simulator.workload_table import Parameters
from comity_selftest import SUITE
from comity_selftest.table import WORKLOADS

BASIC = "basic"
DEFAULT_SEEDS = 8
SEEDS = {
    # Every workload runs in its first mode.
    **{(name, workload.protocols[0]): DEFAULT_SEEDS for name, workload in WORKLOADS.items()},
    (BASIC, "raft"): 40,
    (BASIC, "raft-quiet"): 4,
    (BASIC, "engine"): 12,
    (BASIC, "chain"): 2,
    (BASIC, "primary-backup"): 2,
    ("backend", "engine"): 30,
    ("generated", "raft"): 100,
    ("generated", "chain"): 3,
    ("generated", "primary-backup"): 3,
    ("attachments", "engine"): 18,
    ("combined", "raft"): 160,
    ("crowd", "raft"): 16,
    ("logs", "raft"): 40,
    ("messages", "engine"): 16,
    ("modes", "quorum"): 3,
    ("modes", "gossip"): 3,
    ("modes", "paxos"): 3,
    ("sentinels", "raft"): 2,
}
UPGRADE_EVERY_SEEDS = 4


@pytest.mark.parametrize(
    ("workload", "mode", "seed"), [(*row, seed) for row, count in SEEDS.items() for seed in range(count)]
)
def test_seed(workload: str, mode: str, seed: int) -> None:
    plan = Plan(protocol=mode, mixed=(seed + 1) % UPGRADE_EVERY_SEEDS == 0)
    asked = Parameters(mode, plan.duration_ms, plan.mixed, plan.feeds, plan.searches)
    with extended_by(SUITE):
        result = run_case(plan.case(seed) if workload == BASIC else WORKLOADS[workload].case(seed, asked))
    assert result.violation is None, result.violation
