"""The clauses of a query that search TEXT fields: words with their stems, patterns and phrases."""

import re
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from comity.store.compat.case_folding import fold
from comity.store.search.limits import MAX_QUERY_STEMMED_BYTES, MAX_QUERY_TERMS, MAX_STEMMED_WORD_BYTES
from comity.store.search.options import over_limit
from comity.store.search.query import NOTHING, Clause, Pattern, Phrase, Spacing, Term
from comity.store.search.query_lexer import Token, unescaped
from comity.store.search.query_reader import QueryReader
from comity.store.search.query_terms import TermClauses, any_of
from comity.store.search.text.operands import all_clause, any_clause
from comity.store.search.text.patterns import EDITS
from comity.store.search.text.stems import STEM_MARK, stem_of
from comity.store.search.tokens import SEPARATORS

_phrase_words = re.compile(
    rb"(?:[^\\%b]++|\\.)++" % re.escape(SEPARATORS.replace(b"$", b"")), re.DOTALL
).finditer


class Scope(NamedTuple):
    """The searchable TEXT fields in which a word may occur, and whether `@field:` chose them."""

    fields: Sequence[int]
    is_named: bool = False


def _clause(terms: Sequence[Term]) -> Clause:
    if not terms:
        return Clause("other", NOTHING)
    return Clause(
        "word" if terms[0].pattern.part == "whole" else "expansion", any_of(terms), (), tuple(terms)
    )


class WordClauses:
    """Reads these clauses of one query. Without a `language`, words are not stemmed."""

    def __init__(self, reader: QueryReader, terms: TermClauses, language: str) -> None:
        self._reader, self._terms, self._language = reader, terms, language
        self._stemmed: set[bytes] = set()
        self._remaining_bytes = MAX_QUERY_STEMMED_BYTES

    def word(self, scope: Scope) -> Clause | None:
        """Read a word, a pattern, a parameter or a phrase of dialect 2. Return None for a stop word."""
        token, terms = self._reader.next(), self._terms
        if token.kind == "quoted" and token.part == "whole" and token.text:
            found = islice(_phrase_words(token.text), MAX_QUERY_TERMS + 1)
            return self._phrase(scope, [unescaped(each[0]) for each in found])
        if terms.is_stop_word(token):
            return None
        pattern = terms.pattern(token)
        if pattern is not None:
            pattern = None if STEM_MARK in pattern.text else Pattern(fold(pattern.text), pattern.part)
        clause = _clause(terms.terms(token, scope.fields, pattern))
        if self._language and clause.kind == "word" and token.kind in {"word", "parameter"}:
            return self._with_stem(token, scope, clause)
        return clause

    def _with_stem(self, token: Token, scope: Scope, clause: Clause) -> Clause:
        """Also find the words that have the same stem, and the stem as a word."""
        definition, word = self._reader.definition, clause.terms[0].pattern.text
        # As in Redis, NOSTEM keeps the query's word from being stemmed only if the field is named.
        fields = [at for at in scope.fields if not scope.is_named or definition.stems(definition.fields[at])]
        if not fields or not 0 < len(word) <= MAX_STEMMED_WORD_BYTES:
            return clause
        if word not in self._stemmed:
            self._stemmed.add(word)
            self._remaining_bytes -= len(word)
            if self._remaining_bytes < 0:
                raise over_limit(b"the length of the query's words to stem in bytes", MAX_QUERY_STEMMED_BYTES)
        stem = stem_of(self._language, word)
        forms = [Pattern(form) for form in (STEM_MARK + stem, stem) if form and form != word]
        return any_clause([clause, *(_clause(self._terms.terms(token, fields, form)) for form in forms)])

    def fuzzy(self, scope: Scope) -> Clause:
        """Read a word between one to three pairs of `%`."""
        reader = self._reader
        parts = [part for part in EDITS if reader.accept("%")]
        token = reader.expect("word", "number", "parameter")
        for _ in parts:
            reader.expect("%")
        pattern = self._terms.complex_pattern(fold(reader.text(token)), parts[-1])
        return _clause(self._terms.terms(token, scope.fields, pattern))

    def phrase(self, scope: Scope) -> Clause:
        """Read a phrase of dialect 1, after its opening quote."""
        tokens = [self._reader.expect("word", "number")]
        while not self._reader.accept('"'):
            tokens.append(self._reader.expect("word", "number"))
        return self._phrase(scope, [unescaped(each.text) for each in self._terms.without_stop_words(tokens)])

    def _phrase(self, scope: Scope, texts: list[bytes]) -> Clause:
        self._terms.charge(len(texts) * max(len(scope.fields), 1))
        words = tuple(map(fold, texts))
        if not words or any(b"\0" in word or STEM_MARK in word for word in words):
            return _clause(())
        parts = tuple(_clause([Term(field, Pattern(word)) for field in scope.fields]) for word in words)
        if len(parts) == 1:
            return parts[0]
        adjacent = Spacing(0, is_ordered=True)
        if self._reader.definition.analysis == "redis" and len(scope.fields) > 1:
            return all_clause(parts, adjacent)  # As in Redis, it may continue in the next field.
        condition = any_of([Phrase(field, words) for field in scope.fields])
        return Clause("all", condition, parts, spacing=adjacent)
