"""Rearranges a query as Redis does before it runs one, because that changes the scores."""

from dataclasses import replace

from comity.store.search import terms
from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.query import Clause, Term
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.text.expansions import texts_fitting


class Planner:
    """Knows how common the words and tags of one query are."""

    def __init__(self, statistics: Statistics, weights: dict[int, int], effort: Effort) -> None:
        self.statistics, self._weights, self._effort = statistics, weights, effort
        self._holders: dict[tuple[int, bytes], int] = {}

    def holders(self, field: int, text: bytes) -> int:
        """Return the number of documents with a tag in this field, or with a word in any."""
        if (found := self._holders.get((field, text))) is None:
            count = self.statistics.entries.get
            self._effort.spend(8 * len(self._weights))
            found = sum(
                count(terms.text_prefix(each, text), 0) - count(terms.repeat_prefix(each, text), 0)
                for each in (self._weights if field in self._weights else (field,))
            )
            found = self._holders[field, text] = max(1, found)  # It may be newer than the statistics.
        return found

    def planned(self, clause: Clause) -> tuple[Clause, int]:
        """Return the clause to score, and Redis's estimate of its matches, or 0 if it has none."""
        self._effort.spend(LOOKUP)
        if clause.kind in {"word", "expansion"}:
            texts = {text for term in clause.terms for text in self._texts(term)}
            return clause, sum(self.holders(clause.terms[0].field, text) for text in texts)
        if clause.kind == "other":
            return clause, self.statistics.documents
        parts = list(map(self.planned, clause.parts))
        estimate = self.statistics.documents
        if clause.kind == "optional":
            parts = [(replace(part, weight=clause.weight), count) for part, count in parts]
        elif clause.kind == "any":
            parts = [each for each in parts if each[1]]
            estimate = sum(count for _, count in parts)
        elif clause.kind == "all":
            if not clause.spacing.is_ordered:
                parts.sort(key=lambda each: 0 if each[0].kind == "all" else each[1])
            estimate = max(1, min((count for _, count in parts), default=0))
        if len(parts) == 1 and clause.kind != "optional":
            return parts[0]  # The clause's own weight is lost.
        return replace(clause, parts=tuple(part for part, _ in parts)), estimate

    def _texts(self, term: Term) -> list[bytes]:
        """Return the existing words or tags that a term stands for."""
        entries, (low, high) = self.statistics.entries, terms.span_of(term)
        if term.pattern.part == "whole":
            return [term.pattern.text] if low in entries else []
        self._effort.spend(len(entries))
        texts = (terms.split_text(prefix)[0] for prefix in entries if low <= prefix < high)
        return list(texts_fitting(term.pattern, texts, self._effort))
