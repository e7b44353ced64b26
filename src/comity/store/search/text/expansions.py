"""Finds the entries of the terms that fit a wildcard or a fuzzy word.

Redis stops after 200 terms. Here that would make results depend on the shards, so only `Effort` sets a limit.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

from comity.store.search import terms
from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.query import Pattern, Term
from comity.store.search.text.patterns import EDITS, compare_fuzzy, fits, fitting_effort
from comity.store.values.tree import Tree

TERM_EFFORT = 8


def keys_fitting(term: Term, tree: Tree, start: int, stop: int, effort: Effort) -> Iterator[list[bytes]]:
    """Yield the keys of the fitting entries at the positions [start, stop). Skip the others term by term."""
    pattern = term.pattern
    while start < stop:
        effort.spend(2 * LOOKUP)
        entries, _ = next(tree.spans(start, stop))
        at, is_fit, end = 0, False, b""
        while at < len(entries):
            text, _ = terms.split_text(entries[at])
            effort.spend(TERM_EFFORT + fitting_effort(pattern, text))
            is_fit, prefix = (
                compare_fuzzy(pattern, text) if pattern.part in EDITS else (fits(pattern, text), b"")
            )
            low, end = terms.span_of(Term(term.field, Pattern(prefix, "prefix") if prefix else Pattern(text)))
            first, at = at, bisect_left(entries, end, at)
            if is_fit:
                effort.spend(at - first)
                yield [entry[len(low) :] for entry in entries[first:at]]
        start = start + at if is_fit else tree.rank(end)
