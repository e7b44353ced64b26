"""Keeps the cost of scoring a document from growing with the length of an OR, such as a list of IDs."""

from collections.abc import Sequence
from itertools import chain
from typing import Any

from comity.store.search.effort import Effort
from comity.store.search.query import Clause
from comity.store.search.ranking.clauses import clauses_in

MIN_ALTERNATIVES = 8
"""It is cheaper to try all parts of a shorter OR."""


class Alternatives:
    """The parts of an OR, by the words and tags of which they need at least one."""

    def __init__(self, parts: Sequence[Clause], effort: Effort) -> None:
        self._parts, self._effort = parts, effort
        self._by_field: dict[int, dict[bytes, list[int]]] = {}
        self._others: list[int] = []
        for at, part in enumerate(parts):
            leaves = [each for each in clauses_in(part) if each.kind not in {"all", "any"}]
            effort.spend(len(leaves))
            if any(each.kind != "word" for each in leaves):
                self._others.append(at)
                continue
            for term in chain.from_iterable(each.terms for each in leaves):
                self._by_field.setdefault(term.field, {}).setdefault(term.pattern.text, []).append(at)

    def possible(self, values: Sequence[Any]) -> list[Clause]:
        """Return the parts that a document may match, in their order."""
        found = set(self._others)
        for field, by_text in self._by_field.items():
            if value := values[field]:
                texts = value if isinstance(value[0], bytes) else list(chain.from_iterable(value))
                self._effort.spend(1 + len(texts))
                found.update(*(by_text[text] for text in by_text.keys() & texts))
        return [self._parts[at] for at in sorted(found)]
