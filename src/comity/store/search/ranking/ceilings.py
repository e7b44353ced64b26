"""Bounds the scores of a block of matches at once, from the `postings` of the query's words.

A ceiling is computed by the same formulas and in the same order as the score, so rounding never puts it below
the score. It is higher only if a posting has cut off a number, or words are further apart than their places
say. `Ranker` scores just the matches whose ceilings reach the best scores so far.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, repeat
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comity.store.search import terms
from comity.store.search.key_sets import KeySet, Listed, Run, in_order, listed
from comity.store.search.query import Clause, Pattern, Term
from comity.store.search.ranking import postings
from comity.store.search.ranking.clauses import clauses_in, has_words
from comity.store.search.ranking.evidence import of_other
from comity.store.search.ranking.frequencies import Frequencies, text_weights
from comity.store.search.ranking.plan import Planner
from comity.store.search.ranking.scorers import Leaf, Scorer, single
from comity.store.search.selection import Selector, simplified

BLOCK_KEYS = 1 << 15
BLOCK_CELLS = 1 << 21
"""A block has fewer keys if a query has so many clauses that their product would exceed this."""
KEYS_PER_EFFORT = 8
"""The keys for which one clause is computed with one unit of effort."""

_NO_WORDS = 1 << postings.PLACES - 1
"""The place of a part without words, which is at position -1."""


class _Holders(NamedTuple):
    """The keys of a block that have a word or a tag, by their positions in it."""

    text: bytes
    at: NDArray[np.intp]
    postings: NDArray[np.uint64]


class _Column(NamedTuple):
    """The `Evidence` of each key of a block. All is 0 for a key that does not match the clause."""

    share: NDArray[np.float64]
    is_found: NDArray[np.bool_]
    is_solid: NDArray[np.bool_]
    """Whether it is found, and not void."""
    is_placed: NDArray[np.bool_]
    places: NDArray[np.uint32]
    parts: Sequence[_Column] = ()


class Ceilings:
    """Bounds the scores of the matches of a planned clause, in an index that has all its postings."""

    def __init__(
        self, selector: Selector, keys: KeySet, clause: Clause, scorer: Scorer, planner: Planner
    ) -> None:
        self.selector, self._keys, self.clause = selector, keys, clause
        self.scorer, self.planner = scorer, planner
        self._matches: dict[int, Listed] = {}
        self.text_fields = text_weights(selector.index.definition).keys()
        self.clauses = list(clauses_in(clause))
        self.entries = {id(each): self._entries(each) for each in self.clauses if each.terms}
        """For each word or expansion, the (text, field) of all that it stands for, highest first."""
        self.peaks = [] if has_words(clause, self.text_fields) else list(self._peaks())
        """For a query without words, the documents with each peak."""

    def _peaks(self) -> Iterator[tuple[int, Run]]:
        tree = self.selector.index.terms
        start, stop = self.selector.positions(terms.field_span(terms.PEAK_FIELD))
        while start < stop:
            entry, _ = tree.at(start)
            run = self.selector.run_in(tree, entry[: terms.NUMBER_PREFIX_BYTES])
            yield int(terms.split_number(entry)[0]), run
            start += len(run)

    def _entries(self, clause: Clause) -> list[tuple[bytes, int]]:
        found = {(text, term.field) for term in clause.terms for text in self.selector.texts(term)}
        return sorted(found, reverse=True)

    def matches(self, clause: Clause) -> Listed:
        """Return the keys that match a part of the query."""
        if id(clause) not in self._matches:
            found = self.selector.narrow(self._keys, simplified(clause.condition))
            self._matches[id(clause)] = listed(found, self.selector.effort)
        return self._matches[id(clause)]

    def blocks(self) -> Iterator[Iterator[tuple[float, bytes]]]:
        """Divide the keys into blocks. Each yields ceilings and keys, in the order of hits."""
        if isinstance(self._keys, Run):
            self._keys.keep()
        keys = in_order(self._keys, self.selector.effort)
        size = max(1, min(BLOCK_KEYS, BLOCK_CELLS // len(self.clauses)))
        for start in range(0, len(keys), size):
            block = keys[start : start + size]
            self.selector.effort.spend(len(block) + len(block) * len(self.clauses) // KEYS_PER_EFFORT)
            with np.errstate(all="ignore"):
                ceilings = _Block(self, block).ceilings()
            order = np.argsort(-ceilings, kind="stable")
            yield zip(map(float, ceilings[order]), map(block.__getitem__, order), strict=True)


class _Block:
    """Some matches, in key order. The methods correspond to those of `Ranker` for one document."""

    def __init__(self, query: Ceilings, keys: list[bytes]) -> None:
        self._query, self._keys = query, keys
        self._positions = dict(zip(keys, range(len(keys)), strict=True))
        self._holders = {
            number: [found for text, field in entries if (found := self._holders_of(field, text))]
            for number, entries in query.entries.items()
        }
        known = self._zeros(np.uint64)  # A key without any of the words gets the lowest norms.
        self._is_cut_off = self._zeros(np.bool_)
        for holders in chain.from_iterable(self._holders.values()):
            known[holders.at] |= holders.postings
        self._length = (known >> postings.LENGTH_SHIFT).astype(np.int64)
        self._peak = (known >> postings.PEAK_SHIFT & postings.MAX_FREQUENCY).astype(np.int64)
        for peak, run in query.peaks:
            at = self._at(run.entries_near(keys)[0])
            self._peak[at[at >= 0]] = peak

    def _at(self, keys: list[bytes]) -> NDArray[np.intp]:
        """Return the position of each key, or -1."""
        return np.fromiter(map(self._positions.get, keys, repeat(-1)), np.intp, len(keys))

    def _zeros[Number: np.generic](self, kind: type[Number]) -> NDArray[Number]:
        return np.zeros(len(self._keys), kind)

    def _holders_of(self, field: int, text: bytes) -> _Holders | None:
        selector, is_word = self._query.selector, field in self._query.text_fields
        (tree,) = selector.trees_of(Term(field, Pattern(text)))
        if not (run := selector.run_in(tree, terms.text_prefix(field, text))):
            return None
        keys, values = run.entries_near(self._keys)
        at = self._at(keys)
        found = np.fromiter(values if is_word else repeat(0), np.uint64, len(keys))
        is_wanted = at >= 0
        return _Holders(text, at[is_wanted], found[is_wanted])

    def ceilings(self) -> NDArray[np.float64]:
        """Return a number for each key that its score does not exceed."""
        query, scorer = self._query, self._query.scorer
        column = self._column(query.clause, is_certain=True)
        own = single(query.selector.index.definition.score) if scorer.uses_document_score else 1
        norms: tuple[Any, Any] = self._length, self._peak
        found = own * column.share / np.maximum(1, scorer.norm(Frequencies({}, *norms, [])))
        if scorer.uses_distance and len(column.parts) > 1:
            found /= self._least_distances(column.parts)
        return np.where(self._is_cut_off | np.isnan(found), np.inf, found)

    def _column(self, clause: Clause, is_certain: bool = False) -> _Column:
        if clause.kind in {"word", "expansion"}:
            return self._of_term(clause)
        everywhere = ~self._zeros(np.bool_)
        if clause.kind == "optional":
            return self._column(clause.parts[0])._replace(is_found=everywhere)
        allowed = everywhere if is_certain or clause.kind == "any" else self._matching(clause)
        if clause.kind == "other":
            return self._of_other(clause, allowed)
        is_all = clause.kind == "all"
        parts = [self._column(part, is_all) for part in clause.parts]
        total, places = self._zeros(np.float64), self._zeros(np.uint32)
        is_found, is_placed = self._zeros(np.bool_), self._zeros(np.bool_)
        for part in parts:
            adds = is_all or self._query.scorer.adds_alternatives
            total = total + part.share if adds else np.maximum(total, part.share)
            is_found |= part.is_found
            is_placed |= part.is_solid
            places |= part.places
        is_found &= allowed
        share = np.where(is_found, clause.weight * total, 0.0)
        return _Column(share, is_found, is_found, is_placed & allowed, places * allowed, parts)

    def _matching(self, clause: Clause) -> NDArray[np.bool_]:
        self._query.selector.effort.spend(len(self._keys))
        return np.fromiter(map(self._query.matches(clause).__contains__, self._keys), np.bool_)

    def _of_term(self, clause: Clause) -> _Column:
        field, is_expansion = clause.terms[0].field, clause.kind == "expansion"
        is_word = field in self._query.text_fields
        share, is_found, places = self._zeros(np.float64), self._zeros(np.bool_), self._zeros(np.uint32)
        for text, at, found in self._holders[id(clause)]:  # The lowest text comes last, and so counts.
            frequency: Any = 1
            if is_word:
                frequency = (found >> postings.FREQUENCY_SHIFT & postings.MAX_FREQUENCY).astype(np.int64)
                self._is_cut_off[at] |= frequency == postings.MAX_FREQUENCY
            holders = self._query.planner.holders(field, text)
            leaf = Leaf(1.0 if is_expansion else clause.weight, frequency, holders)
            own = self._share(self._length[at])(leaf)
            share[at] = clause.weight * own if is_expansion else own
            is_found[at], places[at] = True, found & postings.ALL_PLACES
        return _Column(share, is_found, is_found, is_found & (is_word or is_expansion), places)

    def _of_other(self, clause: Clause, is_found: NDArray[np.bool_]) -> _Column:
        found = of_other(clause.condition, self._share(self._length))
        is_solid, is_placed = is_found & (not found.is_void), is_found & found.is_placed
        return _Column(
            np.where(is_found, found.share, 0.0), is_found, is_solid, is_placed, self._zeros(np.uint32)
        )

    def _share(self, lengths: Any) -> Callable[[Leaf], float]:
        """Return the scorer's formula, which gives an array for an array of lengths or frequencies."""
        return lambda leaf: self._query.scorer.share(leaf, lengths, self._query.planner.statistics)

    def _least_distances(self, parts: Sequence[_Column]) -> NDArray[np.float64]:
        """Return a number for each key that is at most its `distance_of`."""
        squares, found, placed = (self._zeros(np.int64) for _ in range(3))
        previous = self._zeros(np.uint32)
        for part in parts:
            places = np.where(part.places, part.places, np.uint32(_NO_WORDS))
            at = np.flatnonzero(part.is_placed & (placed > 0))
            squares[at] += _least_gaps(previous[at], places[at]) ** 2
            previous = np.where(part.is_placed, places, previous)
            found += part.is_found
            placed += part.is_placed
        # Words that seem to share a place may not, and then their distance is at least 1.
        least: NDArray[np.float64] = np.maximum(
            1, np.where(placed > 1, np.floor(np.sqrt(squares)), found - 1)
        )
        return least


def _least_gaps(one: NDArray[np.uint32], other: NDArray[np.uint32]) -> NDArray[np.int64]:
    """Return how far the places in `one` must spread, around the circle, to reach a place in `other`."""
    gaps, last = np.zeros(len(one), np.int64), postings.PLACES - 1
    while (is_apart := (one & other) == 0).any():
        gaps += is_apart
        one = one | one << 1 | one >> last | one >> 1 | one << last
    return gaps
