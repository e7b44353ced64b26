"""Finds the documents whose indexed values satisfy a condition; `visibility` then accounts for the time.

Ranks in the tree of terms give the cost of listing each part of a condition. An AND lists only its cheapest
part. Each further part then removes candidates: by its own entries if those are few, and otherwise by testing
the candidates' values. So the cost follows the most selective part, whatever the size of the index.
"""

from collections.abc import Iterator
from itertools import chain

from comity.store.search import terms, vectors
from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.geo import circles
from comity.store.search.key_sets import (
    KeySet,
    Listed,
    Run,
    collected,
    in_chunks,
    in_order,
    intersection,
    keys_in,
    listed,
    tails,
    without,
)
from comity.store.search.matching import fits, matches
from comity.store.search.query import (
    And,
    Condition,
    Missing,
    Near,
    Not,
    Or,
    Pattern,
    Phrase,
    Proximity,
    Range,
    Term,
    Within,
)
from comity.store.search.ranking.postings import may_be_in_a_row
from comity.store.search.text.cost import TextCost
from comity.store.search.text.expansions import entries_fitting, keys_fitting
from comity.store.search.text.patterns import COMPLEX_PARTS
from comity.store.search.text.stems import is_stem
from comity.store.state.context import CommandContext
from comity.store.state.shard_index import Indexed, ShardIndex, decode_indexed
from comity.store.types.large_sort import large_sorted
from comity.store.values.tree import Tree, is_dense

VECTORS_PER_CANDIDATE = 8
"""A pass over this many vectors costs about as much as picking out one."""
EXCEPTION_EFFORT = 16 * LOOKUP
"""The effort of finding one of the few documents that lack a term; see `key_sets.Complement`."""
DECODING_EFFORT = 8
"""The effort of decoding a short `Indexed`."""
RECORD_BYTES_PER_EFFORT = 32
MAX_KEPT_RECORDS = 1024
"""A search remembers this many short records, because several steps need those of its candidates."""
MAX_KEPT_RECORD_BYTES = 4096


class Selector:
    """Evaluates the conditions of one search on one index."""

    def __init__(self, ctx: CommandContext, index: ShardIndex, effort: Effort) -> None:
        self.ctx, self.index, self.effort = ctx, index, effort
        self.documents = Run(index.documents, b"", effort)
        self._costs: dict[int, tuple[Condition, int]] = {}
        """By identity, because hashing a condition visits all its parts. Holding it keeps the ID unique."""
        self._runs: dict[tuple[Tree, bytes], Run] = {}
        self._spans: dict[tuple[terms.Span, Tree], tuple[int, int]] = {}
        self._records: dict[bytes, Indexed] = {}
        self._all_distances: dict[Near, dict[bytes, float]] = {}

    # -- planning

    def _cost(self, condition: Condition) -> int:
        """Estimate the effort of listing the matches."""
        if id(condition) not in self._costs:
            self._costs[id(condition)] = condition, self._estimate(condition)
        return self._costs[id(condition)][1]

    def is_costlier(self, condition: Condition, documents: int) -> bool:
        """Return whether to `narrow` this many documents, rather than `select` a `simplified` condition."""
        return condition != And(()) and self._run(condition) is None and self._cost(condition) > documents

    def _estimate(self, condition: Condition) -> int:
        count = len(self.documents)
        match condition:
            case And(parts):
                return min(map(self._cost, parts), default=count)
            case Or(parts):
                return sum(map(self._cost, parts))
            case Not(part):
                run = self._run(part)
                return count if run is None else min(count, (count - len(run)) * EXCEPTION_EFFORT)
            case Phrase() | Proximity():
                return LOOKUP * self._cost(_words_of(condition))
            case Within():
                cells = map(self.positions, circles.spans_around(condition))
                return circles.POINT_EFFORT * sum(stop - start for start, stop in cells)
            case Near(field):
                return len(self.index.vectors[field]) // VECTORS_PER_CANDIDATE
            case _:
                if (run := self._run(condition)) is not None:
                    return len(run)
                span = terms.span_of(condition)
                spans = (self.positions(span, tree) for tree in self.trees_of(condition))
                return sum(stop - start for start, stop in spans)

    def _run(self, condition: Condition) -> Run | None:
        """Return the matches of a condition whose entries are in key order."""
        match condition:
            case Term(field, Pattern(text, "whole")):
                prefix = terms.text_prefix(field, text)
            case Range(field, low, high) if low == high:
                prefix = terms.number_prefix(field, low)
            case Missing(field):
                prefix = terms.missing_prefix(field)
            case _:
                return None
        trees = self.trees_of(condition)
        return self.run_in(trees[0], prefix) if len(trees) == 1 else None

    def run_in(self, tree: Tree, prefix: bytes) -> Run:
        """Return the keys that follow a prefix in one of the `trees_of` a condition."""
        if (tree, prefix) not in self._runs:
            self._runs[tree, prefix] = Run(tree, prefix, self.effort)
        return self._runs[tree, prefix]

    def trees_of(self, condition: Term | Range | Missing) -> tuple[Tree, ...]:
        """Return the trees that have the entries of a condition. While words move, there are two."""
        index = self.index
        is_word = isinstance(condition, Term) and index.definition.fields[condition.field].kind == "TEXT"
        if index.words is None or not is_word:
            return (index.terms,)
        return (index.words,) if index.unmoved_from is None else (index.words, index.terms)

    def positions(self, span: terms.Span, tree: Tree | None = None) -> tuple[int, int]:
        """Return the positions [start, stop) of a span in a tree, by default that of terms."""
        tree = self.index.terms if tree is None else tree
        if (span, tree) not in self._spans:
            self.effort.spend(2 * LOOKUP)
            self._spans[span, tree] = tree.rank(span[0]), tree.rank(span[1])
        return self._spans[span, tree]

    def texts(self, term: Term) -> Iterator[bytes]:
        """Yield the word or tag of a term, or the indexed ones that fit its pattern, some repeatedly."""
        if term.pattern.part == "whole":
            yield term.pattern.text
            return
        for tree in self.trees_of(term):
            start, stop = self.positions(terms.span_of(term), tree)
            for text, _ in entries_fitting(term, tree, start, stop, self.effort, wants_all=False):
                yield text

    # -- evaluation

    def select(self, condition: Condition) -> KeySet:
        """Return all matches of a `simplified` condition."""
        match condition:
            case And(()):
                return self.documents
            case And(parts):
                cheapest, *others = sorted(parts, key=self._cost)
                is_read = others and not all(isinstance(each, Not) for each in others)
                return self.narrow((self._read if is_read else self.select)(cheapest), And(tuple(others)))
            case Or(parts):
                return self._union(parts)
            case Not(part):
                return without(self.documents, self.select(part), self.effort)
            case Phrase() | Proximity():
                return self._spaced(self.select(_words_of(condition)), condition)
            case Within():
                self.effort.expect(self._cost(condition))
                cells = map(self.positions, circles.spans_around(condition))
                return collected(
                    circles.keys_within(condition, self.index.terms, cells, self.effort), self.effort
                )
            case Near():
                return collected(in_chunks(self.distances(condition, self.documents)), self.effort)
            case _:
                if (run := self._run(condition)) is not None:
                    return run
                chunks = (self._keys_of_terms(condition, tree) for tree in self.trees_of(condition))
                return collected(chain.from_iterable(chunks), self.effort)

    def _union(self, parts: tuple[Condition, ...]) -> KeySet:
        if len(possible := [part for part in parts if self._cost(part) or _has_near(part)]) == 1:
            return self.select(possible[0])
        self.effort.expect(sum(map(self._cost, possible)))
        return collected((chunk for part in possible for chunk in self._read(part).chunks()), self.effort)

    def _read(self, condition: Condition) -> KeySet:
        """Like `select`, for a caller that reads all matches. Phrases and ranking need a word's again."""
        found = self.select(condition)
        if isinstance(found, Run) and isinstance(condition, Term):
            found.keep()
        return found

    def narrow(self, keys: KeySet, condition: Condition) -> KeySet:
        """Return those of some documents that match a `simplified` condition."""
        if not keys:
            return keys
        match condition:
            case And(parts):
                for part in sorted(parts, key=self._cost):
                    keys = self.narrow(keys, part)
                return keys
            case Not(part):
                return without(keys, self.narrow(keys, part), self.effort)
            case Phrase() | Proximity():
                return self._spaced(self.narrow(keys, _words_of(condition)), condition)
            case Near():
                return collected(in_chunks(self.distances(condition, keys)), self.effort)
            case Or(parts) if _has_near(condition):
                found = (chunk for part in parts for chunk in self.narrow(keys, part).chunks())
                return collected(found, self.effort)
            case _ if self._cost(condition) <= LOOKUP * len(keys):
                return intersection(keys, self._read(condition), self.effort)
            case _:
                return self._tested(keys, condition)

    def _spaced(self, keys: KeySet, phrase: Phrase | Proximity) -> Listed:
        """Return the documents that match, of some that have the words. Postings rule out most others."""
        words, row = self.index.words, _row_of(phrase)
        if words is None or self.index.unmoved_from is not None or not row or not keys:
            return self._tested(keys, phrase)
        possible = Listed()
        for chunk in in_chunks(in_order(keys, self.effort)):
            postings: list[dict[bytes, int]] = [{} for _ in row]
            for by_key, same_word in zip(postings, row, strict=True):
                for term in same_word:
                    run = self.run_in(words, terms.text_prefix(term.field, term.pattern.text))
                    by_key.update(zip(*run.entries_near(chunk), strict=True))
            self.effort.spend(len(chunk) * len(row))
            possible.update([key for key in chunk if may_be_in_a_row([each[key] for each in postings])])
        return self._tested(possible, phrase)

    def _tested(self, keys: KeySet, condition: Condition) -> Listed:
        """Return the documents whose values match a condition without `Near`."""
        found, size = Listed(), size_of(condition)
        self.effort.expect(size * len(keys))
        measured = [leaf.field for leaf in leaves_of(condition) if isinstance(leaf, Within)]
        text_cost = TextCost(condition, self.effort)
        for key, indexed in self.records(keys, size):
            text_cost.spend(indexed.values)
            for field in measured:
                self.effort.spend(circles.POINT_EFFORT * len(indexed.values[field] or ()))
            if matches(condition, indexed.values, _unreachable):
                self.effort.hold(1)
                found.update((key,))
        return found

    def _keys_of_terms(self, condition: Term | Range | Missing, tree: Tree) -> Iterator[list[bytes]]:
        """Yield the keys in a tree's entries for all terms that match."""
        effort = self.effort
        start, stop = self.positions(terms.span_of(condition), tree)
        if not isinstance(condition, Term):
            effort.expect(stop - start)
            yield from tails(tree, start, stop, terms.NUMBER_PREFIX_BYTES, effort)
            return
        if condition.pattern.part in COMPLEX_PARTS:
            yield from keys_fitting(condition, tree, start, stop, effort)
            return
        while start < stop:
            for entries in tails(tree, start, stop, 0, effort):
                effort.spend(len(entries))
                pairs = list(map(terms.split_text, entries))
                start += len(entries)
                yield (found := [key for text, key in pairs if fits(condition.pattern, text)])
                if not found and pairs[0][0] == pairs[-1][0]:  # Skip the rest of a common term.
                    effort.spend(2 * LOOKUP)
                    start = tree.rank(terms.span_from(terms.text_prefix(condition.field, pairs[0][0]))[1])
                    break

    # -- documents

    def record(self, key: bytes) -> Indexed:
        """Return the values of a document."""
        if (indexed := self._records.get(key)) is None:
            self.effort.spend(LOOKUP - DECODING_EFFORT)
            return self._decoded(key, self.index.documents.get(key))
        return indexed

    def _decoded(self, key: bytes, record: bytes, passes: int = 0) -> Indexed:
        self.effort.spend(
            DECODING_EFFORT + passes + len(record) * (1 + passes // 8) // RECORD_BYTES_PER_EFFORT
        )
        indexed = decode_indexed(record)
        if len(self._records) < MAX_KEPT_RECORDS and len(record) <= MAX_KEPT_RECORD_BYTES:
            self._records[key] = indexed
        return indexed

    def records(self, keys: KeySet, passes: int = 0) -> Iterator[tuple[bytes, Indexed]]:
        """Yield the values of documents, in key order. The caller will search them `passes` times."""
        tree, effort = self.index.documents, self.effort
        if is_dense(len(keys), len(tree)):
            effort.expect(len(tree) + DECODING_EFFORT * len(keys))
            wanted = None if len(keys) == len(tree) else listed(keys, effort)
            for leaf_keys, leaf_records in tree.spans():
                effort.spend(len(leaf_keys))
                for key, record in zip(leaf_keys, leaf_records, strict=True):
                    if wanted is None or key in wanted:
                        yield key, self._decoded(key, record, passes)
            return
        effort.expect(LOOKUP * (len(keys) - len(self._records)))
        for key in large_sorted(list(keys_in(keys.chunks()))):
            if (indexed := self._records.get(key)) is None:
                effort.spend(LOOKUP - DECODING_EFFORT)
                indexed = self._decoded(key, tree.get(key), passes)
            else:
                effort.spend(1 + passes)
            yield key, indexed

    def distances(self, near: Near, keys: KeySet) -> dict[bytes, float]:
        """Return the distances of those documents whose indexed vectors are in a range."""
        if near not in self._all_distances:
            if self.are_few(keys):
                return vectors.within(self.ctx, self.index, near, dict.fromkeys(listed(keys, self.effort)))
            self._all_distances[near] = vectors.within(self.ctx, self.index, near)
        found = self._all_distances[near]
        if keys is self.documents:
            return found
        self.effort.spend(len(found))
        near_keys = collected(in_chunks(found), self.effort)
        return {key: found[key] for key in intersection(keys, near_keys, self.effort)}

    def are_few(self, keys: KeySet) -> bool:
        """Return whether picking out the vectors of documents is cheaper than a pass over all."""
        return len(keys) * VECTORS_PER_CANDIDATE < len(self.documents)


def _unreachable(near: Near) -> bool:
    raise AssertionError("indexed values have no vectors")


def _words_of(phrase: Phrase | Proximity) -> Condition:
    if isinstance(phrase, Proximity):
        return phrase.unspaced
    return And(tuple(Term(phrase.field, Pattern(word)) for word in phrase.words))


def _row_of(phrase: Phrase | Proximity) -> list[tuple[Term, ...]]:
    """Return the terms of each word, if a match must have the words at consecutive positions."""
    if isinstance(phrase, Phrase):
        return [(Term(phrase.field, Pattern(word)),) for word in phrase.words]
    words = {part.terms[0].pattern.text for part in phrase.parts if part.kind == "word"}
    # One position can stand for a word that is repeated, or for a word and its stem.
    is_row = phrase.spacing == (0, True) and len(words) == len(phrase.parts) and not any(map(is_stem, words))
    return [part.terms for part in phrase.parts] if is_row else []


def leaves_of(condition: Condition) -> Iterator[Condition]:
    """Yield the parts of a condition that have none."""
    pending = [condition]
    while pending:
        match pending.pop():
            case And(parts) | Or(parts):
                pending += reversed(parts)
            case Not(part) | Proximity(part):
                pending.append(part)
            case leaf:
                yield leaf


def size_of(condition: Condition) -> int:
    """Return the number of a condition's leaves."""
    return sum(1 for _ in leaves_of(condition))


def _has_near(condition: Condition) -> bool:
    return any(isinstance(leaf, Near) for leaf in leaves_of(condition))


def simplified(condition: Condition) -> Condition:
    """Return the same condition without nested ANDs, and without negations that hide a selective part."""
    match condition:
        case And(parts):
            groups = (each.parts if isinstance(each, And) else (each,) for each in map(simplified, parts))
            return And(tuple(part for group in groups for part in group))
        case Or(parts):
            return Or(tuple(map(simplified, parts)))
        case Not(part):
            return _negated(simplified(part))
        case Proximity(unspaced, clauses, spacing):
            return Proximity(simplified(unspaced), clauses, spacing)
        case _:
            return condition


def _negated(condition: Condition) -> Condition:
    match condition:
        case Not(part):
            return part
        case Or(parts) if any(map(_is_negative, parts)):
            return And(tuple(map(_negated, parts)))
        case And(parts) if all(map(_is_negative, parts)):
            return Or(tuple(map(_negated, parts)))
        case _:
            return Not(condition)


def _is_negative(condition: Condition) -> bool:
    """Return whether a condition holds for a document that has none of its terms."""
    match condition:
        case And(parts):
            return all(map(_is_negative, parts))
        case Or(parts):
            return any(map(_is_negative, parts))
        case _:
            return isinstance(condition, Not)
