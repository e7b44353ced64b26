"""The parts of a query that one document matches, and the penalty for the distance between them."""

from collections.abc import Callable, Sequence
from itertools import pairwise
from math import isqrt
from typing import Any, NamedTuple

from comity.store.search.effort import Effort
from comity.store.search.query import EVERYTHING, Condition, Near, Range, Within
from comity.store.search.ranking.scorers import Leaf
from comity.store.search.text.proximity import positions_by_term
from comity.store.types.large_sort import large_sorted


class Evidence(NamedTuple):
    """How a document matches a clause."""

    share: float
    parts: Sequence[Evidence] = ()
    word: bytes | None = None
    is_void: bool = False
    """Whether it matches without an entry in the index, as it does a negation."""

    @property
    def is_placed(self) -> bool:
        """Whether it counts in the distance. In Redis, a circle or a group of tags does too."""
        return self.word is not None or not all(part.is_void for part in self.parts)

    def words(self) -> list[bytes]:
        """Return the matching words and stems."""
        return [word for part in self.parts for word in part.words()] if self.word is None else [self.word]


VOID = Evidence(0.0, is_void=True)


def of_other(condition: Condition, share: Callable[[Leaf], float]) -> Evidence:
    """Return how a document matches a condition that has no words or tags."""
    if isinstance(condition, Range | Within):
        found = Evidence(share(Leaf(1.0, is_range=True)))
        return Evidence(found.share, (found,)) if isinstance(condition, Within) else found
    if condition == EVERYTHING:
        return Evidence(share(Leaf(1.0)), is_void=True)
    return Evidence(0.0) if isinstance(condition, Near) else VOID


def distance_of(evidence: Evidence, values: Sequence[Any], effort: Effort) -> int:
    """Return the divisor of a score, given the document's values. Each part is compared with the next."""
    placed, squares = [part.words() for part in evidence.parts if part.is_placed], 0
    if len(placed) > 1:
        positions = positions_by_term(values)
        effort.spend(sum(len(positions[word]) for words in placed for word in words))
        lists = (large_sorted([at for word in words for at in positions[word]]) for words in placed)
        squares = sum(_gap(one, other) ** 2 for one, other in pairwise(lists))
    return isqrt(squares) or max(1, len(evidence.parts) - 1)


def _gap(one: list[int], other: list[int]) -> int:
    """Return the least distance, or the first that is at most 1. A part without words is at position -1."""
    one, other = one or [-1], other or [-1]
    least, at, other_at = abs(one[0] - other[0]), 0, 0
    while least > 1 and at < len(one) and other_at < len(other):
        least = min(least, abs(one[at] - other[other_at]))
        if one[at] < other[other_at]:
            at += 1
        else:
            other_at += 1
    return least
