"""SLOP and INORDER.

As in Redis, the TEXT fields of a document count as one text. A word has to occur in a field that the query
names, but then all its positions count.
"""

from bisect import bisect_left
from collections.abc import Sequence
from heapq import heapify, heapreplace
from math import inf
from typing import Any

from comity.store.search.query import ANY_SPACING, Clause, Spacing
from comity.store.search.text.stems import is_stem

TEXT_GAP = 100
"""The distance between the texts of one JSON field."""


def texts_by_field(values: Sequence[Any]) -> list[list[list[bytes]]]:
    """Return the values of a document's TEXT fields."""
    return [found for found in values if found and found[0].__class__ is list]


def positions_by_term(values: Sequence[Any]) -> dict[bytes, list[int]]:
    """Number the words of a document from 1. A stem has the position of its word."""
    found: dict[bytes, list[int]] = {}
    position = 0
    for texts in texts_by_field(values):
        for number, terms in enumerate(texts):
            position += TEXT_GAP - 1 if number else 0
            for term in terms:
                position += not is_stem(term)
                found.setdefault(term, []).append(position)
    return found


class Positions:
    """Where the words of one document are."""

    def __init__(self, values: Sequence[Any]) -> None:
        self._values = values
        self._by_term = positions_by_term(values)

    def of_all(self, parts: Sequence[Clause], spacing: Spacing) -> list[int] | None:
        """Return the sorted positions of the words of some clauses, or None unless all match so spaced."""
        found = list(map(self._of, parts))
        lists = list(filter(None, found))
        return _merged(lists) if None not in found and _are_spaced(lists, spacing) else None

    def _of(self, clause: Clause) -> list[int] | None:
        if clause.kind == "all":
            return self.of_all(clause.parts, clause.spacing)
        if clause.kind == "any":
            return _merged(list(filter(None, map(self._of, clause.parts)))) or None
        word = clause.terms[0].pattern.text
        is_present = any(word in text for term in clause.terms for text in self._values[term.field] or ())
        return self._by_term[word] if is_present else None


def _merged(lists: list[list[int]]) -> list[int]:
    return sorted(set().union(*lists))


def _are_spaced(lists: list[list[int]], spacing: Spacing) -> bool:
    if len(lists) < 2 or spacing == ANY_SPACING:
        return True
    slop = inf if spacing.slop is None else spacing.slop
    if spacing.is_ordered:
        return any(_follow(first, lists[1:], slop) for first in lists[0])
    # A window over one position of each list. One word alone does not stand for all.
    window = [(each[0], number, 1) for number, each in enumerate(lists)]
    heapify(window)
    last = max(window)[0]
    while not 0 < last - window[0][0] < slop + len(lists):
        _, number, following = window[0]
        if following == len(lists[number]):
            return False
        last = max(last, lists[number][following])
        heapreplace(window, (lists[number][following], number, following + 1))
    return True


def _follow(first: int, lists: list[list[int]], slop: float) -> bool:
    position = first
    for count, each in enumerate(lists, 1):
        if (at := bisect_left(each, position)) == len(each) or each[at] - first - count > slop:
            return False
        position = each[at]
    return True
