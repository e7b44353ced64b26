"""The retained events of one group: a record for each log entry that changed keys, and a header.

The engine has the records up to the last flush, and memory has the later ones. What is retained depends only
on the log, because records are trimmed while entries are applied, by replicated time and by their sizes.

A record holds the digest of the positions before it, and its own CRC-32 is the digest of those after it. So
a reader's digest can be checked whenever its next record is retained, and costs no further read.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from struct import Struct
from zlib import crc32

import msgspec

from comity.store.engines import Engine, layout
from comity.store.feed.records import (
    FIRST,
    NEWEST,
    NO_DIGEST,
    OLDEST,
    Entry,
    Event,
    FeedSettings,
    Page,
    StoredEvent,
    decoding_work,
)

RECORD_OVERHEAD_BYTES = 64
"""What a record counts for beyond its length."""
STEP_BYTES = 1 << 20
STEP_RECORDS = 1000
"""One read or trim stops after `STEP_BYTES` or this many records, so that it cannot stall the node."""
IDLE_TRIM_DELAY_MS = 1000
"""An idle group trims this much late, so that it logs at most one entry for that in such a period."""

Writes = list[tuple[bytes, bytes | None]]

_NUMBER = Struct(">Q")
_CHAINED = Struct(">QBI")
"""How a record begins from format 16 on: with its time, `_DIGEST_TAG` and the digest before it."""
_DIGEST_TAG = 0xCE
"""Marks a 32-bit number in msgpack. An earlier record has the array of its events in this place."""
_encode = msgspec.msgpack.Encoder().encode
_decode_events = msgspec.msgpack.Decoder(list[StoredEvent]).decode


class _Header(msgspec.Struct, array_like=True):
    settings: FeedSettings = FeedSettings()
    start_index: int = 0
    trimmed_through: int = 0
    last_index: int = 0
    retained_bytes: int = 0
    rewind: tuple[int, int] = (0, 0)
    last_digest: int = NO_DIGEST


_decode_header = msgspec.msgpack.Decoder(_Header).decode


def _is_chained(record: bytes) -> bool:
    return record[_NUMBER.size] == _DIGEST_TAG


def _digest_of(data: bytes) -> int:
    return crc32(data) or NO_DIGEST + 1


def _digest_before(record: bytes) -> int:
    return int(_CHAINED.unpack_from(record)[2]) if _is_chained(record) else NO_DIGEST


def _digest_after(record: bytes) -> int:
    return _digest_of(record) if _is_chained(record) else NO_DIGEST


class FeedLog:
    """A group's events after the position `trimmed_through`, up to the position `last_index`."""

    def __init__(
        self, engine: Engine, prefix: bytes, may_be_stored: bool, expect: Callable[[int], None]
    ) -> None:
        """`expect` is the group's `Rows.expect`."""
        self._engine, self._expect = engine, expect
        self._family = layout.family_prefix(prefix, layout.FAMILY_FEED)
        data = engine.get(self._family) if may_be_stored else None
        header = _Header() if data is None else _decode_header(data)
        self.settings = header.settings
        self._start_index = header.start_index
        self.trimmed_through = header.trimmed_through
        self.last_index = header.last_index
        self.last_digest = header.last_digest
        """The digest of the position `last_index`."""
        self.retained_bytes = header.retained_bytes
        self._rewind = header.rewind
        """The log index at which the clock was last moved back, and the time to which."""
        self.unflushed_bytes = 0
        self._stored_through = self._flushing_through = header.last_index
        self._indexes: list[int] = []
        self._records: list[bytes] = []
        """With `_indexes`, the records after `_stored_through`."""
        self._oldest: deque[tuple[int, int, int]] = deque()
        """The (index, time, size) of the first few retained records."""
        self._trimmed_indexes: list[int] = []
        """The records that were trimmed since the last flush began."""
        self._must_clear = False

    # -- applying entries

    def configure(self, settings: FeedSettings, index: int, time_ms: int, has_digests: bool) -> None:
        """Adopt settings at the end of the log entry `index`, whose format may have digests."""
        if settings.epoch != self.settings.epoch:
            self._start_index = self.trimmed_through = self.last_index = index
            self.last_digest = _digest_of(_encode((index, time_ms))) if has_digests else NO_DIGEST
            self.retained_bytes = self.unflushed_bytes = 0
            self._indexes, self._records, self._trimmed_indexes = [], [], []
            self._oldest.clear()
            self._must_clear = bool(self._must_clear or self.settings.epoch)
        self.settings = settings

    def append(self, index: int, time_ms: int, events: list[StoredEvent], has_digests: bool) -> int:
        """Add the record of a log entry, and return its size. Digests continue once they have begun, even
        if a new leader logs an entry before it has learned of the format.
        """
        if has_digests or self.last_digest != NO_DIGEST:
            record = _CHAINED.pack(time_ms, _DIGEST_TAG, self.last_digest) + _encode(events)
            self.last_digest = _digest_of(record)
        else:
            record = _NUMBER.pack(time_ms) + _encode(events)
        self._indexes.append(index)
        self._records.append(record)
        self.last_index = index
        size = len(record) + RECORD_OVERHEAD_BYTES
        self.retained_bytes += size
        self.unflushed_bytes += size
        return size

    def on_rewind(self, index: int, to_ms: int) -> None:
        """Count the age of earlier records from `to_ms` at the latest, since their times may be far ahead."""
        self._rewind = index, to_ms
        self._oldest.clear()

    def trim(self, now_ms: int, added_bytes: int) -> None:
        """Drop a bounded number of records that are too old or exceed the size limit. The newest record may
        exceed it, so that a reader who keeps up loses nothing.
        """
        until_ms, room = now_ms - self.settings.retention_ms, STEP_BYTES + added_bytes
        for _ in range(STEP_RECORDS + added_bytes // RECORD_OVERHEAD_BYTES):
            if not self.retained_bytes or room <= 0:
                return
            index, time_ms, size = self._first()
            if time_ms > until_ms and not self._is_too_large(index):
                return
            self._oldest.popleft()
            self._trimmed_indexes.append(index)
            self.trimmed_through = index
            self.retained_bytes -= size
            room -= size

    def _is_too_large(self, first_index: int) -> bool:
        return self.retained_bytes > self.settings.max_bytes and first_index < self.last_index

    def _first(self) -> tuple[int, int, int]:
        """Return the (index, time, size) of the oldest record, which must exist."""
        if not self._oldest:
            rewound_at, rewound_ms = self._rewind
            for index, record in self._step_after(self.trimmed_through):
                (time_ms,) = _NUMBER.unpack_from(record)
                if index < rewound_at:
                    time_ms = min(time_ms, rewound_ms)
                self._oldest.append((index, time_ms, len(record) + RECORD_OVERHEAD_BYTES))
        return self._oldest[0]

    # -- reading

    def oldest_ms(self) -> int | None:
        """Return the replicated time of the oldest retained event, or None."""
        return self._first()[1] if self.retained_bytes else None

    def next_trim_ms(self) -> int | None:
        """Return the time at which an idle group needs a log entry in order to trim, or None."""
        if not self.retained_bytes:
            return None
        index, time_ms, _ = self._first()
        return time_ms + (0 if self._is_too_large(index) else self.settings.retention_ms + IDLE_TRIM_DELAY_MS)

    def read(self, after: int, prefix: bytes, count: int) -> tuple[Page, int]:
        """Return a page of the events after a position, and the number of events examined. The page ends with
        the entry that brings it to `count` events.
        """
        epoch = self.settings.epoch
        named = {FIRST: self._start_index, OLDEST: self.trimmed_through, NEWEST: self.last_index}
        position = named.get(after, after)
        if position < self.trimmed_through:
            return Page(epoch, True, position, False, []), 0
        if position > self.last_index:
            return Page(epoch, True, position, False, [], self.last_digest), 0
        entries, examined, start_digest, record = [], 0, self.last_digest, b""
        for step, (index, record) in enumerate(self._step_after(position)):
            position = index
            if not step:
                start_digest = _digest_before(record)
            self._expect(decoding_work(record))
            stored = _decode_events(memoryview(record)[(_CHAINED if _is_chained(record) else _NUMBER).size :])
            examined += len(stored)
            events = [
                Event(ordinal, *event)
                for ordinal, event in enumerate(stored)
                if event[1] is None or event[1].startswith(prefix)
            ]
            if events:
                entries.append(Entry(index, _NUMBER.unpack_from(record)[0], events, _digest_before(record)))
                if (count := count - len(events)) <= 0:
                    break
        is_at_end = position == self.last_index
        digest = self.last_digest if is_at_end else _digest_after(record)
        return Page(epoch, False, position, is_at_end, entries, start_digest, digest), examined

    def _step_after(self, position: int) -> Iterator[tuple[int, bytes]]:
        room = STEP_BYTES
        for index, record in islice(self.records_after(position), STEP_RECORDS):
            yield index, record
            if (room := room - len(record)) <= 0:
                return

    def records_after(self, position: int) -> Iterator[tuple[int, bytes]]:
        """Yield the (index, record) pairs after a position, which must be at least `trimmed_through`."""
        if position < self._stored_through:
            skip = len(self._family)
            for key, record in self._engine.scan(
                self._key(position + 1), self._key(self._stored_through + 1)
            ):
                yield int.from_bytes(key[skip:]), record
        for at in range(bisect_right(self._indexes, position), len(self._indexes)):
            yield self._indexes[at], self._records[at]

    def _key(self, index: int) -> bytes:
        return self._family + _NUMBER.pack(index)

    # -- flushing

    def header(self) -> bytes:
        """Return the encoded header, or b"" if the group has never had a feed."""
        header = _Header(
            self.settings,
            self._start_index,
            self.trimmed_through,
            self.last_index,
            self.retained_bytes,
            self._rewind,
            self.last_digest,
        )
        if header == _Header():
            return b""
        # Scrubs compare these bytes with those of earlier releases, which end before the digest.
        return _encode(msgspec.structs.astuple(header)[:-1] if self.last_digest == NO_DIGEST else header)

    def begin_flush(self) -> tuple[Writes, list[tuple[bytes, bytes]]]:
        """Return the engine writes of a flush, and the ranges that it must clear first."""
        if not (header := self.header()):
            return [], []
        stored = self._trimmed_indexes[: bisect_right(self._trimmed_indexes, self._stored_through)]
        first = bisect_right(self._indexes, self.trimmed_through)
        writes: Writes = [(self._family, header)]
        writes += [(self._key(index), None) for index in stored]
        writes += zip(map(self._key, self._indexes[first:]), self._records[first:], strict=True)
        clears = [(self._key(0), self._key(self.trimmed_through + 1))] if self._must_clear else []
        self._trimmed_indexes, self._must_clear = [], False
        self._flushing_through, self.unflushed_bytes = self.last_index, 0
        return writes, clears

    def end_flush(self) -> None:
        """Release the records that the flush has written."""
        self._stored_through = self._flushing_through
        count = bisect_right(self._indexes, self._stored_through)
        del self._indexes[:count], self._records[:count]
