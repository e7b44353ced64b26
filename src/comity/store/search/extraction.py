"""The values that an index holds of a document. Every replica computes them in the log.

They depend only on the definition, the stored value and the replicated time, and no value causes an
exception. As in Redis, a document with one unsuitable field is not indexed at all.
"""

import struct
from collections.abc import Container
from math import inf
from typing import Any, NamedTuple

import msgspec

from comity.store.compat.case_folding import fold
from comity.store.errors import CommandError
from comity.store.search.geo.points import geohash_of
from comity.store.search.limits import (
    MAX_DOCUMENT_STEMMED_BYTES,
    MAX_FIELD_VALUES,
    MAX_INDEXED_BYTES,
    MAX_READ_BYTES,
    MAX_READ_VALUES,
)
from comity.store.search.sources import SOURCES, Source, TooMuchWork, source_of
from comity.store.search.text.stems import DocumentStems, Stemmer, stems_of, unstemmed
from comity.store.search.tokens import number_of, tags_of, words_of
from comity.store.state.index_definition import Definition, Field
from comity.store.values.value import Value

FieldValue = list[bytes] | list[float] | list[list[bytes]] | bytes
"""The distinct tags, numbers or geohashes in order, the words of each text, or a little-endian vector.

A field that exists but has nothing to find is an empty list, as for JSON's null or with NOINDEX.
"""
Values = list[FieldValue | None]
"""One for each field of the definition. None means that the field is missing."""
SortValue = float | bytes | None

STEMMED_BYTE_COST = 3
"""A byte of text that is stemmed may take this many times as long to index as another."""

_NUMBER_TYPES = frozenset({int, float})
_STRUCT_CODES = {"FLOAT16": "e", "FLOAT32": "f", "FLOAT64": "d"}


class Extracted(NamedTuple):
    """What each field of a document is found by, and sorted by."""

    values: Values
    sort_values: list[SortValue]


class _UnsuitableError(Exception):
    """A field's value has the wrong type or form."""


class OversizedError(Exception):
    """A document exceeds a limit that Redis lacks."""


class _Limits(NamedTuple):
    total_bytes: int
    field_values: int
    stemmed_bytes: int


def covers(definition: Definition, key: bytes, value: bytes | Value) -> bool:
    """Return whether a key has a prefix of an index, and its value the index's type."""
    return (
        not isinstance(value, bytes)
        and value.kind is SOURCES[definition.on].kind
        and key.startswith(definition.prefixes)
    )


def _elements(selected: list[Any], max_values: int) -> list[Any]:
    """Return the values at a path, or the elements of the only one if it is an array, without nulls."""
    if len(selected) == 1 and selected[0].__class__ is list:
        selected = selected[0]
    if len(selected) > max_values:
        raise OversizedError
    return [each for each in selected if each is not None]


def _numbers(selected: list[Any], max_values: int) -> list[float]:
    if selected[0].__class__ is bytes:
        if (number := number_of(selected[0])) is None:
            raise _UnsuitableError
        return [number]
    found = _elements(selected, max_values)
    if not _NUMBER_TYPES.issuperset(map(type, found)):
        raise _UnsuitableError
    return [number + 0.0 for number in found]


def _texts(field: Field, selected: list[Any], max_bytes: int, max_values: int) -> list[bytes]:
    if selected[0].__class__ is bytes:
        texts = selected
    elif field.kind == "TAG":
        found = _elements(selected, max_values)
        texts = _encoded(["true" if x is True else "false" if x is False else x for x in found], max_bytes)
    else:
        texts = _encoded(_elements(selected, max_values), max_bytes)
    if sum(map(len, texts)) > max_bytes:
        raise OversizedError
    return texts


def _encoded(found: list[Any], max_bytes: int) -> list[bytes]:
    if not {str}.issuperset(map(type, found)):
        raise _UnsuitableError
    if sum(map(len, found)) > max_bytes:  # A path can select one long string many times.
        raise OversizedError
    return list(map(str.encode, found))


def _geohashes(texts: list[bytes]) -> list[float]:
    found = set()
    for text in set(texts):
        if (point := geohash_of(text)) is None:
            raise _UnsuitableError
        found.add(point)
    return sorted(found)


def _packed(element: str, numbers: list[float]) -> bytes:
    """Round numbers to a type of vector element, with ties to even. Raise `OverflowError`."""
    count = len(numbers)
    if element != "BFLOAT16":
        return struct.pack(f"<{count}{_STRUCT_CODES[element]}", *numbers)
    singles = struct.unpack(f"<{count}I", _packed("FLOAT32", numbers))  # It is the upper half of one.
    return struct.pack(f"<{count}H", *[(bits + 0x7FFF + (bits >> 16 & 1)) >> 16 for bits in singles])


def _vector(field: Field, selected: list[Any]) -> FieldValue:
    space, found = field.vectors, selected[0]
    assert space is not None
    if found is None:
        return []
    if isinstance(found, bytes) and len(found) == space.size_bytes:
        return found
    if found.__class__ is not list or len(found) != space.dimensions:
        raise _UnsuitableError
    if not _NUMBER_TYPES.issuperset(map(type, found)):
        raise _UnsuitableError
    try:
        return _packed(space.element, found)
    except OverflowError:
        raise _UnsuitableError from None


def _extract(
    definition: Definition, source: Source, stemmer: Stemmer, allowed_bytes: float, limits: _Limits
) -> Extracted:
    select, (remaining_bytes, max_values, stemmed_bytes) = source.select, limits
    stop_words = frozenset(definition.stop_words)
    stems = (
        DocumentStems(definition.language, stemmer, stemmed_bytes) if definition.analysis == "redis" else None
    )
    values: Values = []
    sort_values: list[SortValue] = []
    for field in definition.fields:
        found: FieldValue | None = None
        first: SortValue = None
        if not (selected := select(field.identifier)):
            pass
        elif field.kind == "VECTOR":
            found = _vector(field, selected)
        elif field.kind == "NUMERIC":
            if numbers := _numbers(selected, max_values):
                first = numbers[0]
            remaining_bytes -= 8 * len(numbers)
            if (allowed_bytes := allowed_bytes - 8 * len(numbers)) < 0:
                raise TooMuchWork
            found = sorted(set(numbers)) if field.is_searchable else []
        else:
            if texts := _texts(field, selected, remaining_bytes, max_values):
                first = fold(texts[0]) if field.sorts_in_lower_case else texts[0]
            size = sum(map(len, texts)) + len(texts)
            remaining_bytes -= size
            allowed_bytes -= size * STEMMED_BYTE_COST if stems and definition.stems(field) else size
            if allowed_bytes < 0:
                raise TooMuchWork
            if not field.is_searchable:
                found = []
            elif field.kind == "GEO":
                found = _geohashes(texts)
            elif field.kind == "TAG":
                if field.separator and sum(text.count(field.separator) for text in texts) >= max_values:
                    raise OversizedError
                found = tags_of(field, texts)
            else:
                words = [
                    words_of(text, stop_words) if text or not field.indexes_empty else [b""] for text in texts
                ]
                found = list(map(stems.added_to, words)) if stems and definition.stems(field) else words
        if remaining_bytes < 0:
            raise OversizedError
        values.append(found)
        sort_values.append(first)
    if definition.score_field:
        sort_values.append(_score(select(definition.score_field)))
    return Extracted(values, sort_values)


def _score(selected: list[Any]) -> float | None:
    first: Any = selected[0] if selected else None
    if isinstance(first, bytes):
        return number_of(first)
    return float(first) if type(first) in _NUMBER_TYPES else None


def extract(
    definition: Definition, value: Value, now_ms: int, stemmer: Stemmer = stems_of
) -> Extracted | None:
    """Read a value that an index covers. Return None if it cannot be indexed."""
    return extract_from(definition, source_of(definition, value, now_ms), stemmer)


def extract_from(
    definition: Definition, source: Source, stemmer: Stemmer, allowed_bytes: float = inf
) -> Extracted | None:
    """Like `extract`, for a caller that needs the work which the source has counted. Raise `TooMuchWork`
    instead of analysing more than `allowed_bytes` of texts, tags and numbers.
    """
    limits = _Limits(MAX_INDEXED_BYTES, MAX_FIELD_VALUES, MAX_DOCUMENT_STEMMED_BYTES)
    try:
        return _extract(definition, source, stemmer, allowed_bytes, limits)
    except _UnsuitableError, OversizedError, CommandError:
        return None


def extract_for_search(
    definition: Definition,
    value: Value,
    now_ms: int,
    stemmer: Stemmer,
    analysed: Container[int] | None = None,
) -> Extracted | None:
    """Like `extract`, within the wider limits of a search. Beyond those, raise `OversizedError`.

    Texts and tags are split only in the fields whose positions are `analysed`, or else in all.
    """
    if analysed is not None:
        fields = tuple(
            msgspec.structs.replace(each, is_searchable=False)
            if each.kind in {"TEXT", "TAG"} and at not in analysed
            else each
            for at, each in enumerate(definition.fields)
        )
        definition = msgspec.structs.replace(definition, fields=fields)
    source = source_of(definition, value, now_ms)
    limits = _Limits(MAX_READ_BYTES, MAX_READ_VALUES, MAX_READ_BYTES)
    try:
        return _extract(definition, source, stemmer, inf, limits)
    except _UnsuitableError, msgspec.DecodeError:  # A large document may be stored in parts.
        return None
    except CommandError as error:
        raise OversizedError from error


def may_be_document(definition: Definition, value: Value, now_ms: int = 0) -> bool:
    """Return whether no field of a value is known to be unsuitable, whatever its size."""
    try:
        return extract_for_search(definition, value, now_ms, unstemmed, ()) is not None
    except OversizedError:
        return True
