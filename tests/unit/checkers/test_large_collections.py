"""Large histories of sets, queues, stacks and locks: valid ones pass, and one injected error is located."""

import random
from collections.abc import Callable

import pytest
from tests.unit.checkers.collection_histories import OBJECTS, concurrent_events, concurrent_history

from comity.checkers import Event, EventType, History, Limits, Report, Status, check_history

OPERATIONS = 10_000
MAX_STATES = 1000
LIMITS = Limits(clock_ns=lambda: 0, states=MAX_STATES)
"""Limits only the number of cached search states."""

Plant = Callable[[list[Event]], tuple[list[Event], set[int]]]
"""A function that injects one error into events. It returns the new events and the values involved."""


def response_indexes(events: list[Event], f: str) -> list[int]:
    """Return the indexes of the successful non-nil responses to `f` in the last quarter of the history."""
    return [
        index
        for index in range(len(events) * 3 // 4, len(events))
        if events[index].type is EventType.OK and events[index].f == f and events[index].value is not None
    ]


def with_result(event: Event, value: object) -> Event:
    return Event(event.process, event.type, event.f, None, value)


def swap_results(f: str) -> Plant:
    def plant(events: list[Event]) -> tuple[list[Event], set[int]]:
        indexes = response_indexes(events, f)
        first, later = indexes[0], indexes[60]
        events[first], events[later] = (
            with_result(events[first], events[later].value),
            with_result(events[later], events[first].value),
        )
        return events, {events[first].value}

    return plant


def duplicate_result(f: str) -> Plant:
    def plant(events: list[Event]) -> tuple[list[Event], set[int]]:
        first, later = response_indexes(events, f)[0], response_indexes(events, f)[60]
        events[later] = with_result(events[later], events[first].value)
        return events, {events[first].value}

    return plant


def add_false_empty(f: str) -> Plant:
    """Return an injector that adds a removal which finds the collection empty although it is not."""

    def plant(events: list[Event]) -> tuple[list[Event], set[int]]:
        index = response_indexes(events, f)[0]
        invented = [Event(77_777, EventType.INVOKE, f), Event(77_777, EventType.OK, f)]
        return [*events[:index], *invented, *events[index:]], set()

    return plant


def drop_element(events: list[Event]) -> tuple[list[Event], set[int]]:
    index = response_indexes(events, "read")[0]
    found = events[index].value
    missed = found[len(found) // 2]
    events[index] = with_result(events[index], tuple(element for element in found if element != missed))
    return events, {missed}


def add_phantom_element(events: list[Event]) -> tuple[list[Event], set[int]]:
    index = response_indexes(events, "read")[0]
    events[index] = with_result(events[index], (*events[index].value, 77_777))
    return events, {77_777}


def flip_contains(events: list[Event]) -> tuple[list[Event], set[int]]:
    index = response_indexes(events, "contains")[0]
    events[index] = with_result(events[index], not events[index].value)
    process = events[index].process
    invocation = next(event for event in reversed(events[:index]) if event.process == process)
    return events, {invocation.value}


def add_second_lock_holder(events: list[Event]) -> tuple[list[Event], set[int]]:
    release = next(
        index
        for index in range(len(events) * 3 // 4, len(events))
        if events[index].type is EventType.INVOKE and events[index].f == "release"
    )
    intruder = [Event(77_777, EventType.INVOKE, "acquire"), Event(77_777, EventType.OK, "acquire")]
    return [*events[:release], *intruder, *events[release:]], {77_777}


def use_stale_token(events: list[Event]) -> tuple[list[Event], set[int]]:
    index = response_indexes(events, "acquire")[0]
    events[index] = with_result(events[index], events[index].value // 2)
    return events, {events[index].value}


PLANTS: list[tuple[str, Plant]] = [
    ("queue, growing", swap_results("dequeue")),
    ("queue", swap_results("dequeue")),
    ("queue, often empty", swap_results("dequeue")),
    ("queue, growing", add_false_empty("dequeue")),
    ("queue", duplicate_result("dequeue")),
    ("stack", swap_results("pop")),
    ("stack, often empty", duplicate_result("pop")),
    ("stack, growing", add_false_empty("pop")),
    ("set, read as a whole", drop_element),
    ("set, read as a whole", add_phantom_element),
    ("set, asked by element", flip_contains),
    ("mutex", add_second_lock_holder),
    ("mutex with fencing tokens", use_stale_token),
]


def planted(name: str, plant: Plant, operations: int, unknown: float = 0.0) -> tuple[Report, set[int]]:
    """Return the report for a history with one injected error, and the values involved in the error."""
    data_type, make = OBJECTS[name]
    events, values = plant(concurrent_events(make(), f"planted in {name}", operations, unknown=unknown))
    return check_history(History.of(events), data_type, LIMITS), values


def assert_witness_locates_error(report: Report, values: set[int]) -> None:
    assert report.status is Status.VIOLATION
    verdict = report.verdicts[0]
    assert verdict.smallest
    assert len(verdict.witness) <= 60
    assert verdict.stuck
    named = {value for o in verdict.witness for value in (o.value, o.result, o.process)}
    for operation in verdict.witness:
        if isinstance(operation.result, tuple):
            named.update(operation.result)
    assert values <= named


@pytest.mark.slow
@pytest.mark.parametrize("name", OBJECTS)
def test_large_valid_history_needs_almost_no_search(name: str) -> None:
    data_type, history = concurrent_history(name, "valid", OPERATIONS)
    report = check_history(history, data_type, LIMITS)
    assert report.valid, report.explanation
    assert report.statistics["states"] < MAX_STATES
    assert report.statistics["by_rules"] == (name != "set, asked by element")


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in OBJECTS if "mutex" not in name])
def test_many_lost_responses_stay_within_state_limit(name: str) -> None:
    # Mutexes are excluded: once the holder crashes, the lock stays held and the history ends.
    data_type, history = concurrent_history(name, "answers lost", OPERATIONS // 2, unknown=0.02)
    assert sum(o.outcome.value == "info" for o in history.operations) > 50
    assert check_history(history, data_type, LIMITS).valid


@pytest.mark.slow
@pytest.mark.parametrize("index", range(len(PLANTS)))
def test_one_wrong_result_in_1000_is_located(index: int) -> None:
    name, plant = PLANTS[index]
    assert_witness_locates_error(*planted(name, plant, 1000))


@pytest.mark.soak
@pytest.mark.parametrize("index", range(len(PLANTS)))
def test_one_wrong_result_in_10000_is_located(index: int) -> None:
    name, plant = PLANTS[index]
    assert_witness_locates_error(*planted(name, plant, OPERATIONS))


def test_out_of_order_dequeue_has_a_four_operation_witness() -> None:
    report, _ = planted(*PLANTS[0], 1000)
    explanation = report.explanation
    assert "These 4 operations are enough to show the violation:" in explanation
    assert "These operations must come next, but conflict with it:" in explanation
    assert len(report.verdicts[0].witness) == 4


@pytest.mark.slow
def test_deep_stack_is_decided_without_search() -> None:
    # All pushes precede all pops, so the stack reaches the full depth.
    depth, rng = 2000, random.Random("deep")
    events = []
    for f, result in [("push", value) for value in range(1, depth + 1)] + [
        ("pop", value) for value in range(depth, 0, -1)
    ]:
        process = rng.randrange(5)
        events.append(Event(process, EventType.INVOKE, f, None, result if f == "push" else None))
        events.append(Event(process, EventType.OK, f, None, result))
    report = check_history(History.of(events), "stack", LIMITS)
    assert report.valid
    assert report.statistics["by_rules"] == 1
