"""The effort of testing a document for fuzzy words, wildcards and spacing, which goes word by word."""

from collections.abc import Sequence
from itertools import chain
from typing import Any

from comity.store.search.effort import Effort
from comity.store.search.query import And, Clause, Condition, Not, Or, Proximity, Term
from comity.store.search.text.patterns import COMPLEX_PARTS, fitting_effort
from comity.store.search.text.proximity import texts_by_field

EFFORT_PER_STEMMED_BYTE = 16
CLAUSE_EFFORT = 8


class TextCost:
    """What one condition costs beyond a pass in C for each of its leaves."""

    def __init__(self, condition: Condition, effort: Effort) -> None:
        self._effort = effort
        self._terms: list[Term] = []
        self._spaced_clauses = 0
        pending: list[Condition | Clause] = [condition]
        while pending:
            match node := pending.pop():
                case And() | Or() | Proximity():
                    pending += node.parts
                case Not():
                    pending.append(node.part)
                case Clause():
                    self._spaced_clauses += 1
                    pending += node.parts or (node.condition,)
                case Term() if node.pattern.part in COMPLEX_PARTS:
                    self._terms.append(node)

    def spend(self, values: Sequence[Any]) -> None:
        """Count the test of a document before it is done."""
        for term in self._terms:
            if found := values[term.field]:
                texts = found if found[0].__class__ is bytes else chain.from_iterable(found)
                self._effort.spend(sum(fitting_effort(term.pattern, each) for each in texts))
        if self._spaced_clauses:
            words = sum(map(len, chain.from_iterable(texts_by_field(values))))
            self._effort.spend(self._spaced_clauses * (CLAUSE_EFFORT + words))
