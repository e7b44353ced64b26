"""Shared by the queue and stack algorithms: each value is inserted once (a put: enqueue or push) and removed
at most once (a take: dequeue or pop).

A value that is never removed is treated as removed after everything else. An indeterminate put took effect if
its value was returned. Otherwise it can be dropped, along with any indeterminate take that might have removed
it. The only remaining choice is which never-returned values were removed by indeterminate takes
(`Lifetimes.indeterminate_takes`).

A take that found the collection empty needs only an instant at which no value must be present. Such an
instant splits the values into those before and those after it, and concatenating their orders respects real
time.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import Any, Literal

import msgspec

from comity.checkers.history import Outcome
from comity.checkers.linearizability.problem import NEVER, Problem

Span = tuple[int, int]
"""A half-open range of event indices, standing for the instants just after each of those events."""


class ItemLifetime(msgspec.Struct, gc=False):
    """The invocation and completion event indices of one value's put and take.

    The intervals are already tightened: the put completes no later than the take, and the take starts no
    earlier than the put. A value that no take returned has its take at `NEVER`.
    """

    put_invoked: int
    put_returned: int
    take_invoked: int
    take_returned: int

    def present_span(self) -> Span:
        """Return the span in which the value is present in every linearization; empty if put and take
        overlap.
        """
        return self.put_returned, self.take_invoked


class Lifetimes(msgspec.Struct, frozen=True):
    """A queue or stack history with distinct values, grouped by value."""

    taken: list[ItemLifetime]
    """Values that a take returned, in order of put invocation."""
    untaken: list[ItemLifetime]
    """Values that were certainly put and that no take returned, in order of put invocation."""
    empty_takes: list[Span]
    """The spans of the takes that found the collection empty."""
    indeterminate_takes: list[int]
    """The invocation indices of the indeterminate takes, sorted."""
    hinted_takes: list[tuple[int, int]]
    """Pairs (position in `indeterminate_takes`, position in `untaken`) for takes whose eventual result is
    known.
    """


def lifetimes_of(
    problem: Problem, puts: str, takes: str, hints: Mapping[int, Any] | None = None
) -> Lifetimes | Literal[False] | None:
    """Group the operations of a queue or stack problem by value.

    Return False if the history is already known not to be linearizable. Return None if a value is put twice
    or is null (the result of an empty take), so that the fast algorithms do not apply. `hints` maps the
    indices of indeterminate takes to their eventual results.
    """
    put: dict[Any, Span] = {}
    took: dict[Any, Span] = {}
    empty: list[Span] = []
    for operation, invoked, returned in zip(problem.required, problem.invoked, problem.returned, strict=True):
        if operation.f == puts:
            if operation.value is None or operation.value in put:
                return None
            put[operation.value] = (invoked, returned)
        elif operation.result is None:
            empty.append((invoked, returned))
        elif operation.result in took:
            # Taking a value twice is a violation unless it was also put twice.
            return None if _put_twice(problem, puts) else False
        else:
            took[operation.result] = (invoked, returned)
    unsure = set()
    late: list[tuple[int, Any]] = []
    for operation in problem.optional:
        assert operation.outcome is Outcome.INFO
        if operation.f == takes:
            late.append((operation.invoked, (hints or {}).get(operation.index)))
        elif operation.value is None or operation.value in put:
            return None
        else:
            put[operation.value] = (operation.invoked, NEVER)
            unsure.add(operation.value)
    taken: list[ItemLifetime] = []
    for value, (invoked, returned) in took.items():
        if value not in put or returned < put[value][0]:
            return False
        begun, ended = put[value]
        taken.append(ItemLifetime(begun, min(ended, returned), max(invoked, begun), returned))
    taken.sort(key=lambda lifetime: lifetime.put_invoked)
    values = [value for value in put if value not in took and value not in unsure]
    places = {value: place for place, value in enumerate(values)}
    untaken = [ItemLifetime(*put[value], NEVER, NEVER) for value in values]
    late.sort(key=lambda take: take[0])
    hinted = [(number, places[value]) for number, (_, value) in enumerate(late) if value in places]
    return Lifetimes(taken, untaken, empty, [invoked for invoked, _ in late], hinted)


def _put_twice(problem: Problem, puts: str) -> bool:
    values = [o.value for o in (*problem.required, *problem.optional) if o.f == puts]
    return len(set(values)) < len(values)


def each_span_has_gap(empty: Iterable[Span], occupied: Iterable[Span]) -> bool:
    """Return True if each span in `empty` contains an instant that no span in `occupied` covers."""
    merged: list[list[int]] = []
    for start, end in sorted(span for span in occupied if span[0] < span[1]):
        if merged and start <= merged[-1][1]:
            merged[-1][1] = max(merged[-1][1], end)
        else:
            merged.append([start, end])
    starts = [start for start, _ in merged]
    for start, end in empty:
        place = bisect_right(starts, start) - 1
        if place >= 0 and merged[place][1] >= end:
            return False
    return True


def meets_deadlines(invoked: list[int], deadlines: Iterable[int]) -> bool:
    """Return True if each deadline can be matched to a distinct dequeue or pop invoked before it. `invoked`
    has their invocation indices. Both inputs are sorted.
    """
    available = iter(invoked)
    return all(next(available, NEVER) < deadline for deadline in deadlines)
