"""The formulas of SCORER. They round to single precision where Redis does, to give the same digits."""

from array import array
from collections.abc import Callable
from decimal import Context, Decimal
from functools import lru_cache
from typing import NamedTuple

from comity.store.errors import CommandError
from comity.store.search.options import shown, unsupported
from comity.store.search.ranking.frequencies import Frequencies
from comity.store.search.ranking.statistics import Statistics


def single(number: float) -> float:
    """Round a number to single precision."""
    return array("f", (number,))[0]


DEFAULT_SCORER = b"TFIDF"
K1, B = single(1.2), 0.5
"""The parameters of Okapi BM25."""
_K1_PLUS_ONE = single(K1 + 1)


class Leaf(NamedTuple):
    """A word, a tag, a range or `*` that a document matches."""

    weight: float
    frequency: int = 1
    holders: int = 0
    """For a word or a tag, the number of documents that have it."""
    is_range: bool = False


def _idf(leaf: Leaf, index: Statistics) -> int:
    """Return the whole part of a binary logarithm."""
    return max(1, (1 + (index.documents + 1) // leaf.holders).bit_length() - 1) if leaf.holders else 1


@lru_cache(maxsize=4096)
def _okapi_idf(holders: int, documents: int) -> float:
    odds = single(single(max(0, documents - holders) + 0.5) / single(holders + 0.5))
    return float(Context(prec=25).ln(Decimal(single(1 + odds))))  # `math.log` differs between platforms.


def _tfidf(leaf: Leaf, _length: int, index: Statistics) -> float:
    return leaf.weight * leaf.frequency * _idf(leaf, index)


def _bm25(leaf: Leaf, _length: int, index: Statistics) -> float:
    damping = K1 * (1 - B + B * (index.length / max(1, index.documents)))
    return leaf.weight * _idf(leaf, index) * leaf.frequency / (leaf.frequency + damping)


def _okapi_bm25(leaf: Leaf, length: int, index: Statistics) -> float:
    if leaf.is_range or not index.length:
        return 0.0
    idf = _okapi_idf(leaf.holders, index.documents) if leaf.holders else 1.0
    damping = K1 * (1 - B + B * length / (index.length / index.documents))
    return leaf.weight * idf * leaf.frequency * _K1_PLUS_ONE / (leaf.frequency + damping)


def _frequency(leaf: Leaf, _length: int, _index: Statistics) -> float:
    return leaf.weight * leaf.frequency


class Scorer(NamedTuple):
    """A score is the document's own, times the sum of the shares, divided by the norm and the distance."""

    share: Callable[[Leaf, int, Statistics], float]
    """Its second argument is the document's length."""
    norm: Callable[[Frequencies], int] = lambda _: 1
    uses_distance: bool = False
    uses_average_length: bool = False
    uses_document_score: bool = True
    uses_query: bool = True
    adds_alternatives: bool = True
    """Otherwise only the best part of an OR counts."""


SCORERS = {
    b"TFIDF": Scorer(_tfidf, lambda document: document.peak, uses_distance=True),
    b"TFIDF.DOCNORM": Scorer(_tfidf, lambda document: document.length, uses_distance=True),
    b"BM25": Scorer(_bm25, uses_distance=True, uses_average_length=True),
    b"BM25STD": Scorer(_okapi_bm25, uses_average_length=True),
    b"DISMAX": Scorer(_frequency, uses_document_score=False, adds_alternatives=False),
    b"DOCSCORE": Scorer(_frequency, uses_query=False),
    b"HAMMING": Scorer(_frequency, lambda _: 0),  # It compares payloads, which no document has.
}


def checked_scorer(name: bytes) -> bytes:
    """Return the argument of SCORER, or raise `CommandError`."""
    if name in {b"BM25STD.TANH", b"BM25STD.NORM"}:
        raise unsupported(b"SCORER " + name, b"use BM25STD")
    if name not in SCORERS:
        raise CommandError(b"No such scorer " + shown(name))
    return name
