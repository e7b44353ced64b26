"""The soak test's oracle accepts exactly the possible outcomes, and its resource check finds a leak."""

import pytest
from tests.soak.oracle import Expiring, Key, Oracle, Violation, Write
from tests.soak.resources import trend

A, B = Key(0, "a"), Key(1, "b")
MIB = 1 << 20


def append(text: str) -> Write:
    return Write([("APPEND", A, text), ("APPEND", B, text)])


def after_acknowledged_and_indeterminate_write() -> Oracle:
    oracle = Oracle()
    oracle.acknowledged(append("1"), [1, 1])
    oracle.indeterminate(append("2"))
    return oracle


@pytest.mark.parametrize("reads", [["1", "1"], ["12", "12"], ["1", "12"]])
def test_indeterminate_write_may_take_effect_at_once_later_or_never(reads: list[str]) -> None:
    oracle = after_acknowledged_and_indeterminate_write()
    for text in reads:
        oracle.read({A: text, B: text}, 0, 0)


@pytest.mark.parametrize(
    "found",
    [{}, {A: "2", B: "2"}, {A: "12", B: "1"}, {A: "122", B: "122"}, {A: "13", B: "13"}, {A: "21", B: "21"}],
    ids=["lost", "acknowledged one lost", "torn", "applied twice", "rejected one applied", "reordered"],
)
def test_impossible_read_is_a_violation(found: dict[Key, str]) -> None:
    with pytest.raises(Violation):
        after_acknowledged_and_indeterminate_write().read(found, 0, 0)


def test_indeterminate_write_cannot_vanish_once_it_was_read() -> None:
    oracle = after_acknowledged_and_indeterminate_write()
    oracle.read({A: "12", B: "12"}, 0, 0)
    with pytest.raises(Violation):
        oracle.read({A: "1", B: "1"}, 0, 0)


def test_reply_decides_whether_an_earlier_write_took_effect() -> None:
    oracle = after_acknowledged_and_indeterminate_write()
    oracle.acknowledged(append("3"), [2, 2])
    with pytest.raises(Violation):
        oracle.read({A: "123", B: "123"}, 0, 0)
    oracle.read({A: "132", B: "132"}, 0, 0)


def test_job_delivered_twice_is_a_violation() -> None:
    oracle, queue = Oracle(), Key(0, "queue", "list")
    oracle.acknowledged(Write([("RPUSH", queue, "job")]), [1])
    oracle.acknowledged(Write([("LPOP", queue)]), ["job"])
    with pytest.raises(Violation):
        oracle.acknowledged(Write([("LPOP", queue)]), ["job"])


def test_key_expires_neither_early_nor_late() -> None:
    oracle, key = Oracle(), Key(0, "session", "expiring")
    oracle.acknowledged(Write([("SET", key, "x", "PXAT", 5000)]), ["OK"])
    for found, at_ms in (({}, 4000), ({key: Expiring("x", 5000)}, 6000), ({key: Expiring("x", -1)}, 4000)):
        with pytest.raises(Violation):
            oracle.read(found, at_ms, at_ms)
    assert oracle.read({}, 6000, 6000) == [key]


def test_evicted_key_cannot_return() -> None:
    oracle, key = Oracle(), Key(2, "page", "evictable")
    oracle.acknowledged(Write([("SET", key, "x")]), ["OK"])
    assert oracle.read({}, 0, 0) == [key]
    with pytest.raises(Violation):
        oracle.read({key: "x"}, 0, 0)


@pytest.mark.parametrize(("leak_per_s", "flat"), [(0, True), (16 << 10, False)])
def test_trend_ignores_warm_up_and_log_truncation_but_not_a_leak(leak_per_s: int, flat: bool) -> None:
    samples = [(at, min(at, 800) * MIB // 8 + at % 7 * MIB + at * leak_per_s) for at in range(3600)]
    assert trend(samples, 3600).flat is flat
    assert trend(samples[:2000], 3600) is None
