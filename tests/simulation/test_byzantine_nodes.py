"""Byzantine mode tolerates fewer than a third of its nodes being Byzantine; Raft tolerates none."""

import pytest

from comity.simulator.campaign import Plan
from comity.simulator.generate import run_case


@pytest.mark.parametrize(
    ("nodes", "liars", "seed"),
    [pytest.param(4, 1, 0, marks=pytest.mark.smoke), (4, 1, 1), (4, 1, 3), (7, 2, 2)],
)
def test_fewer_than_one_third_byzantine_nodes_cause_no_violation(nodes: int, liars: int, seed: int) -> None:
    result = run_case(Plan(protocol="byzantine", nodes=nodes, liars=liars, duration_ms=3000).case(seed))
    assert result.violation is None
    assert result.operations["ok"] > 100


@pytest.mark.parametrize(("protocol", "liars"), [("byzantine", 2), ("raft", 1)])
def test_too_many_byzantine_nodes_make_honest_replicas_diverge(protocol: str, liars: int) -> None:
    plan = Plan(protocol=protocol, nodes=4, liars=liars, lies=("equivocate",), duration_ms=3000)
    found = (run_case(plan.case(seed)).violation for seed in range(20))
    assert any(each and each.kind == "state-machine-safety" for each in found)


def test_byzantine_run_is_deterministic() -> None:
    case = Plan(protocol="byzantine", nodes=4, liars=1, duration_ms=1000).case(5)
    assert run_case(case).trace_hash == run_case(case).trace_hash
