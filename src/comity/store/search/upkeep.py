"""Brings one index up to date with changed keys. Every replica does this in the log.

Hashes change in place, so a document's old entries follow from what `ShardIndex.documents` holds of it.
Expired keys and fields are indexed until they are reclaimed, so that the index does not depend on the time.

Work is measured in visits, the unit of `ReplicatedLimits.visited_per_entry`. It decides where log entries and
steps of background indexing end, so the constants here are part of the cluster format.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, compress
from math import inf
from operator import not_
from typing import Any, NamedTuple

import msgspec

from comity.store.engines.layout import VALUE, Cell
from comity.store.search.extraction import Extracted, covers, extract_from, may_be_document
from comity.store.search.limits import (
    MAX_DOCUMENT_KEY_BYTES,
    MAX_DOCUMENT_TERMS,
    MAX_INDEXED_BYTES,
    MAX_TERM_BYTES,
)
from comity.store.search.ranking.frequencies import frequencies_of, text_weights
from comity.store.search.ranking.postings import postings_of
from comity.store.search.sources import Source, TooMuchWork, source_of
from comity.store.search.terms import prefixes_of, split_text
from comity.store.search.text.stems import stem_of, stems_in
from comity.store.state.index_definition import Definition
from comity.store.state.probe_keys import is_probe_key
from comity.store.state.shard_index import Indexed, ShardIndex, decode_indexed
from comity.store.types.large_sort import large_sorted
from comity.store.values.rows import encode
from comity.store.values.tree import Tree, is_dense
from comity.store.values.value import Value

MAX_STORED_SORT_BYTES = 128
"""A search reads a longer sort value from the document."""

DOCUMENT_VISITS = 16
TERM_VISITS = 4
BYTES_PER_VISIT = 32
PATH_VISITS_PER_VISIT = 8
VISITS_PER_STEMMED_BYTE = 1

MAX_PENDING_TERMS = 20_000
"""More changed entries than this are written before the end of the log entry, to bound their memory."""
WINDOW_TERMS = 32
"""Changed entries are written in windows of this many, each as a batch if its entries are close together."""
WINDOW_WORDS = 1024
"""The changed entries of `ShardIndex.words` that are written at a time."""
LARGE_VALUE_BYTES = 16 << 10
BYTES_PER_ELEMENT = 16
"""Indexing a larger value is announced as work on this many times fewer elements; see `Rows.on_progress`."""
OLD_BYTES_PER_VISIT, JSON_BYTES_PER_VISIT = 2, 8
"""What a document's old record and its JSON text are assumed to cost, before they have been read."""

MAX_MOVED_RECORD_BYTES = 32 << 10
"""A document with a longer record is deferred, instead of having its words moved within a log entry."""


class _Entries(NamedTuple):
    """The prefixes of one document's entries. Indexes share them, so they must not be changed."""

    terms: set[bytes]
    ranking: set[bytes]
    """Those in `ShardIndex.terms` that exist only for ranking."""
    words: dict[bytes, int]
    length: int


_NO_ENTRIES = _Entries(set(), set(), {}, 0)


class _Reading(NamedTuple):
    """What an index takes from a document, and the work of finding that."""

    found: Extracted | None
    source_visits: int
    stemmed_bytes: int


class SharedAnalysis:
    """What indexes have computed of the latest document, for the next index. It changes no result, nor the
    work that is counted. The document must not change between two calls of `forget_document`.
    """

    def __init__(self) -> None:
        self.stems: dict[bytes, bytes] = {}
        self.reading: _Reading | None = None
        self.entries: dict[tuple[bytes, bool], _Entries] = {}
        """By record and `ShardIndex.has_moved`, like `reading` only for indexes with the latest schema."""
        self._key, self._language = b"", ""
        self._schema: object = None

    def turn_to(self, key: bytes, definition: Definition) -> None:
        """Forget what does not hold for this key and index."""
        if (key, definition.language) != (self._key, self._language):
            self._key, self._language, self.stems, self._schema = key, definition.language, {}, None
        schema = msgspec.structs.replace(definition, number=0, name=b"", prefixes=(), arguments=())
        if schema != self._schema:
            self._schema, self.reading, self.entries = schema, None, {}

    def forget_document(self) -> None:
        """Keep only the stems, because the document may have changed."""
        self._schema = None


class Upkeep:
    """Updates an index. Its terms are current only after `finish`."""

    __slots__ = (
        "_added",
        "_analysis",
        "_charged_weight",
        "_is_hidden",
        "_on_failure",
        "_postings",
        "_removed",
        "_stemmed_bytes",
        "_weights",
        "index",
    )

    def __init__(
        self,
        index: ShardIndex,
        on_failure: Callable[[Exception], None],
        is_hidden: Callable[[bytes], bool] = is_probe_key,
        analysis: SharedAnalysis | None = None,
    ) -> None:
        """`on_failure` receives each unexpected exception in reading a document, and may raise it."""
        self.index, self._analysis = index, analysis
        self._on_failure, self._is_hidden = on_failure, is_hidden
        self._added: set[bytes] = set()
        self._removed: set[bytes] = set()
        self._postings: dict[bytes, int | None] = {}
        """The pending entries of `ShardIndex.words`. None removes one."""
        self._charged_weight = index.weight
        self._stemmed_bytes = 0
        self._weights = text_weights(index.definition)

    def update(self, key: bytes, cell: Cell, before: bytes | Value | None, max_visits: float = inf) -> int:
        """Make the index agree with a key's record, and return the work done. `before` is a value of the type
        that the key had when the index last agreed with it.

        Raise `TooMuchWork`, and change nothing, if the work may far exceed `max_visits`.
        """
        may_be_indexed = before is not None and covers(self.index.definition, key, before)
        return self._update(key, cell, may_be_indexed, max_visits)

    def refresh(self, key: bytes, cell: Cell) -> int:
        """Like `update`, whatever the key was before. This also moves a key at which `move_words` stopped."""
        is_next = self.index.words is not None and key == self.index.unmoved_from
        return (self._move(key) if is_next else 0) + self._update(key, cell, True, inf)

    def move_words(self, max_visits: int) -> tuple[int, bytes | None]:
        """Move the words of the next documents to `ShardIndex.words`. Return the work done, and the key of a
        large document that has to be deferred, if any.
        """
        index, documents, work = self.index, self.index.documents, 0
        index.is_unflushed = True
        for position in range(documents.rank(index.unmoved_from or b""), len(documents)):
            key, record = documents.at(position)
            index.unmoved_from = key
            if work >= max_visits:
                return work, None
            if len(record) * (1 + len(key) // (TERM_VISITS * BYTES_PER_VISIT)) > MAX_MOVED_RECORD_BYTES:
                return work, key
            work += self._move(key)
        index.unmoved_from = None
        return work, None

    def _move(self, key: bytes) -> int:
        record = self.index.documents.get(key)
        old = self._stored_entries(key, record)
        self.index.unmoved_from, self.index.is_unflushed = key + b"\0", True
        return DOCUMENT_VISITS + self._replace_entries(key, record, old, self._stored_entries(key, record))

    def _update(self, key: bytes, cell: Cell, may_be_indexed: bool, max_visits: float) -> int:
        index, definition, value = self.index, self.index.definition, cell[VALUE]
        old_tree = old_record = None
        if may_be_indexed:
            old_tree = index.documents
            if (old_record := old_tree.get(key)) is None:
                old_record = (old_tree := index.failed).get(key)
        max_visits /= 1 + len(key) // (TERM_VISITS * BYTES_PER_VISIT)  # Each term repeats the key.
        if (max_visits := max_visits - len(old_record or b"") // OLD_BYTES_PER_VISIT) < 0:
            raise TooMuchWork
        if value is not None and covers(definition, key, value) and not self._is_hidden(key):
            return self._put(key, cell, old_tree, old_record, max_visits)
        if old_tree is None or old_record is None:
            return 1
        old_tree.drop(key)
        for field in index.vectors:
            self._set_vector(field, key, None)
        return self._replace_entries(key, old_record, self._stored_entries(key, old_record), _NO_ENTRIES)

    def _put(
        self, key: bytes, cell: Cell, old_tree: Tree | None, old_record: bytes | None, max_visits: float
    ) -> int:
        index, definition = self.index, self.index.definition
        value, _, expires_ms = cell
        # A whole JSON document is decoded. The size of a hash is an estimate that replicas may differ in.
        read_bytes = value.rows.content_bytes if definition.on == "JSON" else 0
        if read_bytes // JSON_BYTES_PER_VISIT > max_visits:
            raise TooMuchWork
        indexed = Indexed(expires_ms, (value.kind.has_field_ttls and value.metadata) or 0, [], [])
        vectors: dict[int, bytes | None] = dict.fromkeys(index.vectors)
        found, source_visits, stemmed_bytes = self._read(key, value, old_record, max_visits)
        if found is not None:
            indexed.values = [*found.values]
            indexed.sort_values = [
                True if isinstance(each, bytes) and len(each) > MAX_STORED_SORT_BYTES else each
                for each in found.sort_values
            ]
            for field in vectors:
                if isinstance(vector := found.values[field], bytes):
                    vectors[field], indexed.values[field] = vector, b""
                    read_bytes += len(vector)
        record = encode(indexed)
        # Count the reading too: a large document may produce few index entries, or none.
        work = DOCUMENT_VISITS + max((read_bytes + len(record)) // BYTES_PER_VISIT, source_visits)
        work += stemmed_bytes * VISITS_PER_STEMMED_BYTE
        if record != old_record:
            entries = self._shared_entries(key, indexed, record)
            count = len(entries.terms) + len(entries.words)
            if (
                count > MAX_DOCUMENT_TERMS
                or count * len(key) > MAX_DOCUMENT_KEY_BYTES
                or (len(record) > MAX_TERM_BYTES and _longest_term(entries) > MAX_TERM_BYTES)
            ):
                indexed.values, indexed.sort_values, vectors = [], [], dict.fromkeys(vectors)
                record, entries = encode(indexed), self._entries_of(key, indexed)
            tree = index.documents if indexed.values else index.failed
            if old_tree is not None and old_record is not None and old_tree is not tree:
                old_tree.drop(key)
            tree.put(key, record)
            old = self._stored_entries(key, old_record, (indexed, entries))
            work += self._replace_entries(key, old_record, old, entries)
        if not indexed.values:
            self._note_failure(key, value)
        for field, vector in vectors.items():
            self._set_vector(field, key, vector)
        return work

    def _note_failure(self, key: bytes, value: Value) -> None:
        """Let searches read a document that the trees lack, unless it is known to be unsuitable."""
        with suppress(Exception):  # `_extract` has reported it, and searches will.
            if not may_be_document(self.index.definition, value):
                return
        self.index.oversized.keys.add(key)

    def _read(self, key: bytes, value: Value, old_record: bytes | None, max_visits: float) -> _Reading:
        if (shared := self._analysis) is not None:
            shared.turn_to(key, self.index.definition)
            if shared.reading is not None:
                return shared.reading
        source, self._stemmed_bytes = source_of(self.index.definition, value, 0), 0
        source.allowed_visits = max_visits * PATH_VISITS_PER_VISIT
        found = self._extract(value, source, old_record, max_visits)
        visits = source.selected_bytes // BYTES_PER_VISIT + source.visits // PATH_VISITS_PER_VISIT
        reading = _Reading(found, visits, self._stemmed_bytes)
        if shared is not None:
            shared.reading = reading
        return reading

    def _entries_of(self, key: bytes, indexed: Indexed) -> _Entries:
        definition, weights = self.index.definition, self._weights
        if not weights:
            return _NO_ENTRIES._replace(terms=prefixes_of(definition, indexed))
        frequencies, has_moved = frequencies_of(weights, indexed.values), self.index.has_moved(key)
        return _Entries(
            prefixes_of(definition, indexed, weights if has_moved else ()),
            frequencies.prefixes(),
            postings_of(weights, indexed.values, frequencies) if has_moved else {},
            frequencies.length,
        )

    def _shared_entries(self, key: bytes, indexed: Indexed, record: bytes) -> _Entries:
        if (shared := self._analysis) is None:
            return self._entries_of(key, indexed)
        if (form := (record, self.index.has_moved(key))) not in shared.entries:
            shared.entries[form] = self._entries_of(key, indexed)
        return shared.entries[form]

    def _stored_entries(
        self, key: bytes, record: bytes | None, new: tuple[Indexed, _Entries] | None = None
    ) -> _Entries:
        """Return the entries for a record. Those for words are taken from a `new` one with the same texts."""
        if record is None:
            return _NO_ENTRIES
        self._announce(len(record))
        old, weights = decode_indexed(record), self._weights
        if new and new[1].words and old.values and all(old.values[at] == new[0].values[at] for at in weights):
            return new[1]._replace(terms=prefixes_of(self.index.definition, old, weights))
        return self._entries_of(key, old)

    def _extract(
        self, value: Value, source: Source, old_record: bytes | None, max_visits: float
    ) -> Extracted | None:
        definition, size = self.index.definition, value.rows.content_bytes
        if size > LARGE_VALUE_BYTES and definition.on == "HASH":
            select = source_of(definition, value, 0).select
            size = sum([len(data) for field in definition.fields for data in select(field.identifier)])
        if max_visits == inf:
            self._announce(size)
        else:  # The work is short, or is not done.
            self.index.nodes.rows.step()
        known = {} if self._analysis is None else self._analysis.stems
        known.update(self._stored_stems(old_record))
        try:
            return extract_from(definition, source, partial(self._stem, known), max_visits)
        except msgspec.DecodeError:
            return None  # A migration or a transaction stores a large document in parts.
        except Exception as error:  # noqa: BLE001 - a document that stopped one replica would stop all
            self._on_failure(error)
            return None

    def _stored_stems(self, record: bytes | None) -> dict[bytes, bytes]:
        """Return the stems in a document's record, which are much cheaper to read than to compute."""
        definition = self.index.definition
        if record is None or definition.analysis != "redis":
            return {}
        self._announce(len(record))
        fields = zip(definition.fields, decode_indexed(record).values, strict=False)
        return stems_in(
            text for field, texts in fields if texts and definition.stems(field) for text in texts
        )

    def _stem(self, known: dict[bytes, bytes], language: str, words: list[bytes]) -> Iterator[bytes]:
        self._stemmed_bytes += sum(map(len, words))
        step = self.index.nodes.rows.step
        for word in words:
            step()
            if word not in known:
                known[word] = stem_of(language, word)
        return map(known.__getitem__, words)

    def _announce(self, size: int) -> None:
        """Report in advance the work on `size` bytes, so that other nodes do not take it for a failure."""
        if size > LARGE_VALUE_BYTES:
            self.index.nodes.rows.report_progress(min(size, MAX_INDEXED_BYTES) // BYTES_PER_ELEMENT)
        else:
            self.index.nodes.rows.step()

    def _count_words(self, removed: int, added: int) -> None:
        self.index.total_length += added - removed

    def _set_vector(self, field: int, key: bytes, vector: bytes | None) -> None:
        index = self.index
        tree = index.vectors[field]
        if tree.get(key) != vector:
            if vector is None:
                tree.drop(key)
            else:
                tree.put(key, vector)
            index.vector_journals[field].record(key)
            index.is_unflushed = True

    def _replace_entries(self, key: bytes, old_record: bytes | None, old: _Entries, new: _Entries) -> int:
        """Note the entries in which a document differs from its old record, and return the work done."""
        self.index.is_unflushed = True
        self._count_words(old.length, new.length)
        work, prefixes, words = 0, new.terms | new.ranking, new.words
        if old_record is not None:
            old_prefixes = old.terms | old.ranking
            gone, prefixes = old_prefixes - prefixes, prefixes - old_prefixes
            _note(self._removed, self._added, {prefix + key for prefix in gone})
            lost = {prefix + key: None for prefix in old.words.keys() - words.keys()}
            self._postings |= lost
            words = {} if words is old.words else dict(words.items() - old.words.items())
            work = len(old_record) // BYTES_PER_VISIT + TERM_VISITS * (len(gone) + len(lost)) + 1
        _note(self._added, self._removed, {prefix + key for prefix in prefixes})
        self._postings |= {prefix + key: each for prefix, each in words.items()}
        if len(self._added) + len(self._removed) + len(self._postings) > MAX_PENDING_TERMS:
            self._write_pending()
        return work + (TERM_VISITS + len(key) // BYTES_PER_VISIT) * (len(prefixes) + len(words))

    def _write_terms(self) -> None:
        tree, step = self.index.terms, self.index.nodes.rows.step
        removed, added = large_sorted([*self._removed]), large_sorted([*self._added])
        self._removed, self._added = set(), set()
        for start in range(0, len(removed), WINDOW_TERMS):
            tree.remove_all(removed[start : start + WINDOW_TERMS])
            step()
        for start in range(0, len(added), WINDOW_TERMS):
            window = added[start : start + WINDOW_TERMS]
            if tree.is_batch(len(window)) and is_dense(
                len(window), tree.rank(window[-1]) - tree.rank(window[0])
            ):
                tree.put_sorted(window, [])
            else:
                for entry in window:
                    tree.add(entry)
            step()

    def _write_words(self) -> None:
        tree, postings, self._postings = self.index.words, self._postings, {}
        assert tree is not None
        entries = large_sorted([*postings])
        for start in range(0, len(entries), WINDOW_WORDS):
            window = entries[start : start + WINDOW_WORDS]
            values: list[Any] = list(map(postings.__getitem__, window))
            if None in values:
                tree.remove_all(list(compress(window, map(not_, values))))
                window, values = list(compress(window, values)), list(filter(None, values))
            tree.put_scattered(window, values)
            self.index.nodes.rows.step_many(1 + len(window) // WINDOW_TERMS)

    def _write_pending(self) -> None:
        if self._added or self._removed:
            self._write_terms()
        if self._postings:
            self._write_words()

    def finish(self) -> int:
        """Write the pending entries, and return by how much the index's weight has grown since last time."""
        if not self.index.is_unflushed:
            return 0
        self._write_pending()
        before, self._charged_weight = self._charged_weight, self.index.weight
        return self._charged_weight - before


def _longest_term(entries: _Entries) -> int:
    prefixes = chain(entries.terms, entries.words)
    return max([len(split_text(each)[0]) for each in prefixes if len(each) > MAX_TERM_BYTES], default=0)


def _note(pending: set[bytes], opposite: set[bytes], entries: set[bytes]) -> None:
    """Add entries to the pending additions or removals, unless they cancel pending ones of the other kind."""
    if opposite and (cancelled := entries & opposite):
        opposite -= cancelled
        entries -= cancelled
    pending |= entries
