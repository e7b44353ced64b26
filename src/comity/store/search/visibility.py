"""Corrects what the trees of an index say for the keys that a search must not see as they are indexed.

Expired keys and fields stay in the trees until log entries reclaim them, and so do keys that have migrated
away. The trees list all three kinds, so a count remains exact without reading the other documents.

A document that is too large for the trees is found like a hash that has lost fields: by reading it.
"""

from collections.abc import Container, Iterator, Sequence
from functools import cached_property, partial
from itertools import chain

from comity.store.engines.layout import VALUE
from comity.store.errors import LimitError
from comity.store.search import terms, vectors
from comity.store.search.effort import LOOKUP
from comity.store.search.extraction import Extracted, OversizedError, extract_for_search, may_be_document
from comity.store.search.key_sets import (
    Amended,
    KeySet,
    Listed,
    collected,
    intersection,
    positions_of,
    tails,
    without,
)
from comity.store.search.matching import matches
from comity.store.search.options import shown
from comity.store.search.query import EVERYTHING, And, Condition, Missing, Near, Nearest, Not, Or, Proximity
from comity.store.search.selection import Selector, leaves_of, simplified, size_of
from comity.store.search.text.cost import EFFORT_PER_STEMMED_BYTE, TextCost
from comity.store.search.text.stems import stem_of, unstemmed
from comity.store.types.large_sort import large_sorted
from comity.store.values.field_ttl import has_expired
from comity.store.values.value import Value

DISTANCE_EFFORT = 8 * LOOKUP
"""The effort of measuring one vector by itself."""
EXTRACTED_BYTES_PER_EFFORT = 16
MAX_KEPT_STEMS = 1_000_000
"""About as many words as one search may stem by default."""
TOO_LARGE = (
    b"ERR this search could miss the document `%b`, which is too large to search: shorten its indexed "
    b"fields, split it, or delete it"
)


class Visible:
    """The documents that a shard owns, at the time of its context."""

    def __init__(
        self, selector: Selector, skipped_prefixes: Sequence[bytes], analyses_matches: bool = True
    ) -> None:
        """Scores need `analyses_matches`. Without it, oversized documents have only the searched terms."""
        self.selector, self.analyses_matches = selector, analyses_matches
        self._ctx, self._index, self._effort = selector.ctx, selector.index, selector.effort
        self.skipped_prefixes = _outermost(skipped_prefixes)
        self.changed: dict[bytes, Extracted] = {}
        """The present values of the matches that have expired fields or are oversized."""

    @cached_property
    def oversized(self) -> list[bytes]:
        """The keys that are not in the trees only because of their size."""
        index, ctx = self._index, self._ctx
        known = index.oversized
        if known.complete_from is None or known.complete_from > ctx.index:
            for keys, _ in index.failed.spans(0, len(index.failed)):
                ctx.rows.report_progress(LOOKUP * len(keys))
                known.keys.update([key for key in keys if self._may_be_document(key)])
            known.complete_from = ctx.index
        self._effort.spend(LOOKUP * len(known.keys))
        found = [key for key in sorted(known.keys.copy()) if index.failed.get(key) is not None]
        if not found:
            known.stems.clear()
        return found

    def _may_be_document(self, key: bytes) -> bool:
        value = self._ctx.load(key)[VALUE]
        return isinstance(value, Value) and may_be_document(self._index.definition, value)

    def matching(
        self, condition: Condition, only_keys: frozenset[bytes] | None = None, window: KeySet | None = None
    ) -> KeySet:
        """Return the documents that match now. Indexed ones outside a `window` may be left out."""
        selector, effort, condition = self.selector, self._effort, simplified(condition)
        if only_keys is None:
            found = selector.select(condition) if window is None else selector.narrow(window, condition)
        else:
            named = intersection(Listed(large_sorted(list(only_keys))), selector.documents, effort)
            found = selector.narrow(named, condition)
        found = without(found, self._hidden_among(found), effort)
        if not (self.oversized or self._has_expired_fields()):
            return found
        stale = collected(self.due(terms.FIELD_EXPIRY), effort)
        stale = collected(selector.narrow(stale, _relaxed(condition)).chunks(), effort)
        suspects = collected(
            chain(stale.chunks(), self.due(terms.FAILED_FIELD_EXPIRY), [self.oversized]), effort
        )
        self._read_again(condition, Listed(key for key in suspects if only_keys is None or key in only_keys))
        return Amended(found, intersection(found, stale, effort), Listed(self.changed))

    def _has_expired_fields(self) -> bool:
        start, stop = self.selector.positions((terms.FAILED_FIELD_EXPIRY, terms.EXPIRY))
        listings = terms.FIELD_EXPIRY, terms.FAILED_FIELD_EXPIRY
        return start < stop and any(next(self.due(listing), None) for listing in listings)

    def due(self, listing: bytes) -> Iterator[list[bytes]]:
        """Yield the keys whose time has come in a `listing` such as `terms.EXPIRY`."""
        start, stop = self.selector.positions(terms.due_span(listing, self._ctx.now_ms))
        return tails(self._index.terms, start, stop, terms.NUMBER_PREFIX_BYTES, self._effort)

    def _hidden_among(self, keys: KeySet) -> Listed:
        """Return the keys that have expired or belong to another shard."""
        if not keys:
            return Listed()
        documents, effort, now_ms = self._index.documents, self._effort, self._ctx.now_ms
        skipped = [positions_of(documents, prefix, effort) for prefix in self.skipped_prefixes]
        expired = self.selector.positions(terms.due_span(terms.EXPIRY, now_ms))
        count = sum(stop - start for start, stop in (expired, *skipped))
        if not count:
            return Listed()
        if count > LOOKUP * len(keys):
            return Listed(
                key
                for key, indexed in self.selector.records(keys)
                if 0 < indexed.expires_ms <= now_ms or key.startswith(self.skipped_prefixes)
            )
        effort.expect(count)
        chunks = chain(self.due(terms.EXPIRY), *(tails(documents, *span, 0, effort) for span in skipped))
        return intersection(keys, collected(chunks, effort), effort)

    def _read_again(self, condition: Condition, keys: Listed) -> None:
        """Add those documents to `changed` that match as they are now."""
        size, text_cost = size_of(condition), TextCost(condition, self._effort)
        oversized = set(self.oversized)
        used = {
            leaf.field for leaf in leaves_of(condition) if not isinstance(leaf, And | Or | Not | Proximity)
        }
        for key in keys:
            self._effort.spend(size)
            if (now := self.extracted(key, analysed=used if key in oversized else None)) is None:
                continue
            text_cost.spend(now.values)
            if not matches(condition, now.values, partial(self._is_near, now)):
                continue
            if key in oversized and self.analyses_matches:
                now = self.extracted(key) or now
            self._effort.hold(len(now.values))
            self.changed[key] = now

    def _is_near(self, document: Extracted, near: Near) -> bool:
        return self.distance_of(near, document) is not None

    def distance_of(self, query: Near | Nearest, document: Extracted) -> float | None:
        """Return the distance of a changed document, unless it has no vector or is out of range."""
        if not isinstance(vector := document.values[query.field], bytes):
            return None
        self._effort.spend(DISTANCE_EFFORT)
        return vectors.distance_to(self._ctx, self._index, query, vector)

    def distances(self, near: Near, keys: KeySet) -> dict[bytes, float]:
        """Return the present distances of those matches that are in a range."""
        found = self.selector.distances(near, keys)
        if self.changed:
            found = {key: distance for key, distance in found.items() if key not in self.changed}
            for key in intersection(Listed(self.changed), keys, self._effort):
                if (distance := self.distance_of(near, self.changed[key])) is not None:
                    found[key] = distance
        return found

    def value(self, key: bytes) -> Value | None:
        """Return the value of an indexed key, unless it is hidden."""
        self._effort.spend(LOOKUP)
        cell = None if key.startswith(self.skipped_prefixes) else self._ctx.cell(key)
        if cell is None or has_expired(cell, self._ctx.now_ms):
            return None
        value: Value = cell[VALUE]
        self._effort.spend_on_bytes(value.rows.content_bytes)
        return value

    def extracted(
        self, key: bytes, *, has_stems: bool = True, analysed: Container[int] | None = None
    ) -> Extracted | None:
        """Return the present values of a key, unless it is hidden or unsuitable; see `extract_for_search`.
        Raise `LimitError` if it is too large for that.
        """
        if (value := self.value(key)) is None:
            return None
        fields = len(self._index.definition.fields)
        self._effort.spend(LOOKUP * fields // 4 + value.rows.content_bytes // EXTRACTED_BYTES_PER_EFFORT)
        stemming, stems = 0, self._index.oversized.stems if key in self._index.oversized.keys else {}

        def stem_all(language: str, words: list[bytes]) -> list[bytes]:
            return [stem(language, word) for word in words]

        def stem(language: str, word: bytes) -> bytes:
            nonlocal stemming
            if (found := stems.get(word)) is None:
                stemming += len(word) * EFFORT_PER_STEMMED_BYTE
                self._effort.expect(stemming)
                found = stem_of(language, word)
                if len(stems) < MAX_KEPT_STEMS:
                    stems[word] = word if found == word else found  # One object for both.
            return found

        definition, now_ms = self._index.definition, self._ctx.now_ms
        try:
            stemmer = stem_all if has_stems else unstemmed
            return extract_for_search(definition, value, now_ms, stemmer, analysed)
        except OversizedError:
            raise LimitError(TOO_LARGE % shown(key)) from None
        finally:
            self._effort.spend(stemming)


def _outermost(prefixes: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the prefixes that start with no other."""
    kept: list[bytes] = []
    for prefix in sorted(prefixes):
        if not (kept and prefix.startswith(kept[-1])):
            kept.append(prefix)
    return tuple(kept)


def _relaxed(condition: Condition) -> Condition:
    """Return a condition that holds for a document if the given one can hold once it has lost some fields."""
    match condition:
        case And(parts):
            return And(tuple(map(_relaxed, parts)))
        case Or(parts):
            return Or(tuple(map(_relaxed, parts)))
        case Proximity(unspaced):
            return _relaxed(unspaced)
        case Not() | Missing():
            return EVERYTHING
        case _:
            return condition
