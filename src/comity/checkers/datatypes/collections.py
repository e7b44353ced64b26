"""Sequential specifications of sets, queues, stacks and lists."""

from collections.abc import Hashable, Sequence
from typing import Any

from comity.checkers.datatypes.base import REFUSED, DataType
from comity.checkers.history import Operation, Outcome


class Set(DataType):
    """A set with add, remove, contains, and read (which returns all elements in any order).

    If the history never reads the whole set, pass `elements=True` to check each element as a separate object.
    That is equivalent, because elements are independent, and far cheaper.
    """

    name = "set"

    def __init__(self, *, elements: bool = False) -> None:
        self._split_by_element = elements

    def initial(self) -> frozenset[Any]:
        return frozenset()

    def split(self, operation: Operation) -> Hashable:
        return (operation.key, operation.value) if self._split_by_element else operation.key

    def observes(self, operation: Operation) -> bool:
        return operation.f in {"read", "contains"}

    def can_fail(self, operation: Operation) -> bool:
        has_reply = self.observes(operation) or isinstance(operation.result, bool)
        return has_reply and super().can_fail(operation)

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.value

    def step(self, state: Any, operation: Operation) -> Any:
        f, known = operation.f, operation.outcome is Outcome.OK
        if f == "add":
            fresh = operation.value not in state
            if known and isinstance(operation.result, bool) and operation.result is not fresh:
                return REFUSED
            return state | {operation.value} if fresh else state
        if f == "remove":
            there = operation.value in state
            if known and isinstance(operation.result, bool) and operation.result is not there:
                return REFUSED
            return state - {operation.value} if there else state
        if f == "contains":
            return state if not known or (operation.value in state) is bool(operation.result) else REFUSED
        if f == "read":
            return state if not known or frozenset(read_elements(operation.result)) == state else REFUSED
        raise self.unsuitable(operation, "a set supports add, remove, contains and read")

    def needless(self, operations: Sequence[Operation]) -> set[int]:
        seen: set[Any] = set()
        queried: set[Any] = set()
        for o in operations:
            if o.f == "read" and o.outcome is Outcome.OK:
                seen.update(read_elements(o.result))
            elif o.f != "add" or isinstance(o.result, bool):
                queried.add(o.value)
        return {
            place
            for place, o in enumerate(operations)
            if o.outcome is Outcome.INFO and o.f == "add" and o.value not in seen and o.value not in queried
        }


class Queue(DataType):
    """A FIFO queue with enqueue and dequeue. Dequeuing from an empty queue returns null."""

    name = "queue"
    put_operation = "enqueue"
    take_operation = "dequeue"

    def initial(self) -> tuple[Any, ...]:
        return ()

    def counts(self, operation: Operation) -> bool:
        return operation.outcome is not Outcome.FAIL

    def observes(self, operation: Operation) -> bool:
        return (
            operation.f == self.take_operation
            and operation.outcome is Outcome.OK
            and operation.result is None
        )

    def can_fail(self, operation: Operation) -> bool:
        return operation.f != self.put_operation and super().can_fail(operation)

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.value

    def step(self, state: Any, operation: Operation) -> Any:
        if operation.f == self.put_operation:
            return (*state, operation.value)
        if operation.f != self.take_operation:
            raise self.unsuitable(
                operation, f"a {self.name} has {self.put_operation} and {self.take_operation}"
            )
        known = operation.outcome is Outcome.OK
        if not state:
            return state if not known or operation.result is None else REFUSED
        taken, left = self.take(state)
        return left if not known or operation.result == taken else REFUSED

    def take(self, state: tuple[Any, ...]) -> tuple[Any, tuple[Any, ...]]:
        """Return the next element to be removed and the remaining state."""
        return state[0], state[1:]


class Stack(Queue):
    """A LIFO stack with push and pop. Popping an empty stack returns null."""

    name = "stack"
    put_operation = "push"
    take_operation = "pop"

    def take(self, state: tuple[Any, ...]) -> tuple[Any, tuple[Any, ...]]:
        return state[-1], state[:-1]


class List(DataType):
    """A list with append and push (at the end), prepend, pop (from the end), read and len."""

    name = "list"

    def initial(self) -> tuple[Any, ...]:
        return ()

    def observes(self, operation: Operation) -> bool:
        return operation.f in {"read", "len"}

    def can_fail(self, operation: Operation) -> bool:
        return operation.f in {"read", "len", "pop"} and super().can_fail(operation)

    def effect(self, operation: Operation) -> Hashable:
        return operation.f, operation.value

    def step(self, state: Any, operation: Operation) -> Any:
        f, known, result = operation.f, operation.outcome is Outcome.OK, operation.result
        if f in {"append", "push"}:
            return (*state, operation.value)
        if f == "prepend":
            return (operation.value, *state)
        if f == "pop":
            if known and result != (state[-1] if state else None):
                return REFUSED
            return state[:-1]
        if f == "read":
            return state if not known or (() if result is None else result) == state else REFUSED
        if f == "len":
            return state if not known or result == len(state) else REFUSED
        raise self.unsuitable(operation, "a list supports append, push, prepend, pop, read and len")


def read_elements(result: Any) -> tuple[Any, ...] | frozenset[Any]:
    """Return the elements in the result of a set read; empty if the result is not a collection."""
    return result if isinstance(result, tuple | frozenset) else ()
