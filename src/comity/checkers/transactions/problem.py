"""Parses a history into transactions of micro-operations."""

from collections.abc import Hashable
from typing import Any

import msgspec

from comity.checkers.errors import UnsuitableHistory
from comity.checkers.history import History, Operation, Outcome, Process, Table

READ = "r"
WRITE = "w"
APPEND = "append"

MicroOperation = tuple[str, Hashable, Any]
"""One step of a transaction: (`READ`, `WRITE` or `APPEND`, key, value)."""


class Transaction(msgspec.Struct, gc=False):
    """One transaction of the history."""

    place: int
    """The transaction's position in `Transactions.all`, or -1 if it is not in that list."""
    operation: Operation
    steps: tuple[MicroOperation, ...]
    """The micro-operations, with read results filled in if known."""
    previous_in_session: int = -1
    """The position of the process's previous ok transaction, or -1."""

    @property
    def is_acknowledged(self) -> bool:
        """Return True if the transaction was acknowledged, so that its read results are known."""
        return self.operation.outcome is Outcome.OK

    @property
    def name(self) -> str:
        """Return the name used in explanations, such as T12."""
        return f"T{self.operation.index}"


class Transactions:
    """The transactions of a history, in invocation order.

    `all` holds the ok transactions, and later also the indeterminate ones whose writes were read. `failed`
    and `unknown` hold the failed and the indeterminate transactions.
    """

    def __init__(self, history: History, writes: str) -> None:
        self.history = history
        self.writes = writes
        """The name of the writing micro-operation: `WRITE` or `APPEND`."""
        self.all: list[Transaction] = []
        self.failed: list[Transaction] = []
        self.unknown: list[Transaction] = []
        for operation in history.operations:
            steps = _steps(operation, writes)
            transaction = Transaction(-1, operation, steps)
            if operation.outcome is Outcome.OK:
                self.all.append(transaction)
            elif operation.outcome is Outcome.FAIL:
                self.failed.append(transaction)
            else:
                self.unknown.append(transaction)

    def add_observed(self, happened: set[int]) -> None:
        """Add the indeterminate transactions whose indices are in `happened` to `all`, then give each
        transaction there its position and that of its process's previous ok transaction.
        """
        self.all.extend(t for t in self.unknown if t.operation.index in happened)
        self.all.sort(key=lambda t: t.operation.index)
        last: dict[Process, int] = {}
        for place, transaction in enumerate(self.all):
            transaction.place = place
            process = transaction.operation.process
            transaction.previous_in_session = last.get(process, -1)
            if transaction.is_acknowledged:
                last[process] = place


def _steps(operation: Operation, writes: str) -> tuple[MicroOperation, ...]:
    known = operation.outcome is Outcome.OK
    invoked, completed = operation.value, operation.result
    steps = completed if known and completed is not None else invoked
    if not isinstance(steps, tuple):
        raise _unsuitable(operation, "a transaction must be a list of [f, key, value]")
    for step in steps:
        if not isinstance(step, tuple) or len(step) != 3 or step[0] not in {READ, writes}:
            raise _unsuitable(operation, f"a micro-operation must be [{READ} or {writes}, key, value]")
        if isinstance(step[1], Table):
            raise _unsuitable(operation, "a key must be a number or a string")
    return steps


def _unsuitable(operation: Operation, reason: str) -> UnsuitableHistory:
    return UnsuitableHistory(
        f"transactions: operation {operation.f!r} of process {operation.process} "
        f"(event {operation.invoked}): {reason}"
    )


def unsuitable(transaction: Transaction, reason: str) -> UnsuitableHistory:
    """Return the error that explains why `transaction` cannot be checked."""
    return _unsuitable(transaction.operation, reason)
