"""Dispatches to the type-specific algorithms that avoid a search, and splits sets by element.

Only the exact built-in types qualify: a subclass may behave differently, so it uses the general search.
"""

from collections.abc import Mapping
from typing import Any

from comity.checkers.datatypes import Mutex, Queue, Set, Stack
from comity.checkers.history import Operation
from comity.checkers.linearizability.locks import ACQUIRES, RELEASES, has_lock_order
from comity.checkers.linearizability.problem import Problem
from comity.checkers.linearizability.queues import has_queue_order
from comity.checkers.linearizability.sets import has_set_order
from comity.checkers.linearizability.stacks import has_stack_order

_SUPPORTED_OPERATIONS = {
    Queue: frozenset({Queue.put_operation, Queue.take_operation}),
    Stack: frozenset({Stack.put_operation, Stack.take_operation}),
    Set: frozenset({"add", "remove", "contains", "read"}),
    Mutex: ACQUIRES | RELEASES,
}


def decide_by_rules(problem: Problem, hints: Mapping[int, Any]) -> bool | None:
    """Return whether the problem is linearizable, or None if no type-specific algorithm decides it.

    `hints` maps the indices of indeterminate operations to their eventual results. Hints only guide the
    algorithm; a linearization need not agree with them.
    """
    data_type = problem.data_type
    known = _SUPPORTED_OPERATIONS.get(type(data_type))
    if known is None or any(o.f not in known for o in (*problem.required, *problem.optional)):
        return None
    if isinstance(data_type, Stack):
        return has_stack_order(problem, hints)
    if isinstance(data_type, Queue):
        return has_queue_order(problem)
    return has_set_order(problem) if isinstance(data_type, Set) else has_lock_order(problem)


def split_set_by_element(problem: Problem) -> list[list[Operation]]:
    """Split a set history into one sub-history per element, if it never reads the whole set.

    Return an empty list if the problem cannot be split.
    """
    if type(problem.data_type) is not Set:
        return []
    parts: dict[Any, list[Operation]] = {}
    for operation in sorted((*problem.required, *problem.optional), key=lambda o: o.invoked):
        if operation.f == "read":
            return []
        parts.setdefault(operation.value, []).append(operation)
    return list(parts.values()) if len(parts) > 1 else []
