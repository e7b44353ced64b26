"""The verdict of a chaos run: any single failed guarantee makes it a violation."""

import json
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from comity.chaos import exit_codes
from comity.chaos.verdict import Evidence, check_run
from comity.checkers import History, Limits, Recorder, Status


def sound_history() -> History:
    recorder = Recorder()
    recorder.invoke(1, "SET", "ledger:1", "a", time_ns=10)
    recorder.ok(1, "OK", time_ns=20)
    recorder.invoke(1, "SET", "register:2", "b", time_ns=30)
    recorder.ok(1, "OK", time_ns=1_000_000_020)
    recorder.invoke(9, "GET", "ledger:1")
    recorder.ok(9, "a")
    return recorder.history()


SOUND: dict[str, Any] = {
    "final": {"ledger:1": "a", "register:2": "b"},
    "digests": {1: (7, "aa"), 2: (7, "aa"), 3: (7, "aa")},
}


def test_run_without_problems_is_valid() -> None:
    judgement = check_run(Evidence(sound_history(), **SOUND))
    assert judgement.status is Status.VALID
    assert judgement.exit_status == 0
    assert judgement.problems == ()
    assert judgement.outage_ns == 1_000_000_000


@pytest.mark.parametrize(
    ("broken", "expected"),
    [
        ({"final": {"ledger:1": None, "register:2": "b"}}, "ledger:1: SET 'a' by process 1 was acknowledged"),
        ({"digests": {1: (7, "aa"), 2: (7, "bb"), 3: (7, "aa")}}, "the replicas differ at index 7"),
        ({"crashes": ["node 2 ended by itself"]}, "node 2 ended by itself"),
        ({"missed": ["not ready within 60 s"]}, "not ready within 60 s"),
        ({"unexpected": Counter({"ERR oops": 3})}, "unexpected error reply, 3 times: ERR oops"),
    ],
)
def test_any_single_problem_is_a_violation(broken: dict[str, Any], expected: str) -> None:
    judgement = check_run(Evidence(sound_history(), **(SOUND | broken)))
    assert judgement.status is Status.VIOLATION
    assert judgement.exit_status == 1
    assert len(judgement.problems) == 1
    assert expected in judgement.problems[0]
    assert json.loads(json.dumps(judgement.to_json()))["problems"] == list(judgement.problems)


def test_run_without_acknowledged_write_is_untested() -> None:
    recorder = Recorder()
    recorder.invoke(1, "SET", "ledger:1", "a")
    recorder.fail(1)
    recorder.invoke(2, "GET", "ledger:1")
    recorder.ok(2, None)
    judgement = check_run(Evidence(recorder.history(), {"ledger:1": None}))
    assert judgement.exit_status == exit_codes.NOTHING_TESTED
    assert judgement.to_json()["status"] == "untested"


def test_a_stale_read_is_a_violation_although_every_write_is_found() -> None:
    recorder = Recorder()
    for value in ("a", "b"):
        recorder.invoke(1, "SET", "register:1", value)
        recorder.ok(1, "OK")
    recorder.invoke(2, "GET", "register:1")
    recorder.ok(2, "a")
    judgement = check_run(Evidence(recorder.history(), {"register:1": "b"}))
    assert judgement.account.problems == ()
    assert judgement.exit_status == 1
    assert "register:1" in judgement.problems[0]


def test_check_that_exceeds_its_limits_is_unknown() -> None:
    recorder = Recorder()
    for process in range(12):  # The values are prefixes of each other, so the read reveals no order.
        recorder.invoke(process, "append", "log:1", "ab"[process % 2] * (process % 3 + 1))
    for process in range(12):
        recorder.ok(process)
    recorder.invoke(99, "get", "log:1")
    recorder.ok(99, "ab" * 11 + "aabb")
    judgement = check_run(Evidence(recorder.history(), {}), Limits(states=1))
    assert judgement.status is Status.UNKNOWN
    assert judgement.exit_status == 3


@pytest.mark.parametrize("checks", ["levels", "keyspaces"])
def test_undecided_check_of_a_level_or_keyspace_makes_the_run_undecided(checks):
    verdict = check_run(Evidence(sound_history(), **SOUND))
    undecided = {"causal": SimpleNamespace(models={"causal": Status.UNKNOWN})}
    assert replace(verdict, **{checks: undecided}).status is Status.UNKNOWN
    assert list(replace(verdict, **{checks: undecided}).undecided) == [f"{checks[:-1]} causal"]
