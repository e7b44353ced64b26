"""Formats a linearizability violation as text."""

import enum
from collections.abc import Sequence
from typing import Any

from comity.checkers.datatypes import REFUSED, DataType
from comity.checkers.history import Operation, Outcome

MAX_ORDER_TAIL_SHOWN = 6
"""The most operations printed from the end of the longest valid order, and of those that cannot come next."""
MAX_SHOWN_WITNESS_OPERATIONS = 20
"""A minimized witness with more operations than this is counted but not listed."""


class Reason(enum.Enum):
    """Why a partial linearization cannot be extended.

    STUCK: the operation that must come next is illegal. LOST: it is legal, but makes a later response
    impossible. IMPOSSIBLE_RESULT: no operation could have produced a result. LIMIT: the search hit a limit.
    """

    STUCK = "stuck"
    LOST = "lost"
    IMPOSSIBLE_RESULT = "unheard of"
    LIMIT = "limit"


def describe(data_type: DataType, operation: Operation) -> str:
    """Describe an operation with its process and the indices of its two events."""
    completed = operation.completed if operation.outcome is not Outcome.INFO else None
    until = f"{completed}" if completed is not None else "?"
    return f"process {operation.process}: {data_type.describe(operation)} [{operation.invoked}..{until}]"


def state_after(data_type: DataType, order: Sequence[Operation]) -> Any:
    """Return the state after applying the operations in `order`."""
    state = data_type.initial()
    for operation in order:
        state = data_type.action(operation).step(state)
        assert state is not REFUSED
    return state


def explanation(
    data_type: DataType,
    key: Any,
    witness: Sequence[Operation],
    core: Sequence[Operation],
    order: Sequence[Operation],
    stuck: Sequence[Operation],
    smallest: bool,
    reason: Reason,
) -> str:
    """Return the text that explains a violation.

    `core` is the minimized subset of `witness`, or the witness itself. `order`, `stuck` and `reason` come
    from searching `core`.
    """
    where = "the history" if key is None else f"key {key!r}"
    size = "its smallest failing prefix" if smallest else "a failing prefix"
    lines = [
        f"{where} is not linearizable as a {data_type.name}: {size} has {len(witness)} operations.",
        "Brackets show the event numbers of each operation's invocation and response.",
    ]
    if smallest:
        breaking = max((o for o in witness if o.outcome is not Outcome.INFO), key=lambda o: o.completed or 0)
        lines.append(f"The history is linearizable until event {breaking.completed}, the response to:")
        lines.append(f"  {describe(data_type, breaking)}")
    if MAX_SHOWN_WITNESS_OPERATIONS < len(core) < len(witness):
        lines.append(f"A subset of {len(core)} operations is enough to show the violation.")
    elif len(core) < len(witness):
        lines.append(f"These {len(core)} operations are enough to show the violation:")
        lines.extend(f"  {describe(data_type, operation)}" for operation in core)
    if len(core) < len(witness) and any(operation.f == "read" for operation in core):
        lines.append("(Read results show only the relevant elements.)")
    if reason is Reason.LIMIT:
        lines.append("A limit was reached before the longest valid order was found.")
        return "\n".join(lines)
    if reason is Reason.IMPOSSIBLE_RESULT:
        lines.append("No operation could have produced this result:")
        lines.extend(f"  {describe(data_type, operation)}" for operation in stuck)
        return "\n".join(lines)
    if order:
        lines.append(f"The longest valid order has {len(order)} of these operations and ends with:")
        if len(order) > MAX_ORDER_TAIL_SHOWN:
            lines.append("  ...")
        lines.extend(f"  {describe(data_type, operation)}" for operation in order[-MAX_ORDER_TAIL_SHOWN:])
    state = data_type.describe_state(state_after(data_type, order))
    if reason is Reason.STUCK:
        lines.append(f"The state is then {state}. These operations must come next, but conflict with it:")
    else:
        lines.append(
            f"The state is then {state}. Applying these operations next makes a later response impossible:"
        )
    lines.extend(f"  {describe(data_type, operation)}" for operation in stuck[:MAX_ORDER_TAIL_SHOWN])
    if len(stuck) > MAX_ORDER_TAIL_SHOWN:
        lines.append(f"  and {len(stuck) - MAX_ORDER_TAIL_SHOWN} more")
    return "\n".join(lines)
