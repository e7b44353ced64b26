"""The clauses of a query that search words, phrases, tags and numbers."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import islice
from math import inf, nextafter

from comity.store.search.case_folding import fold
from comity.store.search.geo.syntax import Circle
from comity.store.search.limits import MAX_QUERY_TERMS
from comity.store.search.options import NO_GEO, over_limit, unsupported
from comity.store.search.query import NOTHING, Condition, Missing, Not, Or, Part, Pattern, Phrase, Range, Term
from comity.store.search.query_lexer import Token, unescaped
from comity.store.search.query_reader import QueryReader
from comity.store.search.tokens import SEPARATORS

MIN_AFFIX_BYTES = 2
"""As in Redis, a shorter prefix, suffix or infix matches nothing."""
TERMS_PER_CIRCLE = 16
"""A circle becomes up to this many ranges of geohashes."""

_PLAIN = ("word", "number", "quoted", "parameter")
_phrase_words = re.compile(
    rb"(?:[^\\%b]++|\\.)++" % re.escape(SEPARATORS.replace(b"$", b"")), re.DOTALL
).finditer
_simple_wildcard = re.compile(rb"(?!\$)(\**+)((?:[^*?\\]++|\\.)*+)(\**+)", re.DOTALL).fullmatch


def any_of(parts: Sequence[Condition]) -> Condition:
    """Return the union of some conditions."""
    return parts[0] if len(parts) == 1 else Or(tuple(parts))


def between(field: int, low: float, is_low_open: bool, high: float, is_high_open: bool) -> Condition:
    """Return the condition for a range whose bounds may be excluded."""
    if (is_low_open and low == inf) or (is_high_open and high == -inf):
        return NOTHING
    low = nextafter(low, inf) + 0.0 if is_low_open else low
    high = nextafter(high, -inf) if is_high_open else high
    return Range(field, low, high) if low <= high else NOTHING


class TermClauses:
    """Reads these clauses of one query. A `scope` is the searchable TEXT fields in which a word may occur."""

    def __init__(self, reader: QueryReader, stop_words: Collection[bytes]) -> None:
        self._reader = reader
        self._stop_words = stop_words
        self._remaining_terms = MAX_QUERY_TERMS

    def _charge(self, count: int) -> None:
        self._remaining_terms -= max(count, 1)
        if self._remaining_terms < 0:
            raise over_limit(b"the number of terms in the query", MAX_QUERY_TERMS)

    def is_stop_word(self, token: Token) -> bool:
        """Return whether a query ignores this token."""
        is_plain = token.kind == "word" and token.part == "whole"
        return is_plain and bool(self._stop_words) and fold(token.text) in self._stop_words

    def _pattern(self, token: Token) -> Pattern | None:
        """Return what a token matches, in its own case, or None for nothing."""
        if token.kind not in _PLAIN and (token.kind != "wildcard" or token.part != "whole"):
            raise self._reader.error(token)
        if token.kind != "wildcard":
            text = self._reader.text(token)
            return (
                Pattern(text, token.part) if token.part == "whole" or len(text) >= MIN_AFFIX_BYTES else None
            )
        if (found := _simple_wildcard(token.text)) is None:
            raise unsupported(b"this wildcard pattern", b"use only * at the start or the end")
        before, text, after = found.groups()
        part: Part = (
            ("infix" if after else "suffix") if before and text else "prefix" if before or after else "whole"
        )
        return Pattern(re.sub(rb"(?s)\\(.)", rb"\1", text), part)

    def _terms(self, token: Token, fields: Sequence[int], pattern: Pattern | None) -> list[Condition]:
        self._charge(len(fields))
        if pattern is None:
            return []
        if not pattern.text and pattern.part == "whole" and fields:
            fields = [field for field in fields if self._reader.fields[field].indexes_empty]
            if not fields:
                raise self._reader.error(
                    token, b"Use `INDEXEMPTY` in field creation to find the empty string"
                )
        return [Term(field, pattern) for field in fields]

    def word(self, scope: Sequence[int]) -> Condition | None:
        """Read a word, a pattern, a parameter or a phrase of dialect 2. Return None for a stop word."""
        token = self._reader.next()
        if token.kind == "quoted" and token.part == "whole" and token.text:
            found = islice(_phrase_words(token.text), self._remaining_terms + 1)
            return self._phrase(scope, [unescaped(each[0]) for each in found])
        if self.is_stop_word(token):
            return None
        pattern = self._pattern(token)
        return any_of(self._terms(token, scope, pattern and Pattern(fold(pattern.text), pattern.part)))

    def phrase(self, scope: Sequence[int]) -> Condition:
        """Read a phrase of dialect 1, after its opening quote."""
        tokens = [self._reader.expect("word", "number")]
        while not self._reader.accept('"'):
            tokens.append(self._reader.expect("word", "number"))
        return self._phrase(scope, [unescaped(each.text) for each in tokens if not self.is_stop_word(each)])

    def _phrase(self, scope: Sequence[int], texts: list[bytes]) -> Condition:
        self._charge(len(texts) * max(len(scope), 1))
        words = tuple(map(fold, texts))
        if not words or any(b"\0" in word for word in words):
            return NOTHING
        if len(words) == 1:
            return any_of([Term(field, Pattern(words[0])) for field in scope])
        return any_of([Phrase(field, words) for field in scope])

    def tags(self, name: Token) -> Condition:
        """Read `tag | ...}`, which follows `@name:{`."""
        reader = self._reader
        field = reader.field(name, "TAG")
        terms = self._tag(field)
        while reader.accept("|"):
            terms += self._tag(field)
        reader.expect("}")
        # In dialect 1, the list continues after its closing brace.
        while reader.dialect == 1 and reader.is_at("|") and reader.peek(1).kind in {"word", "number"}:
            reader.next()
            terms += self._tag(field)
        return any_of(terms) if reader.fields[field].is_searchable else NOTHING

    def _tag(self, field: int) -> list[Condition]:
        reader = self._reader
        token = reader.next()
        pattern = self._pattern(token)
        if token.kind in _PLAIN and token.part == "whole" and reader.is_at(*_PLAIN):
            tokens = [token]
            while reader.is_at(*_PLAIN):
                tokens.append(reader.next())
            # Redis joins several words with spaces, and puts them in lower case even with CASESENSITIVE.
            kept = [each for each in tokens if reader.dialect > 1 or not self.is_stop_word(each)]
            words = [
                reader.text(each) if each.kind == "parameter" else fold(reader.text(each)) for each in kept
            ]
            pattern = Pattern(b" ".join(words))
        if pattern and not reader.fields[field].is_case_sensitive:
            pattern = Pattern(fold(pattern.text), pattern.part)
        return self._terms(token, [field], pattern)

    def _range(self, field: int, low: float, is_low_open: bool, high: float, is_high_open: bool) -> Condition:
        self._charge(1)
        is_searchable = self._reader.fields[field].is_searchable
        return between(field, low, is_low_open, high, is_high_open) if is_searchable else NOTHING

    def numbers(self, name: Token) -> Condition:
        """Read `low high]`, `number]` or `longitude latitude radius unit]`, which follows `@name:[`."""
        reader = self._reader
        if reader.is_at("word") and reader.is_at("parameter", ahead=1):
            raise unsupported(b"a GEOSHAPE query", NO_GEO)
        is_low_open, low = reader.accept("("), reader.number()
        is_high_open, high = False, low
        if is_low_open or not reader.is_at("]"):
            is_high_open, high = reader.accept("("), reader.number()
        if reader.is_at("number", "parameter") and reader.is_at("word", "parameter", ahead=1):
            circle = Circle(low, high, reader.number(), reader.value())
            reader.expect("]")
            self._charge(TERMS_PER_CIRCLE)
            return circle.condition(reader.fields, reader.field(name, "GEO"))
        reader.expect("]")
        return self._range(reader.field(name, "NUMERIC"), low, is_low_open, high, is_high_open)

    def comparison(self, name: Token) -> Condition:
        """Read an operator such as `>=`, and a number."""
        reader = self._reader
        token = reader.next()
        if reader.dialect == 1:
            raise reader.error(token, b"Syntax error: a comparison needs DIALECT 2")
        field, number, operator = reader.field(name, "NUMERIC"), reader.number(), token.text
        low, high = -inf if b"<" in operator else number, inf if b">" in operator else number
        found = self._range(field, low, operator == b">", high, operator == b"<")
        return Not(found) if operator == b"!=" else found

    def missing(self) -> Condition:
        """Read `(@name)`, which follows `ismissing`."""
        reader = self._reader
        reader.expect("(")
        field = reader.field(name := reader.expect("field"))
        if not reader.fields[field].indexes_missing:
            raise reader.error(name, b"'ismissing' requires defining the field with 'INDEXMISSING'")
        reader.expect(")")
        self._charge(1)
        return Missing(field)
