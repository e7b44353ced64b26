"""The clauses of a query that search tags and numbers, and the patterns that tags share with words."""

import re
from collections.abc import Sequence
from math import inf, nextafter

from comity.store.compat.case_folding import fold
from comity.store.search.geo.syntax import Circle
from comity.store.search.limits import MAX_PATTERN_BYTES, MAX_QUERY_PATTERNS, MAX_QUERY_TERMS
from comity.store.search.options import NO_GEO, over_limit, unsupported
from comity.store.search.query import NOTHING, Condition, Missing, Not, Or, Part, Pattern, Range, Term
from comity.store.search.query_lexer import Token
from comity.store.search.query_reader import QueryReader

MIN_AFFIX_BYTES = 2
"""As in Redis, a shorter prefix, suffix or infix matches nothing."""
TERMS_PER_CIRCLE = 16
"""A circle becomes up to this many ranges of geohashes."""

_PLAIN = ("word", "number", "quoted", "parameter")
_simple_wildcard = re.compile(rb"(\**+)((?:[^*?\\]++|\\.)*+)(\**+)", re.DOTALL).fullmatch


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
    """Reads these clauses of one query."""

    def __init__(self, reader: QueryReader, ignores_stop_words: bool) -> None:
        self._reader = reader
        self._stop_words = frozenset(reader.definition.stop_words if ignores_stop_words else ())
        self._remaining_patterns = MAX_QUERY_PATTERNS
        self._remaining_terms = MAX_QUERY_TERMS

    def charge(self, count: int) -> None:
        """Count terms towards their limit."""
        self._remaining_terms -= max(count, 1)
        if self._remaining_terms < 0:
            raise over_limit(b"the number of terms in the query", MAX_QUERY_TERMS)

    def is_stop_word(self, token: Token) -> bool:
        """Return whether a query ignores this token."""
        is_plain = token.kind == "word" and token.part == "whole"
        return is_plain and bool(self._stop_words) and fold(token.text) in self._stop_words

    def without_stop_words(self, tokens: list[Token]) -> list[Token]:
        """Return the words that count in a tag of several words, or in a phrase of dialect 1."""
        reader, kept = self._reader, 0
        if reader.definition.analysis == "redis":  # Its grammars drop them only from the third word on.
            kept = 2
            if reader.dialect == 1 and (early := next(filter(self.is_stop_word, tokens[:kept]), None)):
                raise reader.error(early)
        elif reader.dialect > 1:
            return tokens
        return tokens[:kept] + [each for each in tokens[kept:] if not self.is_stop_word(each)]

    def complex_pattern(self, text: bytes, part: Part) -> Pattern:
        """Return a wildcard or a fuzzy word, within their limits."""
        self._remaining_patterns -= 1
        if self._remaining_patterns < 0:
            raise over_limit(b"the number of wildcards and fuzzy words", MAX_QUERY_PATTERNS)
        if len(text) > MAX_PATTERN_BYTES:
            raise over_limit(b"the length of a wildcard or fuzzy word in bytes", MAX_PATTERN_BYTES)
        return Pattern(text, part)

    def pattern(self, token: Token) -> Pattern | None:
        """Return what a token matches, in its own case, or None for nothing."""
        if token.kind not in _PLAIN and (token.kind != "wildcard" or token.part != "whole"):
            raise self._reader.error(token)
        if token.kind != "wildcard":
            text = self._reader.text(token)
            return (
                Pattern(text, token.part) if token.part == "whole" or len(text) >= MIN_AFFIX_BYTES else None
            )
        if token.text.startswith(b"$"):
            raise unsupported(b"a parameter as a wildcard pattern", b"write the pattern in the query")
        if (found := _simple_wildcard(token.text)) is None:
            return self.complex_pattern(token.text, "wildcard")
        before, text, after = found.groups()
        part: Part = (
            ("infix" if after else "suffix") if before and text else "prefix" if before or after else "whole"
        )
        return Pattern(re.sub(rb"(?s)\\(.)", rb"\1", text), part)

    def terms(self, token: Token, fields: Sequence[int], pattern: Pattern | None) -> list[Term]:
        """Return the conditions that search some fields for a pattern."""
        self.charge(len(fields))
        if pattern is None:
            return []
        if not pattern.text and pattern.part == "whole" and fields:
            fields = [field for field in fields if self._reader.fields[field].indexes_empty]
            if not fields:
                raise self._reader.error(
                    token, b"Use `INDEXEMPTY` in field creation to find the empty string"
                )
        return [Term(field, pattern) for field in fields]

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

    def _tag(self, field: int) -> list[Term]:
        reader = self._reader
        token = reader.next()
        pattern = self.pattern(token)
        if token.kind in _PLAIN and token.part == "whole" and reader.is_at(*_PLAIN):
            tokens = [token]
            while reader.is_at(*_PLAIN):
                tokens.append(reader.next())
            # Redis joins several words with spaces, and puts them in lower case even with CASESENSITIVE.
            kept = self.without_stop_words(tokens)
            words = [
                reader.text(each) if each.kind == "parameter" else fold(reader.text(each)) for each in kept
            ]
            pattern = Pattern(b" ".join(words))
        if pattern and not reader.fields[field].is_case_sensitive:
            pattern = Pattern(fold(pattern.text), pattern.part)
        return self.terms(token, [field], pattern)

    def _range(self, field: int, low: float, is_low_open: bool, high: float, is_high_open: bool) -> Condition:
        self.charge(1)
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
            self.charge(TERMS_PER_CIRCLE)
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
        self.charge(1)
        return Missing(field)
