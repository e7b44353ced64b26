"""The values of `ShardIndex.words`, from which a search bounds scores without reading the documents.

A posting is 64 bits about one word or stem in all TEXT fields of one document. From the highest bit on:

length 14 | peak 9 | frequency 9    as in `Frequencies`; the highest value also stands for all above it
places 32                           bit n says that the term is at a position that is n modulo 32

Replicas store them, so they are part of format 17.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from comity.store.search import terms
from comity.store.search.ranking.frequencies import Frequencies
from comity.store.search.text.proximity import TEXT_GAP
from comity.store.search.text.stems import STEM_MARK

PLACES = 32
ALL_PLACES = (1 << PLACES) - 1
FREQUENCY_SHIFT, PEAK_SHIFT, LENGTH_SHIFT = 32, 41, 50
MAX_FREQUENCY, MAX_LENGTH = (1 << 9) - 1, (1 << 14) - 1
LENGTH_DIGITS = 6
"""A length is rounded down to this many binary digits, so that adding to a long text changes few postings."""


def postings_of(fields: Iterable[int], values: Sequence[Any], frequencies: Frequencies) -> dict[bytes, int]:
    """Return a document's postings in the searchable TEXT `fields`, by the prefixes of their entries."""
    if not frequencies.peak:
        return {}
    length = min(frequencies.length, MAX_LENGTH)
    dropped = max(0, length.bit_length() - LENGTH_DIGITS)
    norms = length >> dropped << dropped << LENGTH_SHIFT
    norms |= min(frequencies.peak, MAX_FREQUENCY) << PEAK_SHIFT
    by_term = {
        term: norms | (count if count < MAX_FREQUENCY else MAX_FREQUENCY) << FREQUENCY_SHIFT  # noqa: FURB136
        for term, count in frequencies.of_terms.items()
    }
    position, filled = 0, [field for field in fields if values[field]]
    for field in filled:
        for number, text in enumerate(values[field]):  # This numbers the words as `positions_by_term` does.
            position += TEXT_GAP - 1 if number else 0
            for term in text:
                if term[:1] != STEM_MARK:
                    position += 1
                by_term[term] |= 1 << position % PLACES
    if len(filled) == 1:
        return dict(zip(terms.word_prefixes(filled[0], by_term), by_term.values(), strict=True))
    found: dict[bytes, int] = {}
    for field in filled:
        words = set().union(*values[field])
        found.update(zip(terms.word_prefixes(field, words), map(by_term.__getitem__, words), strict=True))
    return found


def may_be_in_a_row(postings: Sequence[int]) -> bool:
    """Return False if the terms of some postings of one document cannot follow each other directly."""
    ends = postings[0] & ALL_PLACES
    for posting in postings[1:]:
        ends = (ends << 1 | ends >> PLACES - 1) & posting & ALL_PLACES
    return bool(ends)
