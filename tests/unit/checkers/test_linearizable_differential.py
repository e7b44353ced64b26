"""Differential tests of the linearizability checker against brute force, on small random histories."""

import random
from typing import Any

import pytest
from tests.support.checkers.operation_generators import (
    CASES,
    Case,
    histories,
)
from tests.unit.checkers.brute_force import is_linearizable, register
from tests.unit.checkers.random_histories import Draw, random_history

from comity.checkers import (
    CasRegister,
    DataType,
    History,
    KeyValue,
    Limits,
    Operation,
    Outcome,
    Register,
    Report,
    Status,
)
from comity.checkers.datatypes import REFUSED
from comity.checkers.linearizability import check
from comity.checkers.linearizability.problem import prefix_of, problem_of
from comity.checkers.linearizability.search import StopReason, search

HISTORIES = 1500
LIMITS = Limits(clock_ns=lambda: 0)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
@pytest.mark.parametrize("part", range(2))
def test_verdict_matches_brute_force(case: Case, part: int) -> None:
    counts = {True: 0, False: 0}
    for history in histories(case, HISTORIES, f"part {part}"):
        expected = is_linearizable(history, case.initial, case.specification)
        counts[expected] += 1
        report = check(history, case.data_type, LIMITS)
        assert report.valid == expected, "\n".join(map(str, history.events()))
        if not expected:
            assert report.status is Status.VIOLATION
            assert_witness_holds(case, history, report)
    # Guard against a vacuous test: both verdicts must be common.
    assert min(counts.values()) > HISTORIES // 20


@pytest.mark.slow
@pytest.mark.ci_cases("register", "kv", "kv-adding", "kv-texts-and-deletes")
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_verdict_matches_brute_force_with_many_unknown_outcomes(case: Case) -> None:
    random_ = random.Random(f"{case.name} unknown")
    counts = {True: 0, False: 0}
    for _ in range(HISTORIES // 3):
        history = random_history(
            random_,
            case.specification,
            case.initial,
            case.draw,
            case.corrupt,
            operations=random_.randint(9, 14),
            processes=4,
            unknown=random_.choice([0.3, 0.6]),
        )
        expected = is_linearizable(history, case.initial, case.specification)
        counts[expected] += 1
        assert check(history, case.data_type, LIMITS).valid == expected
    assert min(counts.values()) > 10


def assert_witness_holds(case: Case, history: History, report: Report) -> None:
    """Assert that the witness is a minimal failing prefix and that its partial linearization is valid."""
    verdict = report.verdicts[0]
    assert verdict.smallest
    events = list(history.events())
    end = max(o.completed for o in verdict.witness if o.outcome is Outcome.OK and o.completed is not None)
    failed = {o.invoked for o in history.operations if o.outcome is Outcome.FAIL}
    failed |= {o.completed for o in history.operations if o.outcome is Outcome.FAIL and o.completed}
    only = [
        event
        for place, event in enumerate(events[: end + 1])
        if event.key == verdict.key and place not in failed
    ]
    assert not is_linearizable(History.of(only), case.initial, case.specification)
    assert is_linearizable(History.of(only[:-1]), case.initial, case.specification)
    assert {o.index for o in verdict.linearization} <= {o.index for o in verdict.witness}
    assert_valid_order(case.data_type, verdict.linearization)
    thin_air = "No operation could have produced" in verdict.explanation
    if not thin_air:
        # Every operation that returned before the first stuck one must be in the linearization.
        placed = {o.index for o in verdict.linearization}
        blocked = verdict.stuck[0].completed
        assert blocked is not None
        assert blocked <= end
        done = [o for o in verdict.witness if o.outcome is Outcome.OK and o.completed is not None]
        assert {o.index for o in done if o.completed is not None and o.completed < blocked} <= placed
    assert verdict.stuck
    assert not {o.index for o in verdict.stuck} & {o.index for o in verdict.linearization}
    assert str(verdict.stuck[0].process) in verdict.explanation


@pytest.mark.slow
def test_explanation_falls_back_when_its_state_budget_runs_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("comity.checkers.linearizability.EXPLANATION_STATES", 4)
    seen = {
        "Applying these operations next": 0,
        "A limit was reached": 0,
        "These operations must come next": 0,
    }
    for case in CASES[4:]:
        for history in histories(case, HISTORIES, "costly"):
            report = check(history, case.data_type, LIMITS)
            if report.status is Status.VIOLATION:
                if "A limit was reached" not in report.explanation:
                    assert_witness_holds(case, history, report)
                for phrase in seen:
                    seen[phrase] += phrase in report.explanation
    assert min(seen.values()) > 10


def assert_valid_order(data_type: DataType, order: tuple[Operation, ...]) -> None:
    state = data_type.initial()
    for place, operation in enumerate(order):
        state = data_type.step(state, operation)
        assert state is not REFUSED
        for earlier in order[:place]:
            if operation.outcome is Outcome.OK and operation.completed is not None:
                assert not operation.completed < earlier.invoked


def failed_cas_observes(state: Any, f: str, value: Any) -> tuple[Any, Any]:
    """Specify a register on which a failed cas, renamed `differs`, observes a value other than the expected
    one.
    """
    if f == "differs":
        return state, state != value[0]
    return register(state, f, value)


@pytest.mark.slow
def test_compare_failed_semantics_matches_brute_force() -> None:
    case = CASES[2]
    data_type = CasRegister(failed_cas="compare-failed")
    verdicts = set()
    for history in histories(case, 2 * HISTORIES, "compare failed"):
        read_as_observation = History(
            [
                Operation(
                    o.index, o.process, "differs", o.key, o.value, True, Outcome.OK, o.invoked, o.completed
                )
                if o.f == "cas" and o.outcome is Outcome.FAIL
                else o
                for o in history.operations
            ],
            [],
            history.event_count,
        )
        expected = is_linearizable(read_as_observation, None, failed_cas_observes)
        assert check(history, data_type, LIMITS).valid == expected
        verdicts.add((expected, check(history, CasRegister(), LIMITS).valid))
    assert verdicts == {(True, True), (False, False), (False, True)}


@pytest.mark.slow
def test_wildcard_nil_read_matches_any_value() -> None:
    for history in histories(CASES[1], HISTORIES, "wildcard"):
        seen = [o for o in history.operations if not (o.f == "read" and o.result is None)]
        expected = is_linearizable(History(seen, [], history.event_count), 0, register)
        assert check(history, Register(initial=0, nil_read="wildcard"), LIMITS).valid == expected


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_dropping_unobservable_operations_preserves_verdict(case: Case) -> None:
    left_out = 0
    for history in histories(case, HISTORIES // 2, "needless"):
        for key in history.all_keys():
            operations = [o for o in history.operations if o.key == key and case.data_type.counts(o)]
            problem = problem_of(case.data_type, operations)
            left_out += problem.dropped
            whole = problem_of(_KeepsAll(case.data_type), operations)
            assert whole.dropped == 0
            assert search(problem, LIMITS, None).stop_reason == search(whole, LIMITS, None).stop_reason
    assert left_out > 10 or case.name == "kv-adding"


class _KeepsAll(DataType):
    """A wrapper that hides a data type's optimization hooks, so that no operation is dropped or merged."""

    def __init__(self, inner: DataType) -> None:
        self.name = inner.name
        self._inner = inner

    def initial(self) -> Any:
        return self._inner.initial()

    def step(self, state: Any, operation: Operation) -> Any:
        return self._inner.step(state, operation)


def unique_write_generator(written: list[int]) -> Draw:
    def draw(random_: random.Random) -> tuple[str, Any]:
        if random_.random() < 0.6:
            return "read", None
        written.append(len(written) + 1)
        return "write", written[-1]

    return draw


@pytest.mark.slow
def test_zones_agree_with_search_when_written_values_are_unique() -> None:
    random_ = random.Random("zones")
    counts = {StopReason.FOUND: 0, StopReason.NONE: 0}
    for _ in range(2 * HISTORIES):
        written: list[int] = []

        def corrupt(random_: random.Random, f: str, result: Any, written: list[int] = written) -> Any:
            near = [value for value in written if result is None or abs(value - result) < 3]
            return random_.choice([None, *near])

        history = random_history(
            random_,
            register,
            None,
            unique_write_generator(written),
            corrupt,
            operations=random_.randint(1, 30),
            processes=random_.randint(2, 5),
            corruption=0.7 if random_.random() < 0.5 else 0.0,
        )
        problem = problem_of(Register(), [o for o in history.operations if Register().counts(o)])
        ending = search(problem, LIMITS, None).stop_reason
        counts[ending] += 1
        report = check(history, Register(), LIMITS)
        assert report.statistics["by_zones"] == report.keys
        assert report.valid == (ending is StopReason.FOUND)
    assert min(counts.values()) > 200


def test_prefix_of_equals_truncated_history() -> None:
    data_type = KeyValue()
    for history in histories(CASES[3], 300, "prefix"):
        events = list(history.events())
        for end in range(len(events) + 1):
            cut = History.of(events[:end]).operations
            expected = [(o.index, o.outcome, o.result) for o in cut if data_type.counts(o)]
            known = prefix_of(data_type, history.operations, end)
            assert [(o.index, o.outcome, o.result) for o in known if data_type.counts(o)] == expected
