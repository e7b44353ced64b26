"""Infers a history's data type, and extracts keys that are embedded in values."""

from collections.abc import Iterable, Iterator

import msgspec

from comity.checkers.errors import UnsuitableHistory
from comity.checkers.history import History, Operation, Outcome

SAMPLE_OPERATIONS = 20_000
"""Number of operations sampled to infer the data type."""

_TRANSACTION_NAMES = frozenset({"txn", "transaction"})


def guess_type(history: History) -> str | None:
    """Infer the data type from the operations, or return None if there are none or they fit no type."""
    names = {o.f for o in history.operations[:SAMPLE_OPERATIONS]}
    if not names:
        return None
    if names & _TRANSACTION_NAMES:
        return _transaction_type(history)
    if names <= {"add", "read", "remove", "contains"} and "add" in names:
        collections = any(
            isinstance(o.result, tuple | frozenset) for o in history.operations[:SAMPLE_OPERATIONS]
        )
        return "set" if collections or names & {"remove", "contains"} else "counter"
    for needed, allowed, name in _TYPE_SIGNATURES:
        if names & needed and names <= allowed | needed:
            return name
    if any(name.isupper() for name in names):
        return "kv"
    return None


_TYPE_SIGNATURES: tuple[tuple[frozenset[str], frozenset[str], str], ...] = (
    (frozenset({"cas"}), frozenset({"read", "write"}), "cas-register"),
    (frozenset({"write"}), frozenset({"read"}), "register"),
    (frozenset({"get", "put", "append", "delete"}), frozenset({"cas"}), "kv"),
    (frozenset({"acquire", "release", "lock", "unlock"}), frozenset(), "mutex"),
    (frozenset({"enqueue", "dequeue"}), frozenset(), "queue"),
    (frozenset({"push", "pop"}), frozenset(), "stack"),
    (frozenset({"transfer"}), frozenset({"read"}), "bank"),
    (frozenset({"send", "poll"}), frozenset({"assign", "subscribe", "crash"}), "kafka"),
    (frozenset({"generate"}), frozenset(), "unique-ids"),
    (frozenset({"inc", "incr", "decr", "dec"}), frozenset({"add", "read"}), "counter"),
    (frozenset({"read"}), frozenset(), "register"),
)
"""(operation names of which at least one must occur, other allowed names, data type). The first match
wins.
"""


def _transaction_type(history: History) -> str | None:
    kinds: set[str] = set()
    for operation in history.operations[:SAMPLE_OPERATIONS]:
        if operation.f not in _TRANSACTION_NAMES or not isinstance(operation.value, tuple):
            continue
        for step in operation.value:
            if isinstance(step, tuple) and step:
                kinds.add(str(step[0]))
    if kinds & {"read", "write"}:
        return "multi-register"
    if "append" in kinds:
        return "list-append"
    if "w" in kinds:
        return "rw-register"
    return "list-append" if kinds else None


_KEYED_OPERATIONS = frozenset({"read", "write", "cas"})


def split_independent(history: History) -> History:
    """Unpack Jepsen's independent keys: if every operation's argument is a [key value] pair, move the key
    into `Operation.key`.

    A history with explicit keys, without reads, or with operations other than read, write and cas is returned
    unchanged.
    """
    if not (
        all(map(_has_key_value_pair, history.operations)) and any(o.f == "read" for o in history.operations)
    ):
        return history
    return History([_extract_key(o) for o in history.operations], history.faults, history.event_count)


def split_independent_batches(
    batches: Iterable[list[Operation]], independent: bool
) -> Iterator[list[Operation]]:
    """Apply `split_independent` to a stream of batches, as decided from the first batch (`independent`).

    Raises `UnsuitableHistory` if the rest of the history contradicts that decision.
    """
    paired, read = True, False
    for batch in batches:
        paired = paired and all(map(_has_key_value_pair, batch))
        read = read or any(o.f == "read" for o in batch)
        if independent and not paired:
            break
        yield [_extract_key(o) for o in batch] if independent else batch
    if independent != (paired and read):
        raise UnsuitableHistory(
            "only part of the history uses [key value] pairs as values: give every event a key, or "
            "pass --whole"
        )


def _has_key_value_pair(o: Operation) -> bool:
    return o.f in _KEYED_OPERATIONS and o.key is None and isinstance(o.value, tuple) and len(o.value) == 2


def _extract_key(o: Operation) -> Operation:
    key, value = o.value
    result = o.result
    if o.outcome is Outcome.OK and isinstance(result, tuple) and len(result) == 2:
        result = result[1]
    return msgspec.structs.replace(o, key=key, value=value, result=result)
