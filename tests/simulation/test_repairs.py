"""Simulated nodes repair damaged storage engines and differing replicas, also during other faults."""

import pytest
from msgspec.structs import replace

from comity.simulator.faults import damaged_state, injector
from comity.simulator.generate import case_of, run_case
from comity.simulator.scenario import Choice, parse_fault_kinds
from comity.simulator.settings import Fault, Settings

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


@pytest.mark.parametrize("kind", ["wrong-value", "bad-block"])
def test_repair_does_not_hide_damage_that_no_fault_explains(kind, monkeypatch):
    def damage_like_a_bug(cluster, fault):
        damaged_state.damage_state(cluster, fault)
        cluster.damaged_nodes.clear()
        cluster.changed_groups.clear()

    monkeypatch.setattr(injector, "damage_state", damage_like_a_bug)
    case = replace(
        case_of(0, nodes=3, duration_ms=2000),
        settings=Settings(scrub_ms=300),
        faults=(Fault(at_ms=1300, kind=kind, nodes=(2,)),),
    )
    assert run_case(case).violation.kind == "scrub"


@pytest.mark.soak
@pytest.mark.parametrize("mode", MODES)
def test_damage_is_repaired_during_crashes_and_partitions(mode):
    assert sum(repairs_in(mode, seed, "damage,crash,partition,network") for seed in range(1, 31))


@pytest.mark.parametrize(("nodes", "reported"), [(2, {}), (3, {"bad-block": 1})])
def test_report_counts_no_damage_in_a_cluster_too_small_for_it(nodes, reported):
    faults = (Fault(at_ms=1300, kind="bad-block", nodes=(2,)),)
    case = replace(case_of(0, nodes=nodes, duration_ms=2000), settings=Settings(), faults=faults)
    result = run_case(case)
    assert (result.violation, result.faults) == (None, reported)
