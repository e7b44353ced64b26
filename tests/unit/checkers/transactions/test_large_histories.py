"""Isolation levels on large histories: each store passes its own level, and injected anomalies are
located.
"""

from typing import Any

import pytest
from tests.unit.checkers.transactions.stores import LevelStore

from comity.checkers import Limits, Status, transactions
from comity.checkers.models import IMPLIES, TRANSACTIONAL_MODELS, weaker_than

TRANSACTIONS = 10_000
BOTH = ("list-append", "rw-register")

Steps = tuple[tuple[str, str, Any], ...]
Line = tuple[int, str, Steps]


def empty_value(data_type: str) -> Any:
    return () if data_type == "list-append" else None


def single_value(data_type: str, value: int) -> Any:
    """Return the result of reading a key to which only `value` was written."""
    return (value,) if data_type == "list-append" else value


def without_results(steps: Steps) -> Steps:
    return tuple((f, key, None if f == "r" else value) for f, key, value in steps)


def sequential(*done: tuple[int, Steps]) -> list[Line]:
    return [line for p, steps in done for line in ((p, "invoke", without_results(steps)), (p, "ok", steps))]


def concurrent(*done: tuple[int, Steps]) -> list[Line]:
    return [
        *((p, "invoke", without_results(steps)) for p, steps in done),
        *((p, "ok", steps) for p, steps in done),
    ]


def planted(model: str, data_type: str) -> tuple[list[Line], str]:
    """Return events that violate `model` but no weaker level, and the name of the anomaly."""
    none = empty_value(data_type)

    def one(value: int) -> Any:
        return single_value(data_type, value)

    write_a: Steps = (("w", "a", -1),)
    skew = concurrent(
        (1, (("r", "a", none), ("w", "b", -1))),
        (2, (("r", "b", none), ("w", "a", -2))),
    )
    inverted: tuple[Steps, Steps, Steps] = (
        (("r", "b", none), ("w", "a", -1)),
        (("w", "b", -2),),
        (("r", "a", none),),
    )

    def around(second: int, third: int) -> list[Line]:
        """Return events in which the first transaction spans the other two, which run one after the other."""
        return [
            (1, "invoke", without_results(inverted[0])),
            *sequential((second, inverted[1]), (third, inverted[2])),
            (1, "ok", inverted[0]),
        ]

    match model:
        case "strict-serializable":
            return around(2, 3), "G2-item-realtime"
        case "strong-session-serializable":
            return around(2, 2), "G2-item-process"
        case "serializable" | "repeatable-read":
            return skew, "write-skew"
        case "strong-snapshot-isolation":
            return sequential((1, write_a), (2, (("r", "a", none),))), "G-single-realtime"
        case "strong-session-snapshot-isolation":
            return sequential((1, write_a), (1, (("r", "a", none),))), "G-single-process"
        case "snapshot-isolation":
            return concurrent(
                (1, write_a),
                (2, (("w", "b", -2),)),
                (3, (("r", "a", one(-1)), ("r", "b", none))),
                (4, (("r", "b", one(-2)), ("r", "a", none))),
            ), "long-fork"
        case "parallel-snapshot-isolation":
            return concurrent(
                (1, write_a),
                (2, (("r", "a", one(-1)), ("w", "b", -2))),
                (3, (("r", "b", one(-2)), ("r", "a", none))),
            ), "G-single"
        case "cursor-stability":
            return concurrent(
                (1, (("r", "a", none), ("w", "a", -1))),
                (2, (("r", "a", none), ("w", "a", -2))),
            ), "lost-update"
        case "monotonic-atomic-view":
            return concurrent(
                (1, (("w", "a", -1), ("w", "b", -2))),
                (2, (("r", "a", one(-1)), ("r", "b", none))),
            ), "vanishing-transaction"
        case "read-atomic":
            return concurrent(
                (1, (("w", "a", -1), ("w", "b", -2))),
                (2, (("r", "b", none), ("r", "a", one(-1)))),
            ), "fractured-read"
        case "read-committed":
            return concurrent(
                (1, (("w", "a", -1), ("r", "b", one(-2)))), (2, (("w", "b", -2), ("r", "a", one(-1))))
            ), "G1c"
        case "read-uncommitted" if data_type == "list-append":
            return concurrent(
                (1, (("w", "a", -1), ("w", "b", -1))),
                (2, (("w", "a", -2), ("w", "b", -2))),
                (3, (("r", "a", (-1, -2)), ("r", "b", (-2, -1)))),
            ), "G0"
        case _:
            return concurrent(
                (1, (("r", "a", -2), ("w", "a", -1))),
                (2, (("r", "a", -1), ("w", "a", -2))),
            ), "cyclic-versions"


def check_valid_then_violated(model: str, data_type: str, count: int, seed: int) -> None:
    store = LevelStore(model, data_type, seed, count)
    found = transactions.check(store.history(), data_type, Limits())
    for weaker in weaker_than(model):
        assert found.models[weaker] is Status.VALID, (weaker, found.statistics)
    for stronger in TRANSACTIONAL_MODELS:
        # Without predicate reads, repeatable read is equivalent to serializability.
        if model in IMPLIES[stronger] and model != "repeatable-read":
            assert found.models[stronger] is Status.VIOLATION, stronger

    lines, anomaly = planted(model, data_type)
    operations = store.plant(*lines)
    found = transactions.check(store.history(), data_type, Limits())
    assert found.models[model] is Status.VIOLATION
    for weaker in weaker_than(model) - {model, "repeatable-read"}:
        assert found.models[weaker] is Status.VALID, weaker
    named = [{o.index for o in v.witness} for v in found.anomalies if v.anomaly == anomaly]
    assert any(witness <= operations and len(witness) > 1 for witness in named), (named, operations)


@pytest.mark.slow
@pytest.mark.ci_cases(
    "strict-serializable-list-append",
    "strong-snapshot-isolation-rw-register",
    "parallel-snapshot-isolation-list-append",
    "monotonic-atomic-view-rw-register",
    "read-uncommitted-list-append",
)
@pytest.mark.parametrize(
    ("model", "data_type"), [(model, BOTH[place % 2]) for place, model in enumerate(TRANSACTIONAL_MODELS)]
)
def test_store_satisfies_exactly_its_level_and_injected_anomaly_is_located(
    model: str, data_type: str
) -> None:
    check_valid_then_violated(model, data_type, TRANSACTIONS, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "data_type"), [(model, BOTH[1 - place % 2]) for place, model in enumerate(TRANSACTIONAL_MODELS)]
)
def test_store_verdicts_hold_on_smaller_history_of_other_data_type(model: str, data_type: str) -> None:
    check_valid_then_violated(model, data_type, TRANSACTIONS // 20, 2)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(3, 8))
@pytest.mark.parametrize("data_type", BOTH)
@pytest.mark.parametrize("model", TRANSACTIONAL_MODELS)
def test_store_verdicts_hold_for_more_seeds_and_both_data_types(
    model: str, data_type: str, seed: int
) -> None:
    check_valid_then_violated(model, data_type, TRANSACTIONS, seed)
