"""Witness minimization: reduces a non-linearizable history to a few operations that fail on their own.

A linearizable history stays linearizable after removing all operations on one queue or stack value, one set
element (also from read results), one acquire/release pair, or one read-only operation. So if the remainder is
not linearizable, neither is the original.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import msgspec

from comity.checkers.datatypes import DataType, Mutex, Queue, Set
from comity.checkers.datatypes.collections import read_elements
from comity.checkers.history import Operation, Outcome, Process, canonical
from comity.checkers.linearizability.locks import ACQUIRES

Fails = Callable[[Sequence[Operation]], bool]
"""Returns True only if the given operations are certainly not linearizable."""


def minimize_witness(
    data_type: DataType, operations: Sequence[Operation], known: Sequence[Operation], fails: Fails
) -> list[Operation]:
    """Return a small subset of `operations` that is not linearizable on its own.

    `known` is the shortest failing prefix. Only items that occur in it are considered, but with all their
    later operations too, which reduces ambiguity. The last operation to complete in `known` is always kept,
    along with its item. Set reads are filtered to the remaining elements.
    """
    last = max(known, key=lambda o: -1 if o.outcome is Outcome.INFO or o.completed is None else o.completed)
    prefix = {operation.index for operation in known}
    things = _items(data_type, operations)
    others: dict[Hashable, None] = {}
    observers: list[Hashable] = []
    found: set[Any] = set()
    for operation, thing in zip(operations, things, strict=True):
        if operation.index in prefix:
            if thing is not None:
                others[thing] = None
            if data_type.observes(operation):
                observers.append(operation.index)
            if isinstance(data_type, Set) and operation.f == "read":
                found.update(read_elements(operation.result))
    found = {element for element in found if ("element", element) not in others}
    nowhere = sorted(found, key=canonical)
    others.update(dict.fromkeys([("element", element) for element in nowhere]))
    belongs = [
        tuple(
            part
            for part in (thing, operation.index if data_type.observes(operation) else None)
            if part is not None
        )
        for operation, thing in zip(operations, things, strict=True)
    ]

    def left(kept: set[Hashable]) -> list[Operation]:
        """Return the operations that remain if only the items and read-only operations in `kept` are
        retained.
        """
        chosen = [o for o, parts in zip(operations, belongs, strict=True) if kept.issuperset(parts)]
        if isinstance(data_type, Set) and not kept.issuperset(others):
            return [_filter_read(operation, kept) for operation in chosen]
        return chosen

    def still_fails(kept: set[Hashable]) -> bool:
        return fails(left(kept))

    place = next(place for place, operation in enumerate(operations) if operation.index == last.index)
    kept = set(belongs[place])
    kept |= _minimal_subset(observers, kept | set(others), still_fails)
    return left(kept | _minimal_subset(list(others), kept, still_fails))


def _minimal_subset(
    pool: list[Hashable], always: set[Hashable], fails: Callable[[set[Hashable]], bool]
) -> set[Hashable]:
    """Return a small subset of `pool` that fails together with `always`, found by repeated bisection.

    If failure cannot be confirmed, all remaining candidates are returned.
    """
    found: set[Hashable] = set()
    while pool and not fails(always | found):
        low, high = 1, len(pool)
        if not fails(always | found | set(pool)):
            return found | set(pool)
        while low < high:
            middle = (low + high) // 2
            if fails(always | found | set(pool[:middle])):
                high = middle
            else:
                low = middle + 1
        found.add(pool[low - 1])
        pool = pool[: low - 1]
    return found


def _items(data_type: DataType, operations: Sequence[Operation]) -> list[Hashable]:
    """Return the item (value, element or lock hold) of each operation; None if it has no single item."""
    if isinstance(data_type, Mutex):
        return _lock_hold_items(operations)
    if isinstance(data_type, Queue):
        return [_queue_item(operation, data_type) for operation in operations]
    return [None if operation.f == "read" else ("element", operation.value) for operation in operations]


def _queue_item(operation: Operation, data_type: Queue) -> Hashable:
    if operation.f == data_type.put_operation:
        return ("value", operation.value)
    return ("value", operation.result) if operation.result is not None else None


def _lock_hold_items(operations: Sequence[Operation]) -> list[Hashable]:
    """Label each operation with its process's latest acquire, which pairs a release with it."""
    numbers: dict[Process, int] = {}
    holds: list[Hashable] = []
    for operation in operations:
        if operation.f in ACQUIRES:
            numbers[operation.process] = operation.index
        holds.append(("hold", numbers.get(operation.process, operation.index)))
    return holds


def _filter_read(operation: Operation, kept: set[Hashable]) -> Operation:
    """Return `operation` with only the elements in `kept` in its result, if it is a set read."""
    if operation.f != "read" or operation.outcome is not Outcome.OK:
        return operation
    found = tuple(element for element in read_elements(operation.result) if ("element", element) in kept)
    return msgspec.structs.replace(operation, result=found)
