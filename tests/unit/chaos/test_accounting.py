"""Write accounting reports writes that were lost, duplicated, or applied although rejected."""

from typing import Any

import pytest

from comity.chaos.accounting import account_for_writes, longest_outage_ns, slowest_recovery_ns
from comity.checkers.history import History
from comity.checkers.recorder import Recorder


def history(*operations: tuple[str, str, Any, str, Any]) -> History:
    """Build a sequential history from (f, key, value, outcome, result) tuples."""
    recorder = Recorder()
    for number, (f, key, value, outcome, result) in enumerate(operations):
        recorder.invoke(number, f, key, value, time_ns=10 * number)
        if outcome == "ok":
            recorder.ok(number, result, time_ns=10 * number + 5)
        elif outcome == "fail":
            recorder.fail(number, time_ns=10 * number + 5)
        elif outcome == "info":
            recorder.info(number, time_ns=10 * number + 5)
    return recorder.history()


def problems(final: dict[str, str | None], *operations: tuple[str, str, Any, str, Any]) -> tuple[str, ...]:
    return account_for_writes(history(*operations), final).problems


def test_no_problem_when_every_acknowledged_write_is_present() -> None:
    account = account_for_writes(
        history(
            ("SET", "ledger:1", "a", "ok", "OK"),
            ("SET", "ledger:2", "b", "fail", None),
            ("SET", "ledger:3", "c", "info", None),
            ("APPEND", "log:4", "x;", "ok", 2),
            ("APPEND", "log:4", "y;", "info", None),
            ("INCR", "counter:5", None, "ok", 1),
            ("INCR", "counter:5", None, "open", None),
            ("SET", "register:6", "d", "ok", "OK"),
            ("cas", "register:6", ["d", "e"], "ok", "OK"),
            ("GET", "register:6", None, "ok", "e"),
        ),
        {
            "ledger:1": "a",
            "ledger:2": None,
            "ledger:3": None,
            "log:4": "x;y;",
            "counter:5": "2",
            "register:6": "e",
        },
    )
    assert account.problems == ()
    assert (account.acknowledged, account.refused, account.unknown) == (5, 1, 3)


@pytest.mark.parametrize(
    ("found", "operations", "expected"),
    [
        (None, [("SET", "ledger:1", "a", "ok", "OK")], "SET 'a' by process 0 was acknowledged"),
        (
            "a",
            [("SET", "ledger:1", "a", "fail", None)],
            "was rejected, but the final read returned its value",
        ),
        ("z", [("SET", "ledger:1", "a", "ok", "OK")], "'z', which was never written"),
        (
            "a",
            [("SET", "register:1", "a", "ok", "OK"), ("SET", "register:1", "b", "ok", "OK")],
            "SET 'b' by process 1 was acknowledged, but the final read returned the older 'a'",
        ),
        ("y;", [("APPEND", "log:1", "x;", "ok", 2)], "APPEND 'x;' by process 0 was acknowledged"),
        ("x;x;", [("APPEND", "log:1", "x;", "info", None)], "is in the log 2 times"),
        ("x;", [("APPEND", "log:1", "x;", "fail", None)], "was rejected, but is in the final log"),
        ("x;y;", [("APPEND", "log:1", "x;", "ok", 2)], "'y;', which was never appended"),
        (
            "1",
            [("INCR", "counter:1", None, "ok", 1), ("INCR", "counter:1", None, "ok", 2)],
            "2 INCRs were acknowledged, but the final value is 1: 1 lost",
        ),
        ("2", [("INCR", "counter:1", None, "ok", 1)], "at most 1 INCRs could have been applied"),
        (
            "2",
            [("INCR", "counter:1", None, "ok", 1), ("INCR", "counter:1", None, "ok", 1)],
            "INCR returned the value 1 to 2 requests",
        ),
    ],
)
def test_each_violation_is_described_with_its_key(
    found: str | None, operations: list[tuple[str, str, Any, str, Any]], expected: str
) -> None:
    key = operations[0][1]
    sentences = problems({key: found}, *operations)
    assert any(expected in sentence for sentence in sentences), sentences
    assert all(sentence.startswith(key) for sentence in sentences)


def test_key_without_final_read_is_a_problem() -> None:
    assert "has no final read" in problems({}, ("SET", "ledger:1", "a", "ok", "OK"))[0]


def test_concurrent_writes_may_apply_in_either_order() -> None:
    recorder = Recorder()
    recorder.invoke(1, "SET", "register:1", "a")
    recorder.invoke(2, "SET", "register:1", "b")
    recorder.ok(1, "OK")
    recorder.ok(2, "OK")
    for found in ("a", "b"):
        assert account_for_writes(recorder.history(), {"register:1": found}).problems == ()


def test_longest_gap_is_measured_between_acknowledged_writes_of_all_clients() -> None:
    recorder = Recorder()
    for process, (begun, ended) in enumerate([(0, 10), (5, 12), (13, 40), (20, 90)]):
        recorder.invoke(process, "SET", "ledger:1", str(process), time_ns=begun)
        recorder.ok(process, "OK", time_ns=ended)
    recorder.invoke(9, "GET", "ledger:1", time_ns=50)
    recorder.ok(9, "3", time_ns=60)
    assert longest_outage_ns(recorder.history()) == (50, 40)


def test_recovery_time_runs_from_fault_end_to_next_acknowledged_write() -> None:
    recorder = Recorder()
    for process, (begun, ended) in enumerate([(0, 10), (100, 130), (200, 290), (295, 300)]):
        recorder.invoke(process, "SET", "ledger:1", str(process), time_ns=begun)
        recorder.ok(process, "OK", time_ns=ended)
    history = recorder.history()
    assert slowest_recovery_ns(history, [(20, 110)]) == 20
    assert slowest_recovery_ns(history, [(20, 110), (140, 220)]) == 70
    assert slowest_recovery_ns(history, [(20, 110), (140, 220), (280, 285)]) == 20, (
        "a fault that begins before recovery is measured separately"
    )
    assert slowest_recovery_ns(history, [(400, 500)]) == 0
