"""Linearizability of stack histories with distinct values in O(n log n).

Follows Zheng Han Lee and Umang Mathur, "Efficient Decrease-and-Conquer Linearizability Monitoring", OOPSLA
2025 (Michael Emmi and Constantin Enea, POPL 2018, first showed stacks to be tractable). Values are removed
one by one in ways that preserve linearizability:

1. A value whose push and pop overlap can be pushed and popped at one instant, so it is dropped.
2. An instant at which no value must be on the stack splits the history into independent halves.
3. Without such an instant, one value stays at the bottom throughout. Any value that can be pushed first and
popped last qualifies; if there is none, the history is not linearizable.

An indeterminate pop may remove a value that was never returned. A few heuristic assignments are tried, and
the result is None if they are inconclusive.
"""

from bisect import bisect_left
from collections.abc import Mapping
from typing import Any

import msgspec

from comity.checkers.datatypes import Stack
from comity.checkers.linearizability.item_lifetimes import (
    ItemLifetime,
    Lifetimes,
    each_span_has_gap,
    lifetimes_of,
    meets_deadlines,
)
from comity.checkers.linearizability.problem import NEVER, Problem


def has_stack_order(problem: Problem, hints: Mapping[int, Any]) -> bool | None:
    """Return whether the stack history is linearizable, or None if a value is null or pushed twice, or the
    result is inconclusive.

    `hints` maps the indices of indeterminate pops to their eventual results.
    """
    lifetimes = lifetimes_of(problem, Stack.put_operation, Stack.take_operation, hints)
    if lifetimes is None or lifetimes is False:
        return lifetimes
    if not lifetimes.indeterminate_takes or not lifetimes.untaken:
        return _is_linearizable_with(lifetimes, lifetimes.untaken)
    needed = _pop_deadlines(lifetimes)
    if not meets_deadlines(
        lifetimes.indeterminate_takes, sorted(deadline for deadline in needed if deadline < NEVER)
    ):
        return False
    # Necessary under every assignment: no such value is popped before the first indeterminate pop starts.
    if not _is_linearizable_with(
        lifetimes,
        [_with_pop_invoked_at(value, lifetimes.indeterminate_takes[0]) for value in lifetimes.untaken],
    ):
        return False
    hinted = dict(lifetimes.hinted_takes)
    left = set(range(len(lifetimes.untaken))) - set(hinted.values())
    for by_need in (False, True):
        if hinted or by_need:
            given = {place: number for number, place in hinted.items()}
            free = [number for number in range(len(lifetimes.indeterminate_takes)) if number not in hinted]
            if by_need:
                urgent = sorted(left, key=lambda place: (needed[place], place))
                given.update(zip(urgent, free, strict=False))
            popped = [
                _with_pop_invoked_at(value, lifetimes.indeterminate_takes[given[place]])
                if place in given
                else value
                for place, value in enumerate(lifetimes.untaken)
            ]
            if _is_linearizable_with(lifetimes, popped):
                return True
    return None


def _with_pop_invoked_at(value: ItemLifetime, invoked: int) -> ItemLifetime:
    return ItemLifetime(value.put_invoked, value.put_returned, max(invoked, value.put_invoked), NEVER)


def _is_linearizable_with(lifetimes: Lifetimes, untaken: list[ItemLifetime]) -> bool:
    """Return True if the history is linearizable when its never-returned values have the lifetimes
    `untaken`.
    """
    values = [*lifetimes.taken, *untaken]
    room = (
        each_span_has_gap(lifetimes.empty_takes, (value.present_span() for value in values))
        if lifetimes.empty_takes
        else True
    )
    return room and _can_nest_lifo([value for value in values if value.put_returned < value.take_invoked])


def _pop_deadlines(lifetimes: Lifetimes) -> list[int]:
    """Return the pop deadline of each never-returned value: before any value below it is popped, and before
    the stack is next found empty.
    """
    events = sorted({value.take_invoked for value in lifetimes.taken})
    soonest = [NEVER] * (len(events) + 1)
    below = sorted(lifetimes.taken, key=lambda value: value.put_returned)
    empty = sorted(lifetimes.empty_takes)
    emptied = [NEVER] * (len(empty) + 1)
    for place in range(len(empty) - 1, -1, -1):
        emptied[place] = min(empty[place][1], emptied[place + 1])
    needed = [NEVER] * len(lifetimes.untaken)
    known = 0
    for number in sorted(range(len(needed)), key=lambda number: lifetimes.untaken[number].put_invoked):
        value = lifetimes.untaken[number]
        while known < len(below) and below[known].put_returned < value.put_invoked:
            # A Fenwick tree of minima over the suffixes of `events`.
            place = len(events) - bisect_left(events, below[known].take_invoked)
            while place <= len(events):
                soonest[place] = min(soonest[place], below[known].take_returned)
                place += place & -place
            known += 1
        place = len(events) - bisect_left(events, value.put_returned)
        found = emptied[bisect_left(empty, (value.put_returned, 0))]
        while place > 0:
            found = min(found, soonest[place])
            place -= place & -place
        needed[number] = found
    return needed


class _CoverageTree:
    """A segment tree that counts, for each interval between relevant events, the values that must be on the
    stack.
    """

    def __init__(self, stretches: int) -> None:
        self.size = 1
        """The number of leaves, a power of two."""
        while self.size < stretches:
            self.size *= 2
        self.minima = [0] * (2 * self.size)
        self.added = [0] * (2 * self.size)
        """For each node, the amount added to its whole range and not included in its children's minima."""

    def build(self, counts: list[int]) -> None:
        self.minima[self.size : self.size + len(counts)] = counts
        for node in range(self.size - 1, 0, -1):
            self.minima[node] = min(self.minima[2 * node], self.minima[2 * node + 1])

    def decrement(self, start: int, end: int) -> None:
        """Decrement the count of every interval in [start, end)."""
        minima, added = self.minima, self.added
        left, right = start + self.size, end + self.size
        first, last = left, right - 1
        while left < right:
            if left & 1:
                minima[left] -= 1
                added[left] -= 1
                left += 1
            if right & 1:
                right -= 1
                minima[right] -= 1
                added[right] -= 1
            left //= 2
            right //= 2
        for leaf in (first, last):
            node = leaf // 2
            while node:
                minima[node] = min(minima[2 * node], minima[2 * node + 1]) + added[node]
                node //= 2

    def uncovered(self, start: int, end: int) -> int:
        """Return the first interval in [start, end) with a count of zero, or `end` if there is none."""
        pending = [(1, 0, self.size, 0)]
        while pending:
            node, low, high, above = pending.pop()
            if high <= start or low >= end or self.minima[node] + above > 0:
                continue
            if high - low == 1:
                return low
            above += self.added[node]
            middle = (low + high) // 2
            pending.append((2 * node + 1, middle, high, above))
            pending.append((2 * node, low, middle, above))
        return end


class _MinTree:
    """A min segment tree of push invocation indices, keyed by the interval that starts at the push's
    completion.
    """

    def __init__(self, invoked: list[int]) -> None:
        self.size = 1
        while self.size < len(invoked):
            self.size *= 2
        self.minima = [NEVER] * (2 * self.size)
        self.minima[self.size : self.size + len(invoked)] = invoked
        for node in range(self.size - 1, 0, -1):
            self.minima[node] = min(self.minima[2 * node], self.minima[2 * node + 1])

    def remove(self, place: int) -> None:
        node = place + self.size
        self.minima[node] = NEVER
        node //= 2
        while node:
            self.minima[node] = min(self.minima[2 * node], self.minima[2 * node + 1])
            node //= 2

    def invoked_before(self, start: int, end: int, event: int) -> list[int]:
        """Return the intervals in [start, end) whose push was invoked before `event`."""
        found: list[int] = []
        pending = [(1, 0, self.size)]
        while pending:
            node, low, high = pending.pop()
            if high <= start or low >= end or self.minima[node] >= event:
                continue
            if high - low == 1:
                found.append(low)
                continue
            middle = (low + high) // 2
            pending.append((2 * node + 1, middle, high))
            pending.append((2 * node, low, middle))
        return found


class _NextRemaining(msgspec.Struct, gc=False):
    """A union-find with path halving that finds the next interval at which a remaining value starts
    or ends.
    """

    following: list[int]
    """The parent of each position: itself if it remains, otherwise a later position."""

    def next(self, place: int) -> int:
        following = self.following
        while following[place] != place:
            following[place] = following[following[place]]
            place = following[place]
        return place


def _can_nest_lifo(values: list[ItemLifetime]) -> bool:
    """Return True if the values, whose pushes and pops do not overlap, can be nested in LIFO order."""
    if not values:
        return True
    events = sorted({event for value in values for event in value.present_span()})
    stretch = {event: place for place, event in enumerate(events)}
    count = len(events)
    begins: list[ItemLifetime | None] = [None] * count
    # Number of values that end at each event. Several can end at `NEVER`.
    ends = [0] * (count + 1)
    changes = [0] * (count + 1)
    for value in values:
        start, end = stretch[value.put_returned], stretch[value.take_invoked]
        begins[start] = value
        ends[end] += 1
        changes[start] += 1
        changes[end] -= 1
    cover = _CoverageTree(count)
    counts: list[int] = []
    inside = 0
    for change in changes[:count]:
        inside += change
        counts.append(inside)
    cover.build(counts)
    pushes = _MinTree([NEVER if value is None else value.put_invoked for value in begins])
    places = range(count + 1)
    first = _NextRemaining([p if p == count or begins[p] is not None else p + 1 for p in places])
    # The mirror image of `first`: position p is stored at count - p.
    last = _NextRemaining([p if p == count or ends[count - p] else p + 1 for p in places])
    pending = [(0, count)]
    while pending:
        low, high = pending.pop()
        start = first.next(low)
        if start >= high:
            continue
        end = count - last.next(count - (high - 1))
        gap = cover.uncovered(start, end)
        if gap < end:
            pending.append((gap + 1, high))
            pending.append((low, gap + 1))
            continue
        below: list[tuple[int, ItemLifetime]] = []
        for place in pushes.invoked_before(start, end, events[start]):
            candidate = begins[place]
            assert candidate is not None
            if candidate.take_returned >= events[end]:
                below.append((place, candidate))
        if not below:
            return False
        for place, value in below:
            done = stretch[value.take_invoked]
            cover.decrement(place, done)
            pushes.remove(place)
            first.following[place] = place + 1
            begins[place] = None
            ends[done] -= 1
            if not ends[done]:
                last.following[count - done] = count - done + 1
        pending.append((low, high))
    return True
