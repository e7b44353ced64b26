"""Keys and models share one budget, and an expensive check must not starve the cheap ones."""

import random
from typing import Any

import pytest
from tests.unit.checkers.brute_force import key_value
from tests.unit.checkers.random_histories import random_history

from comity.checkers import (
    Event,
    EventType,
    History,
    KeyValue,
    Limits,
    Semantics,
    Status,
    check_history,
    registers,
    transactions,
)
from comity.checkers.parallel import check_in_parallel
from comity.checkers.registers.saturation import LimitReached
from comity.checkers.transactions.orders import VersionOrderSearch

LIMITS = Limits(states=200_000, clock_ns=lambda: 0)


def hard_key(appends: int = 60) -> list[Event]:
    """Return events that are expensive to search: concurrent appends, then a read that no order explains."""
    rng = random.Random(1)
    tails = [rng.choice("abcd") * (process % 3 + 1) for process in range(appends)]
    events = [Event(f"hard {p}", EventType.INVOKE, "append", "hard", tail) for p, tail in enumerate(tails)]
    events += [Event(f"hard {p}", EventType.OK, "append", "hard", tail) for p, tail in enumerate(tails)]
    text = "".join(sorted(tails))[:-2] + "xdd"
    events += [Event("hard", EventType.INVOKE, "append", "hard", "dxd")]
    events += [Event("hard reader", EventType.INVOKE, "get", "hard")]
    return [*events, Event("hard reader", EventType.OK, "get", "hard", text)]


def broken_key(writes: int = 200) -> list[Event]:
    """Return events for a key with more operations than `hard_key` and a stale read at the end."""
    events = []
    for value in range(writes):
        events += [Event("w", kind, "put", "broken", f"{value}") for kind in (EventType.INVOKE, EventType.OK)]
    return [
        *events,
        Event("r", EventType.INVOKE, "get", "broken"),
        Event("r", EventType.OK, "get", "broken", "7"),
    ]


@pytest.mark.slow
def test_hard_key_does_not_hide_violation_on_another_key() -> None:
    report = check_history(History.of([*hard_key(), *broken_key()]), "kv", LIMITS)
    assert report.status is Status.VIOLATION
    assert [verdict.key for verdict in report.verdicts] == ["broken", "hard"]
    assert report.statistics["states"] < 10_000
    assert "the search stopped because another key is not linearizable" in report.verdicts[1].explanation
    assert report.established == "0 of 2 keys are linearizable, 1 are not, 1 are undecided"


@pytest.mark.slow
def test_parallel_check_does_not_wait_for_hard_key_after_violation() -> None:
    history = History.of([*hard_key(), *broken_key()])
    report = check_in_parallel(history, KeyValue(), Limits(states=200_000), jobs=2)
    assert report.status is Status.VIOLATION
    assert report.statistics["states"] < 10_000


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("unknown", [0.0, 0.1])
@pytest.mark.parametrize("corruption", [0.0, 1.0])
def test_twenty_concurrent_appenders_need_little_search(unknown: float, corruption: float) -> None:
    rng = random.Random(f"{unknown} {corruption}")
    count = 0

    def draw(rng: random.Random) -> tuple[str, Any]:
        nonlocal count
        count += 1
        return rng.choice(["get", "get", "put", *["append"] * 7]), f"{count % 1_990};"

    def stale(rng: random.Random, f: str, result: Any) -> Any:
        return (
            result[: result.rindex(";", 0, -1) + 1] if f == "get" and str(result).count(";") > 2 else result
        )

    history = random_history(
        rng,
        key_value,
        None,
        draw,
        stale,
        operations=2_000,
        processes=20,
        corruption=corruption,
        unknown=unknown,
    )
    report = check_history(history, "kv", LIMITS)
    assert report.status is (Status.VIOLATION if corruption else Status.VALID)
    assert report.statistics["nodes"] < 4_000


def test_sequential_timeout_leaves_other_models_decided(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_ns = 0

    def endless(*_: object) -> None:
        nonlocal now_ns
        now_ns = 100
        raise LimitReached("time limit")

    monkeypatch.setattr(registers, "saturated", endless)
    history = History.of(
        [Event(1, kind, "write", "x", 1) for kind in (EventType.INVOKE, EventType.OK)]
        + [Event(2, EventType.INVOKE, "read", "x"), Event(2, EventType.OK, "read", "x", 1)]
    )
    limits = Limits(clock_ns=lambda: now_ns)
    verdicts = registers.check(history, registers.MODELS, Semantics(), limits, deadline_ns=50)
    assert list(verdicts) == list(registers.MODELS)
    others = {name: each.status for name, each in verdicts.items() if each.status is not Status.VALID}
    assert others == {"sequential": Status.UNKNOWN, "eventual": Status.UNTESTED}


def test_version_order_timeout_leaves_weaker_isolation_levels_decided(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_ns = 0

    def endless(orders: VersionOrderSearch) -> None:
        nonlocal now_ns
        now_ns = 100
        orders.check_deadline()

    monkeypatch.setattr(VersionOrderSearch, "refutation", endless)
    history = History.of(
        [Event(1, kind, "txn", None, (("w", "x", 1),)) for kind in (EventType.INVOKE, EventType.OK)]
        + [Event(2, EventType.INVOKE, "txn", None, (("r", "x", None),))]
        + [Event(2, EventType.OK, "txn", None, (("r", "x", 1),))]
    )
    found = transactions.check(history, "rw-register", Limits(clock_ns=lambda: now_ns), deadline_ns=50)
    assert found.models["serializable"] is Status.UNKNOWN
    assert found.models["read-atomic"] is Status.VALID
    assert found.models["read-committed"] is Status.VALID
