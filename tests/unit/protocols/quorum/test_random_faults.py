"""The quorum protocol meets its guarantees under random faults, and does not meet stronger ones."""

import pytest
from tests.unit.protocols.quorum.plans import CLAIMS, LINEARIZABLE_MODEL, Claim
from tests.unit.protocols.quorum.random_runs import SESSION_MODELS, Plan, Run, fast, violated

FEW_SEEDS = 2
MANY_SEEDS = 200


@pytest.mark.slow
@pytest.mark.parametrize("name", CLAIMS)
def test_histories_satisfy_level_and_replicas_converge_after_healing(name: str) -> None:
    for seed in range(FEW_SEEDS):
        CLAIMS[name].check(seed)


@pytest.mark.soak
@pytest.mark.parametrize("name", CLAIMS)
def test_histories_satisfy_level_over_many_seeds(name: str) -> None:
    for seed in range(FEW_SEEDS, MANY_SEEDS):
        CLAIMS[name].check(seed)


def first_violation(claim: Claim) -> tuple[int, list[str]]:
    for seed in range(50):
        bad = violated(Run(seed, claim.plan).history, claim.models)
        if bad:
            return seed, bad
    raise AssertionError("no history shows it")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "models"),
    [
        (Plan(level="eventual", options=fast(r=1, w=1)), SESSION_MODELS),
        (Plan(level="eventual", options=fast(r=1, w=1)), LINEARIZABLE_MODEL),
        (Plan(level="session"), LINEARIZABLE_MODEL),
        (Plan(level="eventual"), LINEARIZABLE_MODEL),
        (
            Plan(level="eventual", numbers=(1, 2, 3, 4, 5), options=fast(n=3, sloppy=True)),
            LINEARIZABLE_MODEL,
        ),
    ],
    ids=["R+W<=N: no session", "R+W<=N", "session", "eventual over majorities", "sloppy"],
)
def test_some_history_violates_next_stronger_level(plan: Plan, models: tuple[str, ...]) -> None:
    _, bad = first_violation(Claim(plan, models))
    assert bad
