"""Sequential specifications (Knossos: models) of registers, key-value maps and collections.

`DATA_TYPES` constructs one by name. Constructor options cover the points on which history sources differ.
"""

from collections.abc import Callable
from typing import Final

from comity.checkers.datatypes.base import ANYTHING, REFUSED, Action, DataType, Goal, Refused, Step, Use
from comity.checkers.datatypes.collections import List, Queue, Set, Stack
from comity.checkers.datatypes.kv import KeyValue
from comity.checkers.datatypes.register import CasRegister, Register
from comity.checkers.datatypes.shared import Bank, Counter, Kafka, MultiRegister, Mutex, UniqueIds
from comity.checkers.errors import UnsuitableHistory
from comity.checkers.semantics import Semantics

__all__ = [
    "ANYTHING",
    "DATA_TYPES",
    "OPTIONS_BY_TYPE",
    "REFUSED",
    "TRANSACTION_TYPES",
    "Action",
    "Bank",
    "CasRegister",
    "Counter",
    "DataType",
    "Goal",
    "Kafka",
    "KeyValue",
    "List",
    "MultiRegister",
    "Mutex",
    "Queue",
    "Refused",
    "Register",
    "Set",
    "Stack",
    "Step",
    "UniqueIds",
    "Use",
    "data_type_named",
]

DATA_TYPES: dict[str, Callable[[Semantics], DataType]] = {
    "register": lambda s: Register(initial=s.initial, nil_read=s.nil_read),
    "cas-register": lambda s: CasRegister(initial=s.initial, nil_read=s.nil_read, failed_cas=s.failed_cas),
    "multi-register": lambda s: MultiRegister(initial=s.initial, nil_read=s.nil_read),
    "kv": lambda s: KeyValue(initial=s.initial, nil_read=s.nil_read, failed_cas=s.failed_cas),
    "mutex": lambda _: Mutex(),
    "counter": lambda s: Counter(initial=s.initial),
    "set": lambda _: Set(),
    "queue": lambda _: Queue(),
    "stack": lambda _: Stack(),
    "list": lambda _: List(),
    "bank": lambda s: Bank(initial=s.initial),
    "unique-ids": lambda _: UniqueIds(),
    "kafka": lambda _: Kafka(),
}
"""Constructors of the non-transactional data types, by name."""

TRANSACTION_TYPES: Final = ("list-append", "rw-register")
"""Transactional data types, which `comity.checkers.transactions` checks."""

OPTIONS_BY_TYPE: Final = {
    "register": ("initial", "nil_read"),
    "cas-register": ("initial", "nil_read", "failed_cas"),
    "multi-register": ("initial", "nil_read"),
    "kv": ("initial", "nil_read", "failed_cas"),
    "counter": ("initial",),
    "bank": ("initial",),
    "rw-register": ("initial",),
}
"""The fields of `Semantics` that can change a verdict on each data type. Other types use none."""


def data_type_named(name: str, semantics: Semantics | None = None) -> DataType:
    """Return the named data type, configured with `semantics`. Raises `UnsuitableHistory` for an unknown
    name.
    """
    found = DATA_TYPES.get(name)
    if found is None:
        names = ", ".join([*DATA_TYPES, *TRANSACTION_TYPES])
        raise UnsuitableHistory(f"unknown data type {name!r}: choose from {names}")
    return found(semantics if semantics is not None else Semantics())
