"""The measured behaviour of each replication mode matches its documented guarantees."""

from functools import cache

import msgspec
import pytest

from comity.measure.failover import FAILURE_MODES, MACHINE, PROCESS, run_failover_trial, summarise_failovers
from comity.measure.keyspaces import KEYSPACE_MODES, Plan, count_round_trips, run
from comity.measure.results import Measurement, discrepancies, summarise
from comity.simulator.runtime.topologies import topology_named

SEEDS = (0, 1)
"""The first seed partitions the leader away, the second another node."""
DEADLINE_MS = 1_500


def plan_of(kind: str) -> Plan:
    return Plan(
        kind=KEYSPACE_MODES[kind],
        topology=topology_named("three-regions"),
        period_ms=150,
        warm_ms=1_000,
        steady_ms=2_500,
        partition_ms=7_000,
        settle_ms=4_500,
        deadline_ms=DEADLINE_MS,
    )


@cache
def measured(kind: str) -> Measurement:
    plan = plan_of(kind)
    return summarise(plan, count_round_trips(plan.kind, plan.replicas), [run(plan, seed) for seed in SEEDS])


@pytest.mark.parametrize("kind", KEYSPACE_MODES)
def test_measurements_match_guarantees(kind: str) -> None:
    plan = plan_of(kind)
    guarantees = plan.kind.guarantees(plan.replicas)
    assert guarantees is not None
    assert discrepancies(measured(kind), guarantees) == []


@pytest.mark.parametrize("kind", ["raft", "paxos", "primary-backup", "chain", "quorum"])
def test_cp_modes_reject_minority_requests_within_deadline(kind: str) -> None:
    side = measured(kind).minority
    for figures in (side.settled.reads, side.settled.writes):
        assert figures.count > 0
        assert figures.refused == 1.0
    assert side.slowest_refusal_ms <= DEADLINE_MS + 100


@pytest.mark.parametrize("kind", ["quorum-eventual", "gossip"])
def test_ap_modes_serve_stale_reads_on_both_sides_and_converge(kind: str) -> None:
    figures = measured(kind)
    for side in (figures.minority, figures.majority):
        assert side.whole.reads.available == side.whole.writes.available == 1.0
        assert side.whole.reads.stale > 0
        assert side.whole.reads.age_ms > 1_000
    assert figures.lost == 0
    assert figures.converged_ms >= 0


def test_partitioned_async_primary_loses_acknowledged_writes() -> None:
    assert measured("primary-backup-async").lost > 0
    assert measured("primary-backup").lost == 0


def test_discrepancies_are_reported_against_guarantees_of_another_mode() -> None:
    gossip, raft = KEYSPACE_MODES["gossip"].guarantees(3), KEYSPACE_MODES["raft"].guarantees(3)
    assert gossip is not None
    assert raft is not None
    problems = discrepancies(msgspec.structs.replace(measured("gossip"), level="linearizable"), raft)
    assert any("the minority should reject writes" in line for line in problems)
    assert any("no read should be stale" in line for line in problems)
    problems = discrepancies(msgspec.structs.replace(measured("raft"), level="causal"), gossip)
    assert any("the minority should serve reads" in line for line in problems)
    assert any("a write should take 0 round trips at best; it took 1" in line for line in problems)


def test_measurement_run_is_deterministic() -> None:
    plan = msgspec.structs.replace(plan_of("gossip"), steady_ms=1_000, partition_ms=2_000, after_ms=500)
    assert run(plan, 3) == run(plan, 3)


@pytest.mark.soak_after_first
@pytest.mark.parametrize("victim", [1, 2, 3])
def test_paxos_stays_available_when_any_one_node_is_killed(victim: int) -> None:
    """The longest interruption is at most a tenth of the request deadline."""
    for way in FAILURE_MODES:
        seen = run_failover_trial(
            KEYSPACE_MODES["paxos"],
            topology_named("lan"),
            victim,
            way,
            0,
            deadline_ms=DEADLINE_MS,
            watch_ms=2_000,
        )
        assert seen.errors == 0
        assert seen.gap_ms <= DEADLINE_MS / 10


def test_raft_failover_is_slower_for_machine_failure_than_process_crash() -> None:
    hits = [
        run_failover_trial(
            KEYSPACE_MODES["raft"], topology_named("lan"), 1, way, 0, deadline_ms=DEADLINE_MS, watch_ms=2_000
        )
        for way in FAILURE_MODES
    ]
    gaps = {gap.way: gap.worst_ms for gap in summarise_failovers(hits)}
    assert 400 < gaps[MACHINE] < 1_500
    assert gaps[PROCESS] < gaps[MACHINE]
