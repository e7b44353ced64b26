"""Whether a document's indexed values satisfy a condition. This defines the meaning of a query."""

import re
from collections.abc import Callable, Sequence
from typing import Any

from comity.store.search.geo import circles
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
from comity.store.search.text.patterns import fits
from comity.store.search.text.proximity import Positions
from comity.store.search.text.stems import STEM_MARK

__all__ = ["fits", "matches"]

_replace_stems = re.compile(rb"\x00%b[^\x00]*" % STEM_MARK).sub


def _has_term(found: list[Any], pattern: Pattern) -> bool:
    """Search the tags of a TAG field, or the lists of words of a TEXT field."""
    for terms in (found,) if found[0].__class__ is bytes else found:
        if pattern.text in terms if pattern.part == "whole" else any(fits(pattern, each) for each in terms):
            return True
    return False


def _has_phrase(texts: list[list[bytes]], phrase: tuple[bytes, ...]) -> bool:
    wanted = b"\0%b\0" % b"\0".join(phrase)  # No word contains a control character.
    return any(wanted in _replace_stems(b"", b"\0%b\0" % b"\0".join(words)) for words in texts)


def matches(condition: Condition, values: Sequence[Any], is_near: Callable[[Near], bool]) -> bool:
    """Evaluate a condition on the values of `extraction.extract`. Of a vector, only None is significant."""
    match condition:
        case Term():
            found = values[condition.field]
            return bool(found) and _has_term(found, condition.pattern)
        case And():
            for part in condition.parts:  # noqa: SIM110 - A loop is faster.
                if not matches(part, values, is_near):
                    return False
            return True
        case Range():
            return any(condition.low <= number <= condition.high for number in values[condition.field] or ())
        case Or():
            for part in condition.parts:  # noqa: SIM110 - A loop is faster.
                if matches(part, values, is_near):
                    return True
            return False
        case Not():
            return not matches(condition.part, values, is_near)
        case Phrase():
            return _has_phrase(values[condition.field] or [], condition.words)
        case Proximity():
            positions = Positions(values)
            return positions.of_all(condition.parts, condition.spacing) is not None
        case Within():
            return any(circles.contains(condition, point) for point in values[condition.field] or ())
        case Missing():
            return values[condition.field] is None
        case Near():
            return is_near(condition)
