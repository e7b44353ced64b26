"""Under random faults a chain stays linearizable and recovers all its members."""

from collections.abc import Callable

import pytest
from tests.unit.protocols.chain.fault_run import FaultRun
from tests.unit.protocols.chain.scenarios import SCENARIOS


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(7, 12))
def test_chain_is_linearizable_and_recovers_under_random_faults(seed: int) -> None:
    """`test_fault_runs_cover_key_messages_and_events` runs the earlier seeds."""
    FaultRun(seed).run()


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(30))
def test_chain_survives_random_faults_over_many_seeds(batch: int) -> None:
    for seed in range(1000 + 20 * batch, 1020 + 20 * batch):
        FaultRun(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize("plan", SCENARIOS, ids=lambda plan: plan.__name__)
def test_targeted_scenarios_pass_without_mutants(plan: Callable[[int], None]) -> None:
    for seed in range(3):
        plan(seed)


@pytest.mark.slow
def test_fault_runs_cover_key_messages_and_events() -> None:
    seen: set[str] = set()
    events: set[str] = set()
    for seed in range(7):
        cluster = FaultRun(seed).run()
        seen.update(cluster.messages)
        for number in cluster.nodes:
            events.update(str(event[0]) for event in cluster[number].history.latest)
    assert {"Append", "AppendReply", "Heartbeat", "ReadIndex", "ReadIndexReply"} <= seen
    assert {"InstallSnapshot", "SnapshotReply"} <= seen
    assert {"view", "count", "truncate", "reject", "snapshot installed"} <= events
