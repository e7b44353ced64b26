"""Simulation tests of skeleton. `comity simulate` runs more seeds and shrinks failures."""

from pathlib import Path

from comity.simulator.campaign import Plan, hunt
from comity.simulator.generate import run_case
from comity.simulator.plugins import include

SOURCE = str(Path(__file__).with_name("skeleton.py"))
SEEDS = 3


def test_it_keeps_its_promise_under_faults() -> None:
    for trial in include(SOURCE).trials:
        plan = Plan(protocol=trial, source=SOURCE, nodes=3, duration_ms=2000)
        for seed in range(SEEDS):
            result = run_case(plan.case(seed))
            assert result.violation is None, f"{trial}, seed {seed}: {result.violation}"


def test_every_planted_bug_is_found() -> None:
    for mutant in include(SOURCE).mutants:
        hunted = hunt(mutant, source=SOURCE, healthy=1)
        assert hunted.violation is not None, f"{mutant} survived {hunted.seeds} seeds"
        assert not hunted.healthy, f"the scenario of {mutant} fails without the bug: {hunted.healthy}"
