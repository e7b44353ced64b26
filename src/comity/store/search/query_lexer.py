"""Splits a query into tokens, as Redis does: the longest token wins, and stray punctuation is a space.

Dialects 3 and 4 have the syntax of dialect 2.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from comity.store.search.limits import MAX_QUERY_BYTES, MAX_QUERY_TOKENS
from comity.store.search.options import over_limit
from comity.store.search.query import Part

TOKENS_PER_REPORT = 256
"""Parsing this many tokens takes a few milliseconds."""


class Token(NamedTuple):
    """One token. Its text has no quotes, stars, `@` or `$`, but still has its backslashes."""

    kind: str
    """word, number, quoted, parameter, wildcard, field, comparison or end; or else the operator itself."""
    text: bytes
    offset: int
    part: Part = "whole"
    """What the stars around it ask for."""


_ESCAPABLE = rb"[\t-\r -/:-@\[-`{-~]"
_WORD = rb"(?:[0-9A-Za-z_\x80-\xff]++|\\%b)++" % _ESCAPABLE
_NUMBER_1 = rb"-?\d++(?:\.\d++)?(?:[eE]-?\d++)?|[+-]?inf"
_NUMBER_2 = rb"[+-]?(?:(?:\d++\.?\d*+|\.\d++)(?:[eE][+-]?\d++)?|(?i:inf))"
_QUOTED = rb""""(?:[^"\\]++|\\.)*+"|'(?:[^'\\]++|\\.)*+'"""
_OPERATOR = rb'=>|["|(){}:;~*%\[\]-]'


def _scanner(number: bytes, operands: bytes) -> re.Pattern[bytes]:
    # A number wins against a word only if it has punctuation, or if the word would not be longer.
    operands += rb"(?P<number>(?>%b)(?!%b)|(?=[+.-]|\d++(?:\.\d|[eE]-\d%b))(?:%b))|(?P<word>%b)" % (
        number,
        _WORD,
        rb"|\.|[eE]\+\d" if number is _NUMBER_2 else b"",
        number,
        _WORD,
    )
    comparison = rb"(?:\s*+(?P<comparison>[=!]=|[<>]=?))?"
    return re.compile(
        rb"(?:@(?P<field>%b)%b|(?P<before>\*)?(?:%b)(?P<after>\*)?|(?P<operator>%b)|.)\s*+"
        % (_WORD, comparison, operands, _OPERATOR),
        re.DOTALL,
    )


_PARAMETER = rb"\$(?P<parameter>%b)|" % _WORD
_DIALECT_1 = _scanner(_NUMBER_1, _PARAMETER)
_DIALECT_2 = _scanner(_NUMBER_2, _PARAMETER + rb"w(?P<wildcard>%b)|(?P<quoted>%b)|" % (_QUOTED, _QUOTED))
_OPERANDS = ("word", "number", "parameter", "quoted", "wildcard")
_PARTS: dict[tuple[bytes | None, bytes | None], Part] = {
    (None, None): "whole",
    (None, b"*"): "prefix",
    (b"*", None): "suffix",
    (b"*", b"*"): "infix",
}

_BACKSLASH = ord("\\")
_split_at_escapes = re.compile(rb"\\(%b)" % _ESCAPABLE).split


def unescaped(text: bytes) -> bytes:
    """Remove the backslashes that escape punctuation and spaces."""
    return b"".join(_split_at_escapes(text)) if _BACKSLASH in text else text


def tokens_of(query: bytes, dialect: int, report: Callable[[], object] = bool) -> list[Token]:
    """Return the tokens of a query, of which the last is "end". Call `report` now and then."""
    if len(query) > MAX_QUERY_BYTES:
        raise over_limit(b"the length of the query in bytes", MAX_QUERY_BYTES)
    tokens: list[Token] = []
    for count, found in enumerate((_DIALECT_1 if dialect == 1 else _DIALECT_2).finditer(query)):
        if count == MAX_QUERY_TOKENS:
            raise over_limit(b"the number of tokens in the query", MAX_QUERY_TOKENS)
        if not (count + 1) % TOKENS_PER_REPORT:
            report()
        kind, offset = found.lastgroup, found.start()
        if kind == "operator":
            tokens.append(Token(found[kind].decode(), found[kind], offset))
        elif kind in {"field", "comparison"}:
            tokens.append(Token("field", found["field"], offset))
            if kind == "comparison":
                tokens.append(Token(kind, found[kind], found.start(kind)))
        elif kind:
            part = _PARTS[found["before"], found["after"]]
            if kind == "after":
                kind = next(filter(found.group, _OPERANDS))
            text = found[kind][1:-1] if kind in {"quoted", "wildcard"} else found[kind]
            if text != b"_" or kind != "word" or part != "whole":
                tokens.append(Token(kind, text, offset, part))
    return [*tokens, Token("end", b"", len(query))]
