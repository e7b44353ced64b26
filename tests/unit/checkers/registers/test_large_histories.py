"""Register models on large histories: each store passes its own model, and injected violations are
located.
"""

import pytest
from tests.support.checkers.register_anomalies import PLANTS
from tests.unit.checkers.registers.stores import STORES

from comity.checkers import Limits, Semantics, Status, registers
from comity.checkers.models import IMPLIES, weaker_than

OPERATIONS = 10_000
PLANTED = PLANTS | {
    # A read that overlaps no write and returns an overwritten value.
    model: [(1, "write", "a", -1, -1), (1, "write", "a", -2, -2), (2, "read", "a", None, -1)]
    for model in ("regular", "safe")
}
STRONGER = {model: [s for s, implied in IMPLIES.items() if model in implied] for model in STORES}
"""The immediately stronger models of each model, which its store must violate. Excludes linearizability."""
STRONGER["regular"] = []
STRONGER["causal"] = ["sequential", "causal-convergence"]
STRONGER["causal-convergence"] = ["sequential", "causal"]


def check_valid_then_violated(model: str, seed: int, operations: int) -> None:
    store = STORES[model](seed, operations)
    expected = dict.fromkeys(weaker_than(model), Status.VALID)
    expected |= dict.fromkeys(STRONGER[model], Status.VIOLATION)
    found = registers.check(
        store.history(), list(expected), Semantics(), Limits(), must_converge=model == "eventual"
    )
    assert {name: verdict.status for name, verdict in found.items()} == expected

    operations = sum(event.type == "invoke" for event in store.events)
    for line in PLANTED[model]:
        store.add(*line)
    verdict = registers.check(store.history(), [model], Semantics(), Limits())[model]
    assert verdict.status is Status.VIOLATION
    named = {operation.index for operation in verdict.witness}
    assert named
    assert named <= set(range(operations, operations + len(PLANTED[model]))), verdict.explanation


@pytest.mark.slow
@pytest.mark.ci_cases("causal", "read-your-writes", "writes-follow-reads", "safe")
@pytest.mark.parametrize("model", STORES)
def test_store_satisfies_exactly_its_model_and_injected_violation_is_located(model: str) -> None:
    check_valid_then_violated(model, 1, OPERATIONS)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(2, 12))
@pytest.mark.parametrize("model", STORES)
def test_store_verdicts_hold_for_more_seeds(model: str, seed: int) -> None:
    check_valid_then_violated(model, seed, OPERATIONS)
