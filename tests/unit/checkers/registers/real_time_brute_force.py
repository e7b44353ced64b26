"""Brute-force reference checkers for regular registers, safe registers and k-atomicity.

They follow the definitions literally and share only the history type with the real checkers.
"""

from collections.abc import Sequence
from typing import Any

from tests.unit.checkers.registers.brute_force import Execution, executions

from comity.checkers import History, Operation, Outcome


def real_time(operations: Sequence[Operation]) -> set[tuple[int, int]]:
    """Return the pairs (a, b) where a returned before b was invoked. An unknown outcome never returns."""
    return {
        (a.index, b.index)
        for a in operations
        for b in operations
        if a.outcome is Outcome.OK and a.completed is not None and a.completed < b.invoked
    }


def _regular_read(execution: Execution, read: Operation) -> bool:
    """Return True if `read` returns the latest write in some real-time order of itself and all writes."""
    members = [*execution.writes, read]
    return execution.has_valid_order(members, real_time(members))


def _overlaps_a_write(execution: Execution, read: Operation) -> bool:
    before = real_time(execution.operations)
    return any(
        write.key == read.key and not {(write.index, read.index), (read.index, write.index)} & before
        for write in execution.writes
    )


def regular(execution: Execution) -> bool:
    return all(_regular_read(execution, read) for read in execution.reads)


def safe(execution: Execution) -> bool:
    return all(
        _overlaps_a_write(execution, read) or _regular_read(execution, read) for read in execution.reads
    )


def holds(history: History, model: str) -> bool:
    return any({"regular": regular, "safe": safe}[model](execution) for execution in executions(history))


def _is_k_atomic(execution: Execution, k: int) -> bool:
    """Return True if, in some real-time order, every read returns one of the last `k` writes to its key.

    The initial nil counts as the first write.
    """
    before = real_time(execution.operations)
    dead: set[Any] = set()

    def extend(left: frozenset[int], last: dict[Any, tuple[Any, ...]]) -> bool:
        if not left:
            return True
        state = (left, frozenset(last.items()))
        if state in dead:
            return False
        for index in sorted(left):
            if any((other, index) in before for other in left):
                continue
            o = execution.by_index[index]
            values = last.get(o.key, (None,))
            if o.f == "write":
                if extend(left - {index}, {**last, o.key: (*values, o.value)[-k:]}):
                    return True
            elif o.result in values and extend(left - {index}, last):
                return True
        dead.add(state)
        return False

    return extend(frozenset(execution.by_index), {})


def staleness(history: History) -> int | None:
    """Return the smallest k for which the history is k-atomic, or None if there is none."""
    max_k = sum(o.f == "write" for o in history.operations) + 1
    return next(
        (k for k in range(1, max_k + 1) if any(_is_k_atomic(w, k) for w in executions(history))), None
    )
