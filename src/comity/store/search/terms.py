"""The entries of `ShardIndex.terms` and `words`. Each is a prefix followed by the key of a document:

field u16 | escaped tag or word | 00 00 | key      once for each distinct tag or word of the field
field u16 | number, 8 bytes | key                  once for each distinct number or geohash
4000 + field u16 | escaped word | 00 00 | key      for ranking, if an earlier field has the word too
7FFF | number, 8 bytes | key                       for ranking, the frequency of the commonest word
8000 + field u16 | key                             if the document lacks a field that has INDEXMISSING
FFFD, FFFE or FFFF | time u64 | key                if something in it expires; see the constants

Escaping turns the byte 00 into 00 01. So no prefix starts with another, entries sort by term, and those of
one term by key. A span is the range [low, high) of the entries that something selects.
"""

from collections.abc import Container, Iterable
from struct import Struct

from comity.store.search.query import Missing, Pattern, Range, Term
from comity.store.search.text.patterns import literal_start
from comity.store.state.index_definition import Definition
from comity.store.state.shard_index import Indexed

Span = tuple[bytes, bytes]

FAILED_FIELD_EXPIRY = b"\xff\xfd"
"""Lists the hashes in `ShardIndex.failed` by their first field expiry, after which they may be valid."""
FIELD_EXPIRY = b"\xff\xfe"
"""Lists the documents by the expiry time of their earliest field."""
EXPIRY = b"\xff\xff"
"""Lists the documents by the expiry time of their key."""

FIELD_BYTES = 2
NUMBER_PREFIX_BYTES = FIELD_BYTES + 8
"""The length of the prefix of an entry for a number or a time."""

PEAK_FIELD = 0x7FFF
RANKING_SPAN = b"\x40", b"\x80"

_REPEAT_FLAG = 0x4000
_MISSING_FLAG = 0x8000
_END_OF_TEXT = b"\0\0"
_SIGN_BIT, _ALL_BITS = 1 << 63, (1 << 64) - 1
_pack_field, _pack_numbered, _double = Struct(">H").pack, Struct(">HQ").pack, Struct(">d")


def text_prefix(field: int, text: bytes) -> bytes:
    """Return the prefix of the entries for a tag or a word."""
    return _pack_field(field) + text.replace(b"\0", b"\0\1") + _END_OF_TEXT


def word_prefixes(field: int, words: Iterable[bytes]) -> list[bytes]:
    """Return the `text_prefix` of each word of a document. These have no byte 00."""
    start = _pack_field(field)
    return [start + word + _END_OF_TEXT for word in words]


def repeat_prefix(field: int, word: bytes) -> bytes:
    """Return the prefix of the entries that keep a document from counting twice for a word."""
    return text_prefix(_REPEAT_FLAG + field, word)


def number_prefix(field: int, number: float) -> bytes:
    """Return the prefix of the entries for a number. The two zeros have the same."""
    bits = int.from_bytes(_double.pack(number + 0.0), "big")
    return _pack_numbered(field, bits ^ (_ALL_BITS if bits >= _SIGN_BIT else _SIGN_BIT))


def missing_prefix(field: int) -> bytes:
    """Return the prefix of the entries for the documents that lack a field."""
    return _pack_field(_MISSING_FLAG + field)


def time_prefix(listing: bytes, time_ms: int) -> bytes:
    """Return the prefix of the entries for a time in a `listing` such as `EXPIRY`."""
    return listing + time_ms.to_bytes(8, "big")


def prefixes_of(definition: Definition, indexed: Indexed, skipped: Container[int] = ()) -> set[bytes]:
    """Return the prefixes of a document's entries, except for the words of the `skipped` fields. A document
    that has failed has no values.
    """
    found = set()
    for at, (field, value) in enumerate(zip(definition.fields, indexed.values, strict=False)):
        if value is None:
            if field.indexes_missing:
                found.add(missing_prefix(at))
        elif not field.is_searchable or at in skipped:
            continue
        elif field.kind == "TAG":
            for tag in value:
                found.add(text_prefix(at, tag))
        elif field.kind in {"NUMERIC", "GEO"}:
            for number in value:
                found.add(number_prefix(at, number))
        elif field.kind == "TEXT":
            found.update(word_prefixes(at, set().union(*value)))
    if indexed.expires_ms and indexed.values:
        found.add(time_prefix(EXPIRY, indexed.expires_ms))
    if indexed.first_field_expiry_ms:
        listing = FIELD_EXPIRY if indexed.values else FAILED_FIELD_EXPIRY
        found.add(time_prefix(listing, indexed.first_field_expiry_ms))
    return found


def split_text(entry: bytes) -> tuple[bytes, bytes]:
    """Return the tag or word of an entry, and its key."""
    text, _, key = entry[FIELD_BYTES:].partition(_END_OF_TEXT)
    return text.replace(b"\0\1", b"\0"), key


def split_number(entry: bytes) -> tuple[float, bytes]:
    """Return the number of an entry, and its key."""
    bits = int.from_bytes(entry[FIELD_BYTES:NUMBER_PREFIX_BYTES], "big")
    bits ^= _SIGN_BIT if bits >= _SIGN_BIT else _ALL_BITS
    return _double.unpack(bits.to_bytes(8, "big"))[0], entry[NUMBER_PREFIX_BYTES:]


def span_from(prefix: bytes) -> Span:
    """Return the span of the entries that start with `prefix`, which has a byte other than FF."""
    stem = prefix.rstrip(b"\xff")
    return prefix, stem[:-1] + bytes((stem[-1] + 1,))


def field_span(field: int) -> Span:
    """Return the span of all tags, words or numbers of a field."""
    return span_from(_pack_field(field))


def due_span(listing: bytes, now_ms: int) -> Span:
    """Return the span of the times up to `now_ms` in a `listing` such as `EXPIRY`."""
    return listing, time_prefix(listing, now_ms + 1)


def span_of(condition: Term | Range | Missing) -> Span:
    """Return the span that a condition selects. For a suffix or an infix, it has all terms of the field.
    The bounds of an empty range are equal.
    """
    match condition:
        case Term(field, Pattern(text, "whole")):
            return span_from(text_prefix(field, text))
        case Term(field, Pattern(text, "prefix")):
            return span_from(text_prefix(field, text).removesuffix(_END_OF_TEXT))
        case Term(field, Pattern(text, "wildcard")):
            return span_of(Term(field, Pattern(literal_start(text), "prefix")))
        case Range(field, low, high):
            start = number_prefix(field, low)
            return start, max(start, span_from(number_prefix(field, high))[1])
        case Missing(field):
            return span_from(missing_prefix(field))
        case _:
            return field_span(condition.field)
