"""The sequential consistency search respects its limits with thousands of operations of unknown outcome."""

import itertools

import pytest

from comity.checkers import Event, EventType, History, Limits, Status
from comity.checkers.datatypes import data_type_named
from comity.checkers.linearizability import sequential

UNKNOWN = 2_000


def unanswered(last: int) -> History:
    """Return a counter history with `UNKNOWN` unanswered adds of 2, and reads of 0, 2, ..., 38 and `last`."""
    events = [Event(process, EventType.INVOKE, "add", None, 2) for process in range(UNKNOWN)]
    for value in (*range(0, 40, 2), last):
        events += [
            Event(UNKNOWN, EventType.INVOKE, "read"),
            Event(UNKNOWN, EventType.OK, "read", None, value),
        ]
    return History.of(events)


def test_order_using_few_unknown_operations_is_found() -> None:
    verdict = sequential.check(unanswered(40), data_type_named("counter"), Limits())
    assert verdict.status is Status.VALID


@pytest.mark.slow
def test_deadline_is_checked_despite_many_unknown_operations() -> None:
    limits = Limits(clock_ns=itertools.count().__next__)
    verdict = sequential.check(unanswered(41), data_type_named("counter"), limits, deadline_ns=40)
    assert verdict.status is Status.UNKNOWN
    assert "time limit" in verdict.explanation


@pytest.mark.slow
def test_memory_limit_accounts_for_size_of_cached_states() -> None:
    limits = Limits(memory_bytes=100_000, clock_ns=lambda: 0)
    verdict = sequential.check(unanswered(41), data_type_named("counter"), limits)
    assert verdict.status is Status.UNKNOWN
    assert "memory limit" in verdict.explanation


@pytest.mark.slow
def test_state_limit_is_named_when_memory_suffices() -> None:
    limits = Limits(states=50, clock_ns=lambda: 0)
    verdict = sequential.check(unanswered(41), data_type_named("counter"), limits)
    assert "limit on cached states" in verdict.explanation
