"""The explorer's judge against the checker of whole histories."""

from __future__ import annotations

from comity.checkers import Event, EventType, HistoryBuilder, Status, check_history
from comity.explorer.judge import ANSWERED, ASKED, REFUSED, UNKNOWN, Call, Judge, Operation, Violation
from comity.replica import Stream

TYPES = {ASKED: EventType.INVOKE, ANSWERED: EventType.OK, REFUSED: EventType.FAIL, UNKNOWN: EventType.INFO}


def test_the_judge_and_the_checker_call_the_same_histories_linearizable() -> None:
    broken = 0
    for seed in range(300):
        stream, history, judge, valid = Stream(seed, "history"), HistoryBuilder(), Judge(), True
        begun: dict[int, Operation] = {}
        for number in stream.shuffled([1, 2, 3, 4, 5] * 2):
            stage = stream.pick([*[ANSWERED] * 4, REFUSED, UNKNOWN]) if number in begun else ASKED
            operation = begun.setdefault(number, Operation(stream.pick(["read", "write"]), number))
            read = stream.pick([0, *(each.number for each in begun.values() if each.kind == "write")])
            value = number if operation.kind == "write" else read if stage == ANSWERED else 0
            history.add(Event(process=number, type=TYPES[stage], f=operation.kind, value=value or None))
            try:
                judge = judge.after(Call(operation, stage, value))
            except Violation:
                valid = False
        assert (check_history(history.build(), "register").status is Status.VALID) == valid, seed
        broken += not valid
    assert 20 < broken < 280
