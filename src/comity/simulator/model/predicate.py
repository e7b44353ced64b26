"""What a document means to an index, and whether a query matches it.

This is a second, plain statement of the rules in `store.search`, and uses none of its code. It knows only the
fields and the kinds of values that `generated.documents` makes.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from comity.simulator.generated import queries
from comity.simulator.generated.documents import HASH_FIELDS

_VECTOR = struct.Struct("<2f")
_MAX_FLOAT32 = 3.4028234663852886e38


class Document(NamedTuple):
    """The indexed values of a key."""

    present: frozenset[str]
    tags: list[str]
    numbers: list[float]
    texts: list[str]
    vector: tuple[float, ...] | None

    def sort_value(self, field: str) -> float | bytes | None:
        """Return the first number or text."""
        if field == "b":
            return self.numbers[0] if self.numbers else None
        return self.texts[0].lower().encode() if self.texts else None


def from_hash(fields: dict[bytes, bytes]) -> Document | None:
    """Return the values of a hash, or None if one of them keeps it out of the index."""
    found = {name: fields[field.encode()] for name, field in HASH_FIELDS.items() if field.encode() in fields}
    try:
        numbers = [float(found["b"])] if "b" in found else []
        vector = _VECTOR.unpack(found["v"]) if "v" in found else None
    except (ValueError, struct.error):
        return None
    tags = [tag.strip() for tag in found.get("a", b"").decode().split(",")]
    return Document(frozenset(found), tags, numbers, [found["c"].decode()] if "c" in found else [], vector)


def from_json(root: Any) -> Document | None:
    """Return the values of a JSON document, or None if one of them keeps it out of the index."""
    found = root if isinstance(root, dict) else {}

    def elements(name: str) -> list[Any]:
        value = found.get(name)
        return [each for each in (value if isinstance(value, list) else [value]) if each is not None]

    tags = [str(each).lower() if isinstance(each, bool) else each for each in elements("a")]
    numbers, texts, vector = elements("b"), elements("c"), found.get("v")
    if not (_are_numbers(numbers) and all(isinstance(each, str) for each in (*tags, *texts))):
        return None
    if vector is not None:
        if not (isinstance(vector, list) and len(vector) == 2 and _are_numbers(vector)):
            return None
        vector = tuple(map(_as_float32, vector))
        if any(map(math.isinf, vector)):
            return None
    return Document(frozenset(found), tags, list(map(float, numbers)), texts, vector)


def _are_numbers(values: list[Any]) -> bool:
    return all(type(each) in (int, float) for each in values)


def _as_float32(number: float) -> float:
    if abs(number) > _MAX_FLOAT32:
        return math.copysign(math.inf, number)
    return float(struct.unpack("f", struct.pack("f", number))[0])


def distance(index: queries.CreateIndex, first: Sequence[float], second: Sequence[float]) -> float:
    """Return the distance between two vectors. That of L2 is squared."""
    pairs = list(zip(first, second, strict=True))
    if index.metric == "L2":
        return _as_float32(sum((x - y) ** 2 for x, y in pairs))
    product = sum(x * y for x, y in pairs)
    if index.metric == "IP":
        return _as_float32(1 - product)
    lengths = math.sqrt(sum(x * x for x in first) * sum(y * y for y in second))
    return _as_float32(min(max(1 - product / lengths, 0), 2)) if lengths else 1.0


def holds(query: queries.Query, index: queries.CreateIndex, document: Document) -> bool:
    """Return whether a query matches a document."""
    match query:
        case queries.Tags(patterns):
            fold = str if index.is_case_sensitive else str.lower
            return any(fnmatchcase(fold(tag), fold(each)) for tag in document.tags for each in patterns)
        case queries.Word(pattern):
            return any(fnmatchcase(word, pattern.lower()) for text in document.texts for word in _words(text))
        case queries.Phrase(words):
            phrase = f" {' '.join(words).lower()} "
            return any(phrase in f" {' '.join(_words(text))} " for text in document.texts)
        case queries.Between(low, high):
            return any(_is_between(number, low, high) for number in document.numbers)
        case queries.Lacks(field):
            return field not in document.present
        case queries.Within(vector, radius):
            return document.vector is not None and distance(index, vector, document.vector) <= radius
        case queries.AllOf(parts):
            return all(holds(part, index, document) for part in parts)
        case queries.AnyOf(parts):
            return any(holds(part, index, document) for part in parts)
        case queries.Not(part):
            return not holds(part, index, document)


def _words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower().replace("\n", ""))


def _is_between(number: float, low: str, high: str) -> bool:
    is_above = number > float(low[1:]) if low[0] == "(" else number >= float(low)
    return is_above and (number < float(high[1:]) if high[0] == "(" else number <= float(high))
