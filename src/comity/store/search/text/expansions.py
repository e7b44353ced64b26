"""Finds the entries of the terms that fit a wildcard or a fuzzy word.

Redis stops after 200 terms. Here that would make results depend on the shards, so only `Effort` sets a limit.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from comity.store.search import terms
from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.query import Pattern, Term
from comity.store.search.text.patterns import EDITS, compare_fuzzy, fits, fitting_effort
from comity.store.values.tree import Tree

TERM_EFFORT = 8


def keys_fitting(term: Term, tree: Tree, start: int, stop: int, effort: Effort) -> Iterator[list[bytes]]:
    """Yield the keys of the fitting entries at the positions [start, stop). Skip the others term by term."""
    for text, entries in entries_fitting(term, tree, start, stop, effort):
        skipped = len(terms.text_prefix(term.field, text))
        effort.spend(len(entries))
        yield [entry[skipped:] for entry in entries]


def entries_fitting(
    term: Term, tree: Tree, start: int, stop: int, effort: Effort, *, wants_all: bool = True
) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield each fitting word or tag with its entries, leaf by leaf, or only with those in its first leaf."""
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
            _, end = terms.span_of(Term(term.field, Pattern(prefix, "prefix") if prefix else Pattern(text)))
            first, at = at, bisect_left(entries, end, at)
            if is_fit:
                yield text, entries[first:at]
        start = start + at if is_fit and wants_all else tree.rank(end)


def texts_fitting(pattern: Pattern, texts: Iterable[bytes], effort: Effort) -> Iterator[bytes]:
    """Yield those of some words or tags that fit."""
    for text in texts:
        effort.spend(fitting_effort(pattern, text))
        if fits(pattern, text):
            yield text
