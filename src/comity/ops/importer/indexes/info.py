"""Turns the RESP2 reply to FT.INFO into the arguments of FT.CREATE that define the same index."""

from collections import deque
from collections.abc import Iterator
from typing import Any

from comity.formats.resp import as_mapping

_FLAGS = b"NOSTEM CASESENSITIVE WITHSUFFIXTRIE INDEXEMPTY INDEXMISSING SORTABLE UNF NOINDEX".split()
"""The options of a field that have no value, in an order that FT.CREATE accepts."""
_USUAL_LANGUAGE = b"english"
_RULES = {b"filter": b"FILTER", b"default_language": b"LANGUAGE", b"default_score": b"SCORE"}
_FIELD_RULES = {b"language_field": b"__language", b"score_field": b"__score", b"payload_field": b"__payload"}
"""Some versions of Redis report these names although FT.CREATE gave none."""
_VECTOR_OPTIONS = {
    b"DATA_TYPE": b"TYPE",
    b"DIMENSIONS": b"DIM",
    **{name: name for name in b"DIM DISTANCE_METRIC M EF_CONSTRUCTION EF_RUNTIME".split()},
}


def create_arguments(reply: Any) -> tuple[bytes, ...]:
    """Return the arguments after the index's name. Raise `ValueError` if the reply has another shape."""
    try:
        info = as_mapping(reply)
        return tuple(info.get(b"create_arguments") or map(_word, _arguments(info)))
    except AttributeError, LookupError, TypeError, ValueError:
        raise ValueError("FT.INFO does not describe it as Redis or Valkey does; create it yourself") from None


def _arguments(info: dict[bytes, Any]) -> Iterator[Any]:
    rules = as_mapping(info[b"index_definition"])
    yield from (b"ANALYSIS", b"redis", b"ON", rules[b"key_type"])
    if prefixes := rules.get(b"prefixes"):
        yield from (b"PREFIX", len(prefixes), *prefixes)
    for name, option in _RULES.items():
        if rules.get(name, _USUAL_LANGUAGE) != _USUAL_LANGUAGE:
            yield from (option, rules[name])
    for name, usual in _FIELD_RULES.items():
        if rules.get(name, usual) != usual:
            yield from (name.upper(), rules[name])
    if (words := info.get(b"stopwords_list")) is not None:
        yield from (b"STOPWORDS", len(words), *words)
    yield b"SCHEMA"
    for attribute in info[b"attributes"]:
        yield from _field(_properties(attribute))


def _properties(words: list[Any]) -> dict[bytes, Any]:
    """Return a field's properties by upper-case name. Valkey nests some, and gives flags the value 0 or 1."""
    found: dict[bytes, Any] = {}
    rest = deque(words)
    while rest:
        name = rest.popleft().upper()
        if name in _FLAGS:
            found[name] = int(rest.popleft()) if rest and rest[0] in (b"0", b"1", 0, 1) else 1
        elif isinstance(value := rest.popleft(), list):
            found |= _properties(value)
        else:
            found[name] = value
    return found


def _field(found: dict[bytes, Any]) -> Iterator[Any]:
    yield from (found[b"IDENTIFIER"], b"AS", found[b"ATTRIBUTE"], found[b"TYPE"])
    if found[b"TYPE"] == b"VECTOR":
        pairs = [(option, found[name]) for name, option in _VECTOR_OPTIONS.items() if name in found]
        yield from (found.get(b"ALGORITHM") or found[b"NAME"], 2 * len(pairs))
        yield from (word for pair in pairs for word in pair)
    for name in (b"WEIGHT", b"SEPARATOR"):
        if found.get(name):
            yield from (name, found[name])
    yield from filter(found.get, _FLAGS)


def _word(value: Any) -> bytes:
    return value if isinstance(value, bytes) else b"%d" % value
