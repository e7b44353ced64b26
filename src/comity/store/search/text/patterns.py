"""Whether a tag or a word fits an affix, a wildcard or a fuzzy word. The last two count code points."""

import re
from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType

from comity.store.search.limits import MAX_QUERY_PATTERNS
from comity.store.search.query import Part, Pattern

EDITS: Mapping[Part, int] = MappingProxyType({"fuzzy1": 1, "fuzzy2": 2, "fuzzy3": 3})
COMPLEX_PARTS = frozenset({"wildcard", *EDITS})
WILDCARD_EFFORT = 4
COMPARISONS_PER_EFFORT = 64

_symbols = re.compile(r"\\.|.", re.DOTALL).findall


def _decoded(text: bytes) -> str:
    return text.decode("utf-8", "surrogateescape")


def fits(pattern: Pattern, term: bytes) -> bool:
    """Return whether a tag or a word matches a pattern."""
    text, part = pattern
    if part == "whole":
        return term == text
    if part == "prefix":
        return term.startswith(text)
    if part == "suffix":
        return term.endswith(text)
    if part == "infix":
        return text in term
    if part == "wildcard":
        return _compiled(text).fullmatch(_decoded(term)) is not None
    return compare_fuzzy(pattern, term)[0]


def fitting_effort(pattern: Pattern, term: bytes) -> int:
    """Return the effort of `fits`."""
    if pattern.part not in COMPLEX_PARTS:
        return 1
    if pattern.part == "wildcard":
        return WILDCARD_EFFORT + len(pattern.text) * len(term) // COMPARISONS_PER_EFFORT
    return (2 * EDITS[pattern.part] + 1) * (1 + min(len(pattern.text), len(term)))


def literal_start(wildcard: bytes) -> bytes:
    """Return a prefix of all terms that fit a wildcard."""
    return re.sub(rb"(?s)\\(.)|[*?].*", rb"\1", wildcard)


@lru_cache(2 * MAX_QUERY_PATTERNS)
def _compiled(wildcard: bytes) -> re.Pattern[str]:
    pieces = [""]
    for symbol in _symbols(_decoded(wildcard)):
        if symbol == "*":
            pieces.append("")
        else:
            pieces[-1] += "." if symbol == "?" else re.escape(symbol[-1])
    # The first occurrence of an inner piece is as good as any, so atomic groups forbid backtracking.
    inner = "".join(f"(?>.*?{piece})" for piece in pieces[1:-1])
    return re.compile(pieces[0] if len(pieces) == 1 else f"{pieces[0]}{inner}.*{pieces[-1]}", re.DOTALL)


def compare_fuzzy(pattern: Pattern, term: bytes) -> tuple[bool, bytes]:
    """Return whether a term fits a fuzzy word, and a prefix of it that no fitting term has, or else b"".

    This is Levenshtein's table, row by row, and only near the diagonal.
    """
    word, letters, edits = _decoded(pattern.text), _decoded(term), EDITS[pattern.part]
    row = list(range(len(word) + 1))
    for length, letter in enumerate(letters, 1):
        above, row = row, [length] + [edits + 1] * len(word)
        for at in range(max(length - edits - 1, 0), min(length + edits, len(word))):
            row[at + 1] = min(above[at] + (word[at] != letter), above[at + 1] + 1, row[at] + 1)
        if min(row) > edits:
            try:
                return False, letters[:length].encode()
            except UnicodeEncodeError:  # A stray byte may begin a letter in another term.
                return False, b""
    return row[-1] <= edits, b""
