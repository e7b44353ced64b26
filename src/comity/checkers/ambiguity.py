"""Checks a file that can be read in two ways in both, so that no verdict rests on a guess."""

from collections.abc import Callable
from operator import itemgetter
from typing import Protocol

from comity.checkers.datatypes.register import READS
from comity.checkers.errors import HistoryError, UnsuitableHistory
from comity.checkers.history import Event, History, HistoryBuilder, Operation, Outcome
from comity.checkers.semantics import Semantics
from comity.checkers.verdict import Status

CONTRADICTING_TIMES = "the times contradict the order of the lines"


class _Result(Protocol):
    @property
    def status(self) -> Status: ...


def in_both_orders[R: _Result](history: History, check: Callable[[History], R]) -> R:
    """Check a history, and again in the order of its times if that differs. Raises `UnsuitableHistory` if the
    verdicts do.
    """
    if not history.has_contradicting_times:
        return check(history)
    by_times = check(in_order_of_times(history))
    return _agreed(
        check(history),
        by_times,
        CONTRADICTING_TIMES + ": pass --order lines (verdict: {}) if they are from different clocks, or "
        "--order times (verdict: {}) if the file joins several logs",
    )


def with_both_meanings_of_nil[R: _Result](semantics: Semantics, check: Callable[[Semantics], R]) -> R:
    """Check a history that has a read of nil under `semantics` and its alternative. Raises
    `UnsuitableHistory` if the verdicts differ.
    """
    lenient = check(semantics)
    if semantics.alternative is None:
        return lenient
    strict = check(semantics.alternative)
    if (lenient.status, strict.status) == (Status.UNTESTED, Status.VALID):
        return strict
    return _agreed(
        lenient,
        strict,
        "the file does not say what a read of nil means: pass --nil-read wildcard (verdict: {}) if it "
        "matches any value, or --nil-read initial (verdict: {}) if it found no value",
    )


def _agreed[R: _Result](first: R, second: R, question: str) -> R:
    if first.status in (second.status, Status.UNKNOWN):
        return first
    if second.status is Status.UNKNOWN:
        return second
    raise UnsuitableHistory(question.format(first.status, second.status))


def reads_nil(operation: Operation) -> bool:
    """Return True if the operation is a read that returned nil, or a transaction with one."""
    if operation.outcome is not Outcome.OK:
        return False
    if operation.f in READS:
        return operation.result is None
    return None in values_read_by_transaction(operation)


def values_read_by_transaction(operation: Operation) -> list[object]:
    """Return the values of the [f, key, value] steps in the operation's result that are reads."""
    steps = operation.result if isinstance(operation.result, tuple) else ()
    return [step[2] for step in steps if isinstance(step, tuple) and len(step) == 3 and step[0] in READS]


def in_order_of_times(history: History) -> History:
    """Sort the events by time. An event without one follows all earlier lines. Raises `UnsuitableHistory`."""
    timed: list[tuple[float, Event]] = []
    latest = float("-inf")
    for event in history.events():
        time = latest if event.time is None else event.time
        latest = max(latest, time)
        timed.append((time, event))
    builder = HistoryBuilder(reuse=True)
    try:
        for _, event in sorted(timed, key=itemgetter(0)):
            builder.add(event)
    except HistoryError as error:
        raise UnsuitableHistory(
            f"{CONTRADICTING_TIMES}, and in their order {error}: correct them, or pass --order lines"
        ) from None
    return builder.build()
