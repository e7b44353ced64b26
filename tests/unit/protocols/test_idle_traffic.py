"""A group that has recovered from random faults sends nothing but heartbeats while it has no clients."""

import pytest
from tests.support.protocols import primary_backup_runs
from tests.support.protocols.cluster import SECOND
from tests.unit.protocols.chain.fault_run import FaultRun

RUNS = {
    "chain": lambda seed: FaultRun(seed).run(),
    "sync": lambda seed: primary_backup_runs.run(seed, "sync").cluster,
    "async": lambda seed: primary_backup_runs.run(seed, "async").cluster,
}


@pytest.mark.slow
@pytest.mark.soak_combinations("0-chain")
@pytest.mark.parametrize("kind", RUNS)
@pytest.mark.parametrize("seed", range(2))
def test_idle_group_sends_only_heartbeats_after_random_faults(seed, kind):
    cluster = RUNS[kind](seed)
    cluster.run(2 * SECOND)
    cluster.messages.clear()
    cluster.run(2 * SECOND)
    assert cluster.messages.keys() <= {"Heartbeat", "HeartbeatReply"}
