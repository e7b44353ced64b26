"""Brute-force reference checker for linearizability: it tries every order of the operations.

It shares only the history type with the real checker. A specification is a function (state, f, value) ->
(next state, result) that models the object.
"""

from collections.abc import Callable
from typing import Any

from comity.checkers import History, Operation, Outcome, freeze

Specification = Callable[[Any, str, Any], tuple[Any, Any]]


ERROR = freeze({"error": "ERR value is not an integer or out of range"})


class CommandFailed(Exception):
    """Raised by a specification when the object returns an error and its state does not change."""


def is_linearizable(history: History, initial: Any, specification: Specification) -> bool:
    """Return True if the operations on every key have a valid linearization."""
    possible = [o for o in history.operations if o.outcome is not Outcome.FAIL]
    return all(
        _has_order(initial, [o for o in possible if o.key == key], specification)
        for key in history.all_keys()
    )


def _has_order(initial: Any, operations: list[Operation], specification: Specification) -> bool:
    """Return True if the operations can be linearized, starting from `initial`.

    The order must include every successful operation and may include any of unknown outcome. Sets of
    operations are bitmasks.
    """
    bits = [(1 << place, operation) for place, operation in enumerate(operations)]
    happened = sum(bit for bit, o in bits if o.outcome is Outcome.OK)
    choices = [
        (bit, o, sum(b for b, other in bits if b & happened and other.completed < o.invoked))  # type: ignore[operator]
        for bit, o in bits
    ]
    tried: set[tuple[Any, int]] = set()

    def extend(state: Any, remaining: int) -> bool:
        if not remaining & happened:
            return True
        if (state, remaining) in tried:
            return False
        tried.add((state, remaining))
        for bit, operation, earlier in choices:
            if not remaining & bit or remaining & earlier:
                continue
            try:
                after, result = specification(state, operation.f, operation.value)
            except CommandFailed:
                after, result = state, ERROR
            if bit & happened and result != expected_result(operation):
                continue
            if not bit & happened and after == state:
                continue  # Leaving it out does the same.
            if extend(after, remaining ^ bit):
                return True
        return False

    return extend(initial, (1 << len(operations)) - 1)


def expected_result(operation: Operation) -> Any:
    """Return the result that the specification must give. The results of lower-case writes are ignored."""
    if operation.f in {"write", "put", "append", "delete"}:
        return None
    if operation.f == "cas":
        return True
    return operation.result


def register(state: Any, f: str, value: Any) -> tuple[Any, Any]:
    """Apply a read, write or cas to a register."""
    if f == "read":
        return state, state
    if f == "write":
        return value, None
    assert f == "cas"
    return (value[1], True) if state == value[0] else (state, False)


def key_value(state: Any, f: str, value: Any) -> tuple[Any, Any]:
    """Apply a lower-case operation or a Redis string command to one key."""
    if f == "get":
        return state, state
    if f == "put":
        return value, None
    if f == "append":
        return (state or "") + value, None
    if f == "delete":
        return None, None
    if f == "cas":
        return register(state, f, value)
    if f == "txn":
        filled = []
        for micro, key, argument in value:
            if micro == "r":
                filled.append((micro, key, state))
            else:
                state = argument if micro == "w" else (state or "") + argument
                filled.append((micro, key, argument))
        return state, tuple(filled)
    if f == "EXEC":
        replies = []
        for name, *arguments in value:
            try:
                state, reply = redis_command(state, name, arguments)
            except CommandFailed:
                reply = ERROR
            replies.append(reply)
        return state, tuple(replies)
    arguments = [] if value is None else list(value) if isinstance(value, tuple) else [value]
    return redis_command(state, f, arguments)


def redis_command(state: Any, name: str, arguments: list[Any]) -> tuple[Any, Any]:
    """Apply one string command as the Redis documentation describes it."""
    exists = state is not None
    if name == "GET":
        return state, state
    if name == "SET":
        value, options = str(arguments[0]), arguments[1:]
        applies = not (("NX" in options and exists) or ("XX" in options and not exists))
        if "GET" in options:
            return (value if applies else state), state
        return (value, "OK") if applies else (state, None)
    if name == "SETNX":
        return (state, 0) if exists else (str(arguments[0]), 1)
    if name == "GETSET":
        return str(arguments[0]), state
    if name == "GETDEL":
        return None, state
    if name == "APPEND":
        whole = (state if exists else "") + arguments[0]
        return whole, len(whole)
    if name == "STRLEN":
        return state, len(state) if exists else 0
    if name in {"DEL", "UNLINK"}:
        return None, int(exists)
    if name == "EXISTS":
        return state, int(exists)
    amount = int(arguments[0]) if arguments else 1
    try:
        number = int(state) if exists else 0
    except ValueError:
        raise CommandFailed from None
    if exists and str(number) != state:
        raise CommandFailed  # Redis rejects non-canonical integers such as 07.
    number += amount if name.startswith("INCR") else -amount
    return str(number), number
