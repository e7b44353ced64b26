"""What is promised unless a model says otherwise: one linearizable register, and decisions that agree.

The checkers judge whole histories. The judge here keeps only what can still matter, so that runs with
different pasts can meet in one state; the tests compare the two.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

READ, WRITE = "read", "write"
ASKED, ANSWERED, REFUSED, UNKNOWN = "asked", "answered", "refused", "unknown"


class Violation(Exception):
    """A promise is broken; the words say which."""


class Operation(NamedTuple):
    """What a client asks. Operations are numbered from 1 as they are asked, and a write writes its number."""

    kind: str
    number: int

    def __repr__(self) -> str:
        return f"{self.kind} #{self.number}"


class Call(NamedTuple):
    """An operation begins or ends."""

    operation: Operation
    stage: str
    value: Hashable = None

    def __str__(self) -> str:
        return f"{self.operation} is {self.stage}" + ("" if self.value is None else f": {self.value}")


class Decision(NamedTuple):
    """A node has settled a question for good."""

    question: Hashable
    value: Hashable

    def __str__(self) -> str:
        return f"decides that {self.question} is {self.value}"


def _kinds(value: Hashable) -> Hashable:
    """The types of the tuples in a value. To Python `Commit(1)` equals `Abort(1)`."""
    return (type(value).__qualname__, *map(_kinds, value)) if isinstance(value, tuple) else None


Way = tuple[int, frozenset[tuple[Operation, int]]]
"""The register's value, and the open operations that have taken effect, each with the value after it."""


class Judge(NamedTuple):
    """What has been observed so far."""

    pending: frozenset[Operation] = frozenset()
    ways: frozenset[Way] = frozenset({(0, frozenset[tuple[Operation, int]]())})
    """Every way in which one register, 0 at first, could have given the answers."""
    decisions: frozenset[tuple[Decision, Hashable]] = frozenset()
    """Each with the kinds of its question."""

    def after(self, fact: Call | Decision) -> Judge:
        """The judge who knows this too. Raises `Violation`."""
        if isinstance(fact, Decision):
            asked = _kinds(fact.question)
            for (question, value), kinds in self.decisions:
                differs = value != fact.value or _kinds(value) != _kinds(fact.value)
                if (question, kinds) == (fact.question, asked) and differs:
                    raise Violation(f"agreement violated: {question} was {value}, and now is {fact.value}")
            return self._replace(decisions=self.decisions | {(fact, asked)})
        if fact.operation.kind not in (READ, WRITE) or (fact.operation.kind, fact.stage) == (WRITE, UNKNOWN):
            return self
        return self._begun(fact.operation) if fact.stage == ASKED else self._ended(fact)

    def _begun(self, operation: Operation) -> Judge:
        pending, ways = self.pending | {operation}, set(self.ways)
        for _ in pending:
            for value, done in list(ways):
                for each in pending.difference(dict(done)):
                    after = each.number if each.kind == WRITE else value
                    ways.add((after, done | {(each, after)}))
        return self._replace(pending=pending, ways=frozenset(ways))

    def _ended(self, call: Call) -> Judge:
        operation = call.operation
        if call.stage == ANSWERED:
            effect = (operation, operation.number if operation.kind == WRITE else call.value)
            ways = {(value, done.difference({effect})) for value, done in self.ways if effect in done}
            possible = {value for _, done in self.ways for each, value in done if each == operation}
            flaw = f"returned {call.value!r}, but could only return {' or '.join(map(str, sorted(possible)))}"
        else:
            ways = {(value, done) for value, done in self.ways if operation not in dict(done)}
            flaw = "failed, but its value was read"
        if not ways:
            raise Violation(f"not linearizable: {operation} {flaw}")
        return self._replace(pending=self.pending - {operation}, ways=frozenset(ways))
