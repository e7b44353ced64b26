import pytest
from msgspec.structs import replace

from comity.simulator.campaign import Plan, Summary, campaign, run_seed
from comity.simulator.coverage import Novelty
from comity.simulator.errors import Violation
from comity.simulator.generate import run_case
from comity.simulator.scenario import Choice
from comity.simulator.simulation import Result


def result(seed: int, violation: Violation | None = None) -> Result:
    return Result(
        seed=seed,
        violation=violation,
        trace_hash="",
        simulated_ms=1_000,
        events=10,
        operations={"ok": seed, "info": 1},
        faults={"crash": 1} if seed % 2 else {"pause": 2},
        elections=2,
        entries=3,
        messages=4,
        restarts=5,
        refused_logs=1,
        unknown_keys=int(seed > 2),
    )


def test_summary_is_independent_of_result_order() -> None:
    bad = Violation(kind="digest", detail="")
    results = [result(1), result(2, bad), result(3), result(4, bad)]
    forwards, backwards = Summary(cores=2), Summary(cores=2)
    for each in results:
        forwards.add(each, 5)
    for each in reversed(results):
        backwards.add(each, 5)
    assert forwards == backwards
    assert (forwards.seeds, forwards.passed, list(forwards.failures)) == (4, 1, [2, 4])
    assert forwards.undecided == {3: "1 of its keys"}
    assert forwards.operations == {"info": 4, "ok": 10}
    assert forwards.faults == {"crash": 2, "pause": 4}
    assert (forwards.simulated_ms, forwards.cpu_ns, forwards.restarts) == (4_000, 20, 20)
    forwards.wall_ns = 10**9
    assert forwards.speed == 2.0
    assert forwards.to_json()["failures"][0]["seed"] == 2
    assert Summary().speed == 0.0


@pytest.mark.slow
def test_parallel_campaign_matches_sequential_runs() -> None:
    plan = Plan(nodes=3, duration_ms=1_000)
    spread = {each.seed: each for each, _ in campaign(plan, range(3), jobs=2)}
    assert spread == {seed: run_seed(plan, seed)[0] for seed in range(3)}


def test_summary_reports_novelty_and_confidence() -> None:
    summary = Summary(protocol="raft")
    for seed in reversed(range(300)):
        rare = ("rare",) if seed in (40, 70) else ()
        summary.add(
            replace(result(seed), unknown_keys=0, states=(seed % 299,), behaviours=("usual", *rare)), 0
        )
    sure = summary.confidence
    assert (sure.behaviours, sure.newest_behaviour) == (Novelty(2, 40, 259, 0), "rare")
    assert sure.states == Novelty(299, 298, 1, 298)
    assert sure.failing_share_below == pytest.approx(3 / 300, rel=0.01), "the rule of three"
    assert sure.yardstick.caught == sure.yardstick.mutants > 50
    assert Summary(protocol="raft").confidence.yardstick.caught == 0
    summary.lost[300] = "its worker died"
    assert summary.to_json()["confidence"]["failing_share_below"] is None


@pytest.mark.slow
def test_coverage_tracking_has_no_side_effects_and_faults_add_states() -> None:
    calm = Plan(nodes=3, duration_ms=1_500, per_second=10, choice=Choice(only=frozenset()))
    rough = replace(calm, choice=Choice(only=frozenset({"isolate-leader"})))
    little, much = run_seed(calm, 1)[0], run_seed(rough, 1)[0]
    assert replace(much, states=(), behaviours=()) == run_case(rough.case(1))
    assert "AppendReply after Append" in little.behaviours
    assert set(much.states) - set(little.states)
