"""Linearizability of queue histories with distinct values in O(n log n).

Thomas Henzinger, Ali Sezgin, Viktor Vafeiadis, "Aspect-Oriented Linearizability Proofs", CONCUR 2013; Michael
Emmi and Constantin Enea, "Sound, Complete, and Tractable Linearizability Monitoring for Concurrent
Collections", POPL 2018. The bound is that of Parosh Aziz Abdulla et al., "Efficient Linearizability
Monitoring", PLDI 2025, and Zheng Han Lee and Umang Mathur, "Efficient Decrease-and-Conquer Linearizability
Monitoring", OOPSLA 2025. A history is linearizable exactly if:

1. every dequeued value is dequeued once, and its enqueue was invoked before the dequeue completed;
2. no two values are enqueued in one real-time order and dequeued in the opposite one;
3. every empty dequeue contains an instant at which no value must be in the queue.

Checking pairs suffices in 2, because real-time precedence is an interval order, so any longer cycle contains
a shorter one. An indeterminate dequeue may remove a value that was never returned. By 2 and 3 each such value
has a removal deadline that is independent of the others, so dequeues are assigned earliest deadline first.
"""

from comity.checkers.datatypes import Queue
from comity.checkers.linearizability.item_lifetimes import (
    ItemLifetime,
    Span,
    each_span_has_gap,
    lifetimes_of,
    meets_deadlines,
)
from comity.checkers.linearizability.problem import NEVER, Problem

MAX_INDETERMINATE_TAKES = 1000
"""With more indeterminate dequeues than this, a history that has both empty dequeues and never-dequeued
values falls back to the general search.
"""


def has_queue_order(problem: Problem) -> bool | None:
    """Return whether the queue history is linearizable, or None if this algorithm does not apply."""
    lifetimes = lifetimes_of(problem, Queue.put_operation, Queue.take_operation)
    if lifetimes is None or lifetimes is False:
        return lifetimes
    late = lifetimes.indeterminate_takes
    everything = sorted([*lifetimes.taken, *lifetimes.untaken], key=lambda lifetime: lifetime.put_returned)
    deadlines = _deadlines(everything)
    waiting: list[tuple[int, int]] = []
    for lifetime, deadline in zip(everything, deadlines, strict=True):
        if lifetime.take_invoked == NEVER:
            waiting.append((lifetime.put_returned, deadline))
        elif lifetime.take_invoked > deadline:
            return False
    if not meets_deadlines(late, sorted(deadline for _, deadline in waiting if deadline < NEVER)):
        return False
    occupied = [lifetime.present_span() for lifetime in lifetimes.taken]
    if lifetimes.empty_takes and waiting:
        if len(late) > MAX_INDETERMINATE_TAKES:
            return None
        occupied += _spans_never_empty(waiting, late)
    return each_span_has_gap(lifetimes.empty_takes, occupied)


def _deadlines(lifetimes: list[ItemLifetime]) -> list[int]:
    """Return each value's dequeue deadline: the earliest dequeue completion of any value enqueued strictly
    later.

    `lifetimes` must be sorted by enqueue completion.
    """
    later = sorted(lifetimes, key=lambda lifetime: lifetime.put_invoked)
    deadlines = [NEVER] * len(lifetimes)
    soonest, following = NEVER, len(later) - 1
    for place in range(len(lifetimes) - 1, -1, -1):
        while following >= 0 and later[following].put_invoked > lifetimes[place].put_returned:
            soonest = min(soonest, later[following].take_returned)
            following -= 1
        deadlines[place] = soonest
    return deadlines


def _spans_never_empty(waiting: list[tuple[int, int]], late: list[int]) -> list[Span]:
    """Return the spans in which a never-returned value is in the queue however the indeterminate dequeues are
    assigned.

    `waiting` holds (enqueue completion, deadline) for each such value, sorted. The queue can be empty at an
    instant only if all earlier values are removed by then and the later ones can still meet their deadlines.
    """
    spans: list[Span] = []
    low = 0
    ends = [*(returned for returned, _ in waiting[1:]), NEVER]
    for count, ((returned, _), end) in enumerate(zip(waiting, ends, strict=True), start=1):
        if count > len(late):
            spans.append((returned, NEVER))
            break
        first, others = waiting[:count], sorted(d for _, d in waiting[count:] if d < NEVER)

        def possible(moment: int, first: list[tuple[int, int]] = first, others: list[int] = others) -> bool:
            """Return True if all values in `first` can be removed by event `moment` while every deadline is
            met.
            """
            return meets_deadlines(late, sorted([*(min(d, moment + 1) for _, d in first), *others]))

        # The earliest feasible instant is a dequeue's invocation, and it only moves later as more values must
        # go.
        while low < len(late) and not possible(late[low]):
            low += 1
        spans.append((returned, min(end, late[low] if low < len(late) else NEVER)))
    return spans
