"""The default safety properties: linearizability of one register, and agreement on decisions.

Unlike `comity.checkers`, which checks complete histories, this monitor keeps only what can still affect the
verdict, so traces with different pasts can merge into one state. The tests compare the two.
"""

from collections.abc import Hashable
from typing import NamedTuple

READ, WRITE = "read", "write"
INVOKED, ANSWERED, REFUSED, UNKNOWN = "asked", "answered", "refused", "unknown"
"""The values of `Call.stage`."""


class Violation(Exception):
    """A safety property is violated; the message says which."""


class Operation(NamedTuple):
    """A client operation. Operations are numbered from 1 in invocation order, and a write writes its own
    number.
    """

    kind: str
    number: int

    def __repr__(self) -> str:
        return f"{self.kind} #{self.number}"


class Call(NamedTuple):
    """The invocation or completion of a client operation."""

    operation: Operation
    stage: str
    """"asked" for the invocation; for a completion, "answered", "refused" (definite failure) or "unknown"."""
    value: Hashable = None

    def __str__(self) -> str:
        return f"{self.operation} is {self.stage}" + ("" if self.value is None else f": {self.value}")


class Decision(NamedTuple):
    """A node's irrevocable decision of `value` for `question`, such as the entry at a log index."""

    question: Hashable
    value: Hashable

    def __str__(self) -> str:
        return f"decides that {self.question} is {self.value}"


def _tuple_types(value: Hashable) -> Hashable:
    """Return the types of the nested tuples in `value`, because named tuples `Commit(1)` and `Abort(1)`
    compare equal.
    """
    return (type(value).__qualname__, *map(_tuple_types, value)) if isinstance(value, tuple) else None


RegisterState = tuple[int, frozenset[tuple[Operation, int]]]
"""A possible register state: its value, and the pending operations already linearized, each with the
resulting value.
"""


class SafetyMonitor(NamedTuple):
    """The immutable state of the online linearizability and agreement monitor."""

    pending: frozenset[Operation] = frozenset()
    """The operations that may still take effect. A write with an unknown outcome stays here forever."""
    register_states: frozenset[RegisterState] = frozenset({(0, frozenset[tuple[Operation, int]]())})
    """Every register state that is consistent with the responses so far. The initial value is 0."""
    decisions: frozenset[tuple[Decision, Hashable]] = frozenset()
    """The decisions so far, each with the nested tuple types of its question, which tuple equality
    ignores.
    """

    def after(self, fact: Call | Decision) -> SafetyMonitor:
        """Return the monitor's state after observing an invocation, completion or decision. Raises
        `Violation`.
        """
        if isinstance(fact, Decision):
            question_types = _tuple_types(fact.question)
            for (question, value), kinds in self.decisions:
                differs = value != fact.value or _tuple_types(value) != _tuple_types(fact.value)
                if (question, kinds) == (fact.question, question_types) and differs:
                    raise Violation(f"agreement violated: {question} was {value}, and now is {fact.value}")
            return self._replace(decisions=self.decisions | {(fact, question_types)})
        if fact.operation.kind not in (READ, WRITE) or (fact.operation.kind, fact.stage) == (WRITE, UNKNOWN):
            return self
        return self._on_invoke(fact.operation) if fact.stage == INVOKED else self._on_complete(fact)

    def _on_invoke(self, operation: Operation) -> SafetyMonitor:
        """Add a pending operation, and every state reachable by linearizing pending operations."""
        pending, ways = self.pending | {operation}, set(self.register_states)
        for _ in pending:
            for value, done in list(ways):
                for each in pending.difference(dict(done)):
                    after = each.number if each.kind == WRITE else value
                    ways.add((after, done | {(each, after)}))
        return self._replace(pending=pending, register_states=frozenset(ways))

    def _on_complete(self, call: Call) -> SafetyMonitor:
        """Keep only the register states that agree with the completion. Raises `Violation` if none does."""
        operation = call.operation
        if call.stage == ANSWERED:
            effect = (operation, operation.number if operation.kind == WRITE else call.value)
            ways = {
                (value, done.difference({effect})) for value, done in self.register_states if effect in done
            }
            possible = {
                value for _, done in self.register_states for each, value in done if each == operation
            }
            problem = (
                f"returned {call.value!r}, but could only return {' or '.join(map(str, sorted(possible)))}"
            )
        else:
            ways = {(value, done) for value, done in self.register_states if operation not in dict(done)}
            problem = "failed, but its value was read"
        if not ways:
            raise Violation(f"not linearizable: {operation} {problem}")
        return self._replace(pending=self.pending - {operation}, register_states=frozenset(ways))
