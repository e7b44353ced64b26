"""The explorer's incremental safety monitor, compared with the history checker."""

from typing import NamedTuple

import pytest

from comity.checkers import Event, EventType, HistoryBuilder, Limits, Register, Status
from comity.checkers.linearizability import check
from comity.explorer import Result
from comity.explorer.checker import (
    ANSWERED,
    INVOKED,
    REFUSED,
    UNKNOWN,
    Call,
    Decision,
    Operation,
    SafetyMonitor,
    Violation,
)
from comity.replica import SeededRng

TYPES = {INVOKED: EventType.INVOKE, ANSWERED: EventType.OK, REFUSED: EventType.FAIL, UNKNOWN: EventType.INFO}


@pytest.mark.slow
def test_monitor_and_checker_agree_on_linearizability() -> None:
    broken = 0
    for seed in range(300):
        stream, history, monitor, valid = SeededRng(seed, "history"), HistoryBuilder(), SafetyMonitor(), True
        begun: dict[int, Operation] = {}
        for number in stream.shuffled([1, 2, 3, 4, 5] * 2):
            stage = stream.pick([*[ANSWERED] * 4, REFUSED, UNKNOWN]) if number in begun else INVOKED
            operation = begun.setdefault(number, Operation(stream.pick(["read", "write"]), number))
            read = stream.pick([0, *(each.number for each in begun.values() if each.kind == "write")])
            value = number if operation.kind == "write" else read if stage == ANSWERED else 0
            history.add(Event(process=number, type=TYPES[stage], f=operation.kind, value=value or None))
            try:
                monitor = monitor.after(Call(operation, stage, value))
            except Violation:
                valid = False
        assert (check(history.build(), Register(), Limits()).status is Status.VALID) == valid, seed
        broken += not valid
    assert 20 < broken < 280


class Commit(NamedTuple):
    transaction: int


class Abort(NamedTuple):
    transaction: int


def test_named_tuples_of_different_types_are_distinct_values_and_keys() -> None:
    monitor = SafetyMonitor().after(Decision("outcome", Commit(1))).after(Decision("outcome", Commit(1)))
    with pytest.raises(Violation, match="agreement violated"):
        monitor.after(Decision("outcome", Abort(1)))
    assert (
        len(SafetyMonitor().after(Decision(Commit(1), "yes")).after(Decision(Abort(1), "no")).decisions) == 2
    )


def test_result_is_true_only_if_the_properties_held() -> None:
    verdicts = ("held", "broken", "undecided", "nothing tested")
    assert [verdict for verdict in verdicts if Result(verdict)] == ["held"]
