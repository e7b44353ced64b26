"""What follows from a query alone: the clauses that are scored, and whether scores are needed."""

from collections.abc import Container, Iterator
from dataclasses import replace

from comity.store.search.options import unsupported
from comity.store.search.query import EVERYTHING, NOTHING, Clause, Condition, Not, Or, Search, Term
from comity.store.search.ranking.frequencies import text_weights
from comity.store.search.ranking.scorers import DEFAULT_SCORER, SCORERS
from comity.store.state.index_definition import Definition


def clauses_in(clause: Clause) -> Iterator[Clause]:
    """Yield a clause and all that it contains."""
    pending = [clause]
    while pending:
        yield (clause := pending.pop())
        pending += clause.parts


def has_words(clause: Clause, text_fields: Container[int]) -> bool:
    """Return whether a clause scores any words, as opposed to only tags and other conditions."""
    return any(each.terms and each.terms[0].field in text_fields for each in clauses_in(clause))


def scored_clause(search: Search) -> Clause:
    """Return the query with its filters, and with its tags in the form of words."""
    clause = _with_tags(search.clause)
    filters = tuple(Clause("other", each) for each in search.filters)
    if search.only_keys is not None:  # Like a negation, INKEYS is a part without a share.
        filters += (Clause("other", Not(NOTHING)),)
    if not filters:
        return clause
    if clause.kind == "all" and search.nearest is None:
        return replace(clause, parts=(*filters, *clause.parts))
    return Clause("all", search.condition, filters if _is_bare_knn(search) else (*filters, clause))


def _with_tags(clause: Clause) -> Clause:
    if clause.kind != "other":
        return replace(clause, parts=tuple(map(_with_tags, clause.parts))) if clause.parts else clause
    match clause.condition:
        case Term(_, pattern) as tag:
            return replace(clause, kind="word" if pattern.part == "whole" else "expansion", terms=(tag,))
        case Or(tags):  # Redis applies the weight to each tag, and again to their sum.
            parts = tuple(_with_tags(replace(clause, condition=tag)) for tag in tags)
            return parts[0] if len(parts) == 1 else replace(clause, kind="any", parts=parts)
        case _:
            return clause


def _is_bare_knn(search: Search) -> bool:
    clause = search.clause
    return search.nearest is not None and clause.kind == "other" and clause.condition == EVERYTHING


def has_only_vectors(search: Search) -> bool:
    """Return whether a search is KNN without any condition."""
    return _is_bare_knn(search) and not search.filters


def is_uniform(definition: Definition, search: Search) -> bool:
    """Return whether the matches differ only in their lengths and peaks, as for `*`, one tag or a range."""
    return not definition.score_field and all(
        each.kind == "all" or (each.kind == "other" and not _has_alternatives(each.condition))
        for each in clauses_in(search.clause)
    )


def _has_alternatives(condition: Condition) -> bool:
    if isinstance(condition, Or):
        return bool(condition.parts)
    return isinstance(condition, Term) and condition.pattern.part != "whole"


def _has_equal_scores(definition: Definition, search: Search) -> bool:
    if search.scorer == b"DOCSCORE":
        return not definition.score_field
    if has_only_vectors(search):
        return True
    if search.scorer in {b"TFIDF", b"TFIDF.DOCNORM"}:
        return not text_weights(definition)
    return (search.scorer != b"BM25STD" or not text_weights(definition)) and is_uniform(definition, search)


def is_ordered_by_peak(definition: Definition, search: Search) -> bool:
    """Return whether each score is the same number, divided by the document's peak."""
    return search.scorer == b"TFIDF" and is_uniform(definition, search)


def needs_statistics(definition: Definition, search: Search) -> bool:
    """Return whether a reply depends on the statistics of the index."""
    if not SCORERS[search.scorer].uses_query or has_only_vectors(search):
        return False
    return search.with_scores or (search.is_ranked and not is_ordered_by_peak(definition, search))


def with_ranking(definition: Definition, search: Search, scorer: bytes | None, with_scores: bool) -> Search:
    """Add SCORER and WITHSCORES to a search, and decide its order. Raise `CommandError`."""
    has_weights = any(each.kind == "optional" or each.weight != 1 for each in clauses_in(search.clause))
    if not (scorer or with_scores or has_weights or definition.score_field or definition.analysis == "redis"):
        return search
    if not definition.keeps_statistics:
        raise unsupported(
            b"ranking on an index from before cluster format 11",
            b"finalize the upgrade, and create the index again",
        )
    search = search._replace(scorer=scorer or DEFAULT_SCORER, with_scores=with_scores)
    return search._replace(is_ranked=not search.sort_by and not _has_equal_scores(definition, search))
