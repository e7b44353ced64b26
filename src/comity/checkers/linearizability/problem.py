"""The history of one object, preprocessed for the linearizability algorithms."""

from collections.abc import Sequence
from typing import Any

import msgspec

from comity.checkers.datatypes import Action, DataType
from comity.checkers.history import Operation, Outcome

NEVER = 1 << 62
"""The completion index of an indeterminate operation: later than every event."""


class Problem(msgspec.Struct, frozen=True):
    """The operations on one object for which a linearization is sought."""

    data_type: DataType
    initial: Any
    """The initial state."""
    required: list[Operation]
    """Operations that must be linearized, in invocation order. `actions`, `invoked` and `returned` are
    parallel to it.
    """
    actions: list[Action]
    invoked: list[int]
    """The event index of each required operation's invocation."""
    returned: list[int]
    """The event index of each required operation's completion."""
    optional: list[Operation]
    """Indeterminate operations whose effect may have been observed, in invocation order.
    `optional_actions` is parallel to it.
    """
    optional_actions: list[Action]
    same_effect_groups: list[list[int]]
    """The positions in `optional`, grouped by equal effect (`DataType.effect`)."""
    dropped: int
    """Number of indeterminate operations dropped because their effect cannot have been observed."""


def problem_of(data_type: DataType, operations: Sequence[Operation], bare: bool = False) -> Problem:
    """Build a `Problem` from the relevant operations on one object, given in invocation order.

    `bare` omits the actions, which the type-specific rules do not need. Raises `UnsuitableHistory` for an
    unsupported operation.
    """
    actions = [] if bare else [data_type.action(operation) for operation in operations]
    needless: set[int] = set()
    if any(operation.outcome is Outcome.INFO for operation in operations):
        needless = data_type.needless(operations)
    problem = Problem(
        data_type=data_type,
        initial=data_type.initial(),
        required=[],
        actions=[],
        invoked=[],
        returned=[],
        optional=[],
        optional_actions=[],
        same_effect_groups=[],
        dropped=len(needless),
    )
    groups: dict[Any, list[int]] = {}
    required: list[int] = []
    optional: list[int] = []
    for place, operation in enumerate(operations):
        if operation.outcome is not Outcome.INFO:
            assert operation.completed is not None
            problem.required.append(operation)
            required.append(place)
            problem.invoked.append(operation.invoked)
            problem.returned.append(operation.completed)
        elif place not in needless:
            groups.setdefault(data_type.effect(operation), []).append(len(problem.optional))
            problem.optional.append(operation)
            optional.append(place)
    if actions:
        problem.actions.extend(
            [a for a, o in zip(actions, operations, strict=True) if o.outcome is not Outcome.INFO]
        )
        problem.optional_actions.extend([actions[place] for place in optional])
    problem.same_effect_groups.extend(groups.values())
    return problem


def prefix_of(data_type: DataType, operations: Sequence[Operation], events: int) -> list[Operation]:
    """Return the history as of its first `events` events. Operations still pending then become indeterminate,
    and are omitted if they can no longer affect the verdict (`DataType.counts`).
    """
    known: list[Operation] = []
    for operation in operations:
        if operation.invoked >= events:
            continue
        if operation.completed is None or operation.completed < events:
            known.append(operation)
            continue
        still_open = msgspec.structs.replace(
            operation, outcome=Outcome.INFO, result=None, completed=None, completed_ns=None
        )
        if data_type.counts(still_open):
            known.append(still_open)
    return known
