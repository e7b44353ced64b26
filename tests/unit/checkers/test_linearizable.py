"""Linearizability checker: example histories, explanations, resource limits and custom data types."""

import json
import random
from collections.abc import Iterable
from typing import Any

import pytest
from tests.unit.checkers.brute_force import register
from tests.unit.checkers.random_histories import random_history

from comity.checkers import (
    REFUSED,
    DataType,
    Event,
    EventType,
    History,
    KeyValue,
    Limits,
    Operation,
    Outcome,
    Refused,
    Register,
    Report,
    Status,
    UnsuitableHistory,
    check_history,
    freeze,
)


def history(*lines: str) -> History:
    """Parse one event per line: process, type, f, an optional JSON value and an optional @key."""

    def events() -> Iterable[Event]:
        for line in lines:
            text, _, key = line.partition(" @")
            process, kind, f, *value = text.split(maxsplit=3)
            parsed = json.loads(value[0]) if value else None
            yield Event(
                int(process),
                EventType(kind),
                f,
                key or None,
                freeze(parsed),
            )

    return History.of(events())


STALE = history(
    "1 invoke write 1",
    "1 ok write 1",
    "2 invoke write 2",
    "2 ok write 2",
    "3 invoke read",
    "1 invoke write 3",
    "3 ok read 1",
    "1 ok write 3",
)


def test_stale_read_explanation_shows_witness_and_conflict() -> None:
    report = check_history(STALE, "register")
    assert report.status is Status.VIOLATION
    assert report.exit_status == 1
    verdict = report.verdicts[0]
    assert [(o.index, o.outcome.value) for o in verdict.witness] == [
        (0, "ok"),
        (1, "ok"),
        (2, "ok"),
        (3, "info"),
    ]
    assert [o.index for o in verdict.linearization] == [0, 1]
    assert [o.index for o in verdict.stuck] == [2]
    assert verdict.explanation.splitlines() == [
        "the history is not linearizable as a register: its smallest failing prefix has 4 operations.",
        "Brackets show the event numbers of each operation's invocation and response.",
        "The history is linearizable until event 6, the response to:",
        "  process 3: read → 1 [4..6]",
        "The longest valid order has 2 of these operations and ends with:",
        "  process 1: write 1 [0..1]",
        "  process 2: write 2 [2..3]",
        "The state is then 2. These operations must come next, but conflict with it:",
        "  process 3: read → 1 [4..6]",
    ]


def test_thin_air_read_is_explained() -> None:
    for name in ("register", "cas-register", "kv"):
        report = check_history(
            history("1 invoke write 1", "1 ok write 1", "2 invoke read", "2 ok read 7"), name
        )
        assert report.status is Status.VIOLATION
        assert "No operation could have produced this result" in report.explanation
        assert "process 2: read → 7 [2..3]" in report.explanation


def test_report_serializes_to_json() -> None:
    report = check_history(STALE, "register")
    plain = json.loads(json.dumps(report.to_json()))
    assert plain["models"] == {"linearizable": "violation"}
    assert plain["verdicts"][0]["stuck"][0]["process"] == 3
    assert plain["verdicts"][0]["witness_operations"] == 4
    empty = json.loads(json.dumps(check_history(history(), "register").to_json()))
    assert (empty["status"], empty["operations"], empty["verdicts"]) == ("untested", 0, [])


def test_violation_witness_contains_only_the_violating_key() -> None:
    report = check_history(
        history(
            "1 invoke write 1 @a",
            "1 ok write 1 @a",
            "1 invoke write 1 @b",
            "1 ok write 1 @b",
            "2 invoke read @a",
            "2 ok read null @a",
            "2 invoke read @b",
            "2 ok read 1 @b",
        ),
        "register",
    )
    assert [verdict.key for verdict in report.verdicts] == ["a"]
    assert {o.key for o in report.verdicts[0].witness} == {"a"}
    assert report.established == "1 of 2 keys are linearizable, 1 are not"


def test_witness_excludes_operations_after_the_violation() -> None:
    # The smallest failing prefix ends where the read of 2 returns, whatever follows.
    tail = [line for n in range(50) for line in (f"1 invoke write {n + 10}", f"1 ok write {n + 10}")]
    report = check_history(
        history("1 invoke write 1", "1 ok write 1", "2 invoke read", "2 ok read 2", *tail), Register()
    )
    assert max(o.completed or 0 for o in report.verdicts[0].witness) == 3


def test_write_of_unknown_outcome_may_take_effect_late() -> None:
    assert check_history(
        history(
            "1 invoke write 1",
            "1 info write 1",
            "2 invoke read",
            "2 ok read null",
            "2 invoke read",
            "2 ok read 1",
        ),
        "register",
    ).valid


def test_conditional_write_of_unknown_outcome_depends_on_key_existence() -> None:
    # SET XX can have written b only if the unobserved APPEND created the key first.
    lines = [
        '0 invoke SET ["b", "XX"]',
        '1 invoke SET ["7", "GET"]',
        '2 invoke APPEND "7"',
        '1 ok SET "b"',
    ]
    assert check_history(history(*lines), "kv").valid
    assert not check_history(history(*lines[:2], lines[3]), "kv").valid


def test_reading_a_failed_write_is_a_violation() -> None:
    lines = ["1 invoke write 1", "1 fail write 1", "2 invoke read", "2 ok read 1"]
    assert check_history(history(*lines), "register").status is Status.VIOLATION


@pytest.mark.slow
def test_unobserved_writes_of_unknown_outcome_do_not_enlarge_search() -> None:
    lines = [f"{n} invoke write {n}" for n in range(10, 5010)]
    for n in range(20):
        lines += [f"1 invoke cas [{json.dumps(n + 6000 if n else None)}, {n + 6001}]"]
        lines += [f"1 ok cas [{json.dumps(n + 6000 if n else None)}, {n + 6001}]"]
    report = check_history(history(*lines), "cas-register")
    assert report.valid
    assert report.statistics["states"] == 0
    lines += ["1 invoke read", "1 ok read 6001"]
    report = check_history(history(*lines), "cas-register")
    assert report.status is Status.VIOLATION
    assert report.statistics["states"] < 1000


def hard_history(operations: int = 60) -> History:
    """Return a history that is expensive to search: many concurrent appends, then one read of the result."""
    random_ = random.Random(1)
    tails = [random_.choice("abcd") * (process % 3 + 1) for process in range(operations)]
    events = [Event(1000, EventType.INVOKE, "append", "x", "d!d")]
    events += [Event(p, EventType.INVOKE, "append", "x", tail) for p, tail in enumerate(tails)]
    events += [Event(p, EventType.OK, "append", "x", tail) for p, tail in enumerate(tails)]
    events.append(Event(0, EventType.INVOKE, "get", "x"))
    events.append(Event(0, EventType.OK, "get", "x", "".join(sorted(tails))[:-1] + "d!d"))
    return History.of(events)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("limits", "limit"),
    [
        (Limits(states=500, clock_ns=lambda: 0), "limit on cached states"),
        (Limits(memory_bytes=1_000_000, clock_ns=lambda: 0), "memory limit"),
    ],
)
def test_resource_limit_gives_unknown_and_is_named(limits: Limits, limit: str) -> None:
    report = check_history(hard_history(), "kv", limits)
    assert report.status is Status.UNKNOWN
    assert report.exit_status == 3
    assert limit in report.explanation
    assert report.verdicts[0].statistics["limit"] == limit
    assert "0 of 1 keys are linearizable, 1 reached a limit" in report.established


def test_time_limit_uses_injected_clock() -> None:
    now_ns = 0

    def clock_ns() -> int:
        nonlocal now_ns
        now_ns += 10
        return now_ns

    report = check_history(hard_history(), "kv", Limits(time_ns=50, clock_ns=clock_ns))
    assert report.status is Status.UNKNOWN
    assert "time limit" in report.explanation
    assert now_ns < 1000


def test_violation_on_one_key_outranks_unknown_on_another() -> None:
    events = [*hard_history().events(), *STALE.events()]
    renamed = [Event(f"{e.process} {e.key}", e.type, e.f, e.key, e.value, e.time) for e in events]
    report = check_history(History.of(renamed), "kv", Limits(states=500, clock_ns=lambda: 0))
    assert report.status is Status.VIOLATION
    assert [verdict.status for verdict in report.verdicts] == [Status.VIOLATION, Status.UNKNOWN]


@pytest.mark.parametrize(
    ("lines", "name", "reason"),
    [
        (["1 invoke cas [1, 2]"], "register", "a register supports read and write"),
        (["1 invoke cas 5"], "cas-register", "cas takes"),
        (['1 invoke SET ["v", "EX", 10]', '1 ok SET "OK"'], "kv", "expiry is not modelled"),
        (['1 invoke LPUSH "v"', "1 ok LPUSH 1"], "kv", "kv supports get"),
        (['1 invoke GET "v"', "1 ok GET null"], "kv", "0 to 0 arguments"),
        (['1 invoke APPEND "v"', "1 ok APPEND null"], "kv", "must be an integer, not nothing"),
        (['1 invoke EXEC [["GET"]]', "1 ok EXEC [1, 2]"], "kv", "one reply per command"),
        (["1 invoke read", "1 info read", "2 invoke dance"], "register", "a register supports"),
        (["1 invoke read"], "log", "unknown data type 'log'"),
    ],
)
def test_unsupported_operation_or_type_is_rejected(lines: list[str], name: str, reason: str) -> None:
    with pytest.raises(UnsuitableHistory, match=reason):
        check_history(history(*lines), name)


def test_transaction_over_two_keys_is_rejected() -> None:
    value = (("r", "x", None), ("w", "y", 1))
    with pytest.raises(UnsuitableHistory, match="must use one key"):
        check_history(History.of([Event(1, EventType.INVOKE, "txn", None, value)]), "kv")


def test_initial_option_lets_missing_key_read_as_empty_string() -> None:
    lines = [
        "1 invoke get",
        '1 ok get ""',
        '1 invoke append "x"',
        '1 ok append "x"',
        "1 invoke get",
        '1 ok get "x"',
    ]
    assert check_history(history(*lines), KeyValue(initial="")).valid
    assert not check_history(history(*lines), KeyValue()).valid


class Mutex(DataType):
    """A custom data type with only the two required methods. The state is the lock holder."""

    name = "mutex"

    def initial(self) -> Any:
        return None

    def step(self, state: Any, operation: Operation) -> Any | Refused:
        if operation.f == "acquire":
            return operation.process if state is None else REFUSED
        return None if state == operation.process else REFUSED


def mutex_report(*lines: str) -> Report:
    return check_history(history(*lines), Mutex())


def test_custom_data_type_needs_only_initial_and_step() -> None:
    assert mutex_report(
        "1 invoke acquire",
        "2 invoke acquire",
        "1 ok acquire",
        "1 invoke release",
        "2 ok acquire",
        "1 ok release",
    ).valid
    report = mutex_report("1 invoke acquire", "1 ok acquire", "2 invoke acquire", "2 ok acquire")
    assert report.status is Status.VIOLATION
    assert "process 2: acquire" in report.explanation


def test_unknown_outcome_acquire_is_optional_and_only_holder_can_release() -> None:
    assert mutex_report("1 invoke acquire", "1 info acquire", "2 invoke acquire", "2 ok acquire").valid
    assert not mutex_report(
        "1 invoke acquire", "1 ok acquire", "3 invoke release", "2 invoke acquire", "2 ok acquire"
    ).valid


@pytest.mark.slow
def test_history_of_100000_operations_needs_few_search_nodes() -> None:
    # Count work instead of time. One search node per operation would be 100,000.
    random_ = random.Random(5)

    def draw(random_: random.Random) -> tuple[str, Any]:
        return ("read", None) if random_.random() < 0.5 else ("write", random_.randrange(5))

    large = random_history(
        random_,
        register,
        None,
        draw,
        lambda *_: None,
        operations=100_000,
        processes=10,
        keys=100,
        corruption=0.0,
    )
    report = check_history(large, "register")
    assert report.valid
    assert report.keys == 100
    assert report.operations == 100_000
    assert report.statistics["nodes"] < 50_000


def test_checker_does_not_mutate_outcomes() -> None:
    before = [o.outcome for o in STALE.operations]
    check_history(STALE, "register")
    assert [o.outcome for o in STALE.operations] == before == [Outcome.OK] * 4
