"""Finds a linearization of a small valid history to draw; the checkers only report that one exists."""

from collections.abc import Hashable
from typing import Any

from comity.checkers.datatypes import REFUSED, DataType
from comity.checkers.history import History, Operation
from comity.checkers.linearizability import split_by_object
from comity.checkers.linearizability.problem import NEVER, Problem, problem_of

MAX_STEPS = 20_000
"""Search steps allowed per object before the picture is drawn without a linearization."""


def order_of(data_type: DataType, history: History) -> tuple[Operation, ...]:
    """Return a linearization of the whole history, or an empty tuple if a short search finds none.

    Indeterminate operations are tried last. The per-object orders are merged by real time, which always
    succeeds (Herlihy & Wing 1990, theorem 1: locality).
    """
    objects = split_by_object(data_type, history).values()
    problems = [problem_of(data_type, operations) for operations in objects]
    chains = []
    for problem in problems:
        chain = _order_of_object(problem)
        if chain is None:
            return ()
        chains.append(chain)
    return _merged(chains, {o.index for problem in problems for o in problem.required})


def _order_of_object(problem: Problem) -> list[Operation] | None:
    """Linearize one object with a plain Wing & Gong search and Lowe's memoization, which suffices at this
    size.
    """
    operations = [*problem.required, *problem.optional]
    actions = [*problem.actions, *problem.optional_actions]
    returned = [*problem.returned, *[NEVER] * len(problem.optional)]
    by_return = sorted(range(len(operations)), key=lambda place: (returned[place], place))
    needed = (1 << len(problem.required)) - 1
    failed: set[tuple[int, Hashable]] = set()
    order: list[int] = []
    steps = 0

    def explained(state: Any, placed: int) -> bool:
        """Return True if `order` can be completed from `state`. `placed` is the bit set of the operations in
        it.
        """
        nonlocal steps
        if placed & needed == needed:
            return True
        if (placed, state) in failed or steps > MAX_STEPS:
            return False
        left = [place for place in by_return if not placed >> place & 1]
        horizon = returned[left[0]]
        for place in left:
            if operations[place].invoked > horizon:
                continue
            steps += 1
            following = actions[place].step(state)
            if following is not REFUSED:
                order.append(place)
                if explained(following, placed | 1 << place):
                    return True
                order.pop()
        failed.add((placed, state))
        return False

    if not explained(problem.initial, 0):
        return None
    return [operations[place] for place in order]


def _merged(chains: list[list[Operation]], required: set[int]) -> tuple[Operation, ...]:
    """Merge the per-object linearizations into one order that respects real time."""
    left = [list(chain) for chain in chains if chain]
    merged: list[Operation] = []
    while left:
        ends = [_end(o, required) for chain in left for o in chain]
        first = min(ends)
        chain = min(
            (chain for chain in left if chain[0].invoked < first),
            key=lambda chain: (_end(chain[0], required), chain[0].index),
        )
        merged.append(chain.pop(0))
        left = [chain for chain in left if chain]
    return tuple(merged)


def _end(operation: Operation, required: set[int]) -> int:
    """Return the operation's completion index, or `NEVER` if it is indeterminate."""
    if operation.index not in required or operation.completed is None:
        return NEVER
    return operation.completed
