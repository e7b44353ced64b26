"""Finds one shard's `Statistics` from ranks in the tree of terms.

The trees still hold keys and fields that have expired or migrated, so those are subtracted.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from comity.store.search import terms
from comity.store.search.effort import LOOKUP
from comity.store.search.key_sets import Run, collected, intersection, positions_of, tails
from comity.store.search.query import Search, Term
from comity.store.search.ranking.clauses import clauses_in, scored_clause
from comity.store.search.ranking.frequencies import frequencies_of, text_weights
from comity.store.search.ranking.scorers import SCORERS
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.text.expansions import texts_fitting
from comity.store.search.visibility import Visible
from comity.store.state.shard_index import Indexed
from comity.store.values.tree import Tree


class Census:
    """Counts the documents that a shard owns, as they are now."""

    def __init__(self, visible: Visible) -> None:
        self._visible, self._selector = visible, visible.selector
        self._index, self._effort = visible.selector.index, visible.selector.effort
        self._weights = text_weights(self._index.definition)
        self._repeating = set(list(self._weights)[1:])
        """The fields that can repeat a word of an earlier one."""
        due = chain(visible.due(terms.EXPIRY), visible.due(terms.FIELD_EXPIRY))
        owned = ([key for key in keys if not key.startswith(visible.skipped_prefixes)] for keys in due)
        self._outdated = collected(owned, self._effort)
        """The shard's own documents whose entries do not count."""

    def statistics(self, search: Search) -> Statistics:
        """Return the counts that the scores of a search depend on."""
        found = Statistics(self._live(self._index.documents, b""))
        wanted, uses_length = list(self._wanted(search)), SCORERS[search.scorer].uses_average_length
        changed = self._add_changed(found, None if uses_length else {term.field for term in wanted})
        if uses_length:
            found.length += self._live_length()
        for term in wanted:
            for text in self._texts(term, changed):
                if (prefix := terms.text_prefix(term.field, text)) in found.entries:
                    continue
                count = sum(self._live(tree, prefix) for tree in self._selector.trees_of(term))
                found.add_entries(prefix, count + changed[prefix])
                if prefix in found.entries and term.field in self._repeating:
                    repeat = terms.repeat_prefix(term.field, text)
                    found.add_entries(repeat, self._live(self._index.terms, repeat) + changed[repeat])
        return found

    def _wanted(self, search: Search) -> Iterator[Term]:
        """Yield the query's terms. A word is counted in all fields, whichever are searched."""
        clauses = clauses_in(scored_clause(search))
        for term in dict.fromkeys(term for clause in clauses for term in clause.terms[:1]):
            for field in self._weights if term.field in self._weights else (term.field,):
                yield Term(field, term.pattern)

    def _live(self, tree: Tree, prefix: bytes) -> int:
        """Count the valid entries with a prefix."""
        effort = self._effort
        if not (run := self._selector.run_in(tree, prefix)):
            return 0
        skipped = sum(len(Run(tree, prefix + each, effort)) for each in self._visible.skipped_prefixes)
        return len(run) - skipped - (len(intersection(run, self._outdated, effort)) if self._outdated else 0)

    def _live_length(self) -> int:
        tree, effort, length = self._index.documents, self._effort, self._index.total_length
        spans = [positions_of(tree, prefix, effort) for prefix in self._visible.skipped_prefixes]
        hidden = chain(self._outdated.chunks(), *(tails(tree, *span, 0, effort) for span in spans))
        if length and (keys := collected(hidden, effort)):
            for _, indexed in self._selector.records(keys, LOOKUP):
                length -= frequencies_of(self._weights, indexed.values).length
        return length

    def _add_changed(self, found: Statistics, fields: set[int] | None) -> Counter[bytes]:
        """Add the documents that the trees lack as they are now, and return the prefixes of their terms
        in some `fields`, or in all.
        """
        visible = self._visible
        counts: Counter[bytes] = Counter()
        due = chain(visible.due(terms.FIELD_EXPIRY), visible.due(terms.FAILED_FIELD_EXPIRY))
        for keys in collected(chain(due, [visible.oversized]), self._effort).chunks():
            for now in filter(None, (visible.extracted(key, analysed=fields) for key in keys)):
                frequencies, held = frequencies_of(self._weights, now.values), len(counts)
                found.documents += 1
                found.length += frequencies.length
                counts.update(terms.prefixes_of(self._index.definition, Indexed(0, 0, now.values, [])))
                counts.update(frequencies.prefixes())
                self._effort.hold(len(counts) - held)
        return counts

    def _texts(self, term: Term, changed: Counter[bytes]) -> Iterator[bytes]:
        """Yield the words or tags that a term stands for, some of them repeatedly."""
        if term.pattern.part != "whole":
            low, high = terms.span_of(term)
            self._effort.spend(len(changed))
            unstored = (terms.split_text(prefix)[0] for prefix in changed if low <= prefix < high)
            yield from texts_fitting(term.pattern, unstored, self._effort)
        yield from self._selector.texts(term)
