"""Differential tests of the rule-based checkers for collections and locks against brute force."""

import random
from collections.abc import Callable
from typing import Any

import pytest
from tests.unit.checkers.collection_histories import (
    BLOCKED,
    ElementSet,
    FirstInFirstOut,
    LastInFirstOut,
    Lock,
    Object,
    WholeSet,
    concurrent_events,
)

from comity.checkers import (
    Event,
    EventType,
    History,
    Limits,
    Operation,
    Outcome,
    Status,
    data_type_named,
    freeze,
)
from comity.checkers.linearizability import check, split_by_object
from comity.checkers.linearizability.core import minimize_witness
from comity.checkers.linearizability.problem import problem_of
from comity.checkers.linearizability.rules import decide_by_rules

HISTORIES = 1000
LIMITS = Limits(clock_ns=lambda: 0)
IMPOSSIBLE = object()
Behaviour = Callable[[Any, Operation], Any]
"""A reference model: (state, operation) -> next state, or `IMPOSSIBLE` if the recorded result does
not fit.
"""


def first_in_first_out(state: tuple[Any, ...], o: Operation) -> Any:
    if o.f in {"enqueue", "push"}:
        return (*state, o.value)
    taken, left = (state[0], state[1:]) if state else (None, ())
    return left if o.outcome is Outcome.INFO or o.result == taken else IMPOSSIBLE


def last_in_first_out(state: tuple[Any, ...], o: Operation) -> Any:
    if o.f == "pop":
        taken, left = (state[-1], state[:-1]) if state else (None, ())
        return left if o.outcome is Outcome.INFO or o.result == taken else IMPOSSIBLE
    return first_in_first_out(state, o)


def elements(state: frozenset[Any], o: Operation) -> Any:
    if o.f == "read":
        return state if o.outcome is Outcome.INFO or set(o.result) == state else IMPOSSIBLE
    present = o.value in state
    summary = o.result if o.outcome is Outcome.OK and isinstance(o.result, bool) else None
    right = present if o.f in {"remove", "contains"} else not present
    if summary is not None and summary is not right:
        return IMPOSSIBLE
    if o.f == "contains":
        return state
    return state | {o.value} if o.f == "add" else state - {o.value}


def lock(state: tuple[Any, int], o: Operation) -> Any:
    holder, token = state
    if o.f == "release":
        return (None, token) if holder == o.process else IMPOSSIBLE
    if holder is not None or (o.result is not None and o.result <= token):
        return IMPOSSIBLE
    return o.process, token if o.result is None else o.result


class MixedSet(WholeSet):
    """A `WholeSet` that also supports `contains`."""

    def generate(self, rng: random.Random, process: int) -> tuple[str, Any]:
        if rng.random() < 0.3:
            return "contains", rng.randint(1, self.next_id + 1)
        return super().generate(rng, process)

    def take_effect(self, process: int, f: str, value: Any) -> Any:
        return value in self.items if f == "contains" else super().take_effect(process, f, value)


class MisusedLock(Lock):
    """A lock whose clients sometimes release it without holding it, or acquire it twice."""

    def generate(self, rng: random.Random, process: int) -> tuple[str, Any]:
        return (
            (rng.choice(["acquire", "release"]), None)
            if rng.random() < 0.1
            else super().generate(rng, process)
        )

    def take_effect(self, process: int, f: str, value: Any) -> Any:
        return super().take_effect(process, f, value) if f == "acquire" or self.holder == process else BLOCKED


CASES: dict[str, tuple[str, Any, Behaviour, list[Callable[[], Object]]]] = {
    "queue": ("queue", (), first_in_first_out, [FirstInFirstOut, lambda: FirstInFirstOut(0.4)]),
    "stack": ("stack", (), last_in_first_out, [LastInFirstOut, lambda: LastInFirstOut(0.4)]),
    "whole set": ("set", frozenset(), elements, [lambda: WholeSet(0.5), MixedSet]),
    "elements": ("set", frozenset(), elements, [lambda: ElementSet(2), lambda: ElementSet(3)]),
    "mutex": ("mutex", (None, 0), lock, [Lock, lambda: Lock(tokens=False), MisusedLock]),
}


def has_order(history: History, initial: Any, model: Behaviour) -> bool:
    """Return True if some linearization has all successful operations and any of unknown outcome."""
    dead: set[Any] = set()

    def extend(left: list[Operation], state: Any) -> bool:
        happened = [o for o in left if o.outcome is Outcome.OK]
        if not happened:
            return True
        known = (frozenset(o.index for o in left), state)
        if known in dead:
            return False
        first_return = min(o.completed for o in happened if o.completed is not None)
        for o in left:
            if o.invoked < first_return:
                after = model(state, o)
                if after is not IMPOSSIBLE and extend([other for other in left if other is not o], after):
                    return True
        dead.add(known)
        return False

    return extend([o for o in history.operations if o.outcome is not Outcome.FAIL], initial)


def corrupted(events: list[Event], rng: random.Random) -> list[Event]:
    """Return a copy of `events` with a few results swapped, replaced or failed, or a few events reordered."""
    events = list(events)
    for _ in range(rng.choice([0, 0, 1, 2, 3])):
        answers = [place for place, event in enumerate(events) if event.type is EventType.OK]
        if not answers:
            break
        place, other = rng.choice(answers), rng.choice(answers)
        roll = rng.random()
        if roll < 0.3:
            values = [events[place].value, events[other].value]
            if events[place].f == events[other].f:
                events[place] = _with(events[place], values[1])
                events[other] = _with(events[other], values[0])
        elif roll < 0.5 and events[place].f != "enqueue":
            events[place] = _with(events[place], _another(events[place].value, rng))
        elif roll < 0.6:
            begun = events[place]
            invocation = next(e for e in reversed(events[:place]) if e.process == begun.process)
            events[place] = Event(begun.process, EventType.FAIL, begun.f, None, invocation.value)
        else:
            for _ in range(rng.randint(1, 4)):
                at = rng.randrange(len(events) - 1)
                if events[at].process != events[at + 1].process:
                    events[at], events[at + 1] = events[at + 1], events[at]
    if rng.random() < 0.1:
        # Introduce a duplicate value.
        events = [_with(event, 1) if event.value == 2 else event for event in events]
    return events


def _with(event: Event, value: Any) -> Event:
    return Event(event.process, event.type, event.f, None, value)


def _another(value: Any, rng: random.Random) -> Any:
    if isinstance(value, bool):
        return not value
    if isinstance(value, tuple):
        left = [element for element in value if rng.random() < 0.7]
        return freeze([*left, rng.randint(1, 5)] if rng.random() < 0.3 else left)
    return rng.choice([None, rng.randint(1, 5)])


def small_history(name: str, rng: random.Random) -> History:
    _, _, _, objects = CASES[name]
    unknown = rng.choice([0.0, 0.15, 0.4])
    target = rng.choice(objects)()
    operations = rng.randint(1, 9)
    events = concurrent_events(target, str(rng.random()), operations, rng.randint(2, 4), unknown)
    return History.of(corrupted(events, rng))


def has_unique_values(history: History) -> bool:
    """Return True if no value is inserted twice."""
    puts = [o.value for o in history.operations if o.f in {"enqueue", "push", "add"}]
    return len(set(puts)) == len(puts)


def summary(history: History) -> list[Any]:
    """Return the operations as tuples for an assertion message."""
    return [
        (o.process, o.f, o.value, o.result, o.outcome.value, o.invoked, o.completed)
        for o in history.operations
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_rules_match_brute_force_and_decide_most_histories(name: str) -> None:
    type_name, initial, model, _ = CASES[name]
    data_type = data_type_named(type_name)
    rng = random.Random(name)
    decided = {True: 0, False: 0, None: 0}
    for number in range(HISTORIES):
        history = small_history(name, rng)
        expected = has_order(history, initial, model)
        for operations in split_by_object(data_type, history).values():
            problem = problem_of(data_type, operations)
            verdict = decide_by_rules(problem, {})
            assert verdict in {None, expected}, (number, summary(history))
            if has_unique_values(history):
                decided[verdict] += 1
        report = check(history, data_type, LIMITS)
        assert report.valid is expected, (number, summary(history))
    assert decided[True]
    assert decided[False]
    assert decided[None] * 100 <= decided[True] or name == "elements"


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_minimized_core_and_witness_are_themselves_not_linearizable(name: str) -> None:
    type_name, initial, model, _ = CASES[name]
    data_type = data_type_named(type_name)
    rng = random.Random(f"core of {name}")
    for number in range(HISTORIES // 2):
        history = small_history(name, rng)
        report = check(history, data_type, LIMITS)
        if report.status is Status.VALID:
            continue
        operations = [o for o in history.operations if data_type.counts(o)]
        everything = {o.index for o in operations}
        core = minimize_witness(
            data_type,
            operations,
            operations,
            lambda few: not has_order(History(few, (), 0), initial, model),
        )
        assert not has_order(History(core, (), 0), initial, model), (number, summary(history))
        assert {o.index for o in core} <= everything
        witness = report.verdicts[0].witness
        assert not has_order(History(witness, (), 0), initial, model), (number, summary(history))
        assert {o.index for o in witness} <= everything
