"""Simulated nodes repair damaged storage engines and differing replicas, also during other faults."""

import pytest

from comity.simulator.generate import case_of, run_case
from comity.simulator.scenario import Choice, parse_fault_kinds

MODES = ("raft", "chain", "primary-backup", "paxos", "quorum", "gossip", "byzantine")


def repairs_in(mode, seed, faults):
    nodes = 4 if mode == "byzantine" else 3
    case = case_of(seed, nodes=nodes, duration_ms=5000, protocol=mode, per_second=30)
    simulations = []
    result = run_case(Choice(only=parse_fault_kinds(faults)).applied(case), simulations.append)
    assert result.violation is None, (mode, seed)
    return sum(each.repair.history.completed for each in simulations[0].cluster.processes.values())


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_damage_is_repaired_without_a_violation(mode):
    assert repairs_in(mode, 2 if mode == "byzantine" else 1, "damage")


@pytest.mark.soak
@pytest.mark.parametrize("mode", MODES)
def test_damage_is_repaired_during_crashes_and_partitions(mode):
    assert sum(repairs_in(mode, seed, "damage,crash,partition,network") for seed in range(1, 31))
