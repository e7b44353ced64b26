"""A second reader of the WAL, which keeps what a Raft replica has made durable.

It sees each frame once, when the frame becomes durable. So it still knows what deleted segments held.
"""

import struct
from collections.abc import Iterator
from typing import Any

import msgspec

from comity.store.engines.encrypted import RowCipher

HARD_STATE, ENTRY, BASE = 1, 2, 3
"""The tags of Raft's records."""
HEADER = struct.Struct(">4xIQ8x")
"""The length of a frame's body, and its sequence number."""
UNMASKED, ENCRYPTED = 0xF0, 0xC1

Record = tuple[int, int, bytes]
"""(group, log index or 0, data)"""
StoredEntry = tuple[int, int, bytes, int]
"""(term, kind, payload, frame that holds it)"""

_decode: Any = msgspec.msgpack.Decoder().decode


def frames_in(segment: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the sequence number and the bytes of each frame of an intact segment."""
    start = 0
    while start + HEADER.size <= len(segment):
        length, sequence = HEADER.unpack_from(segment, start)
        yield sequence, segment[start : start + HEADER.size + length]
        start += HEADER.size + length


def records_in(sequence: int, frame: bytes, cipher: RowCipher | None) -> list[Record]:
    """Return the records of a frame."""
    body = frame[HEADER.size : -1]
    if frame[-1] != UNMASKED:
        mask = (frame[-1] - UNMASKED) * 0x11
        body = body.translate(bytes(byte ^ mask for byte in range(256)))
    if cipher is not None and body[0] == ENCRYPTED:
        body = cipher.decrypt(body, b"frame %d" % sequence)
    records: list[Record] = _decode(body)
    return records


class StoredLog:
    """The durable term, vote and log of one replica. The log has the indexes in (base, last]."""

    def __init__(self) -> None:
        self.term = self.vote = self.base = self.base_term = self.last = 0
        self.hard_state_frame = 0
        """The last frame that holds the term and the vote."""
        self.entries: dict[int, StoredEntry] = {}
        self.replaced: list[tuple[int, int]] = []
        """The (index, term) of the entries that later records have removed. The caller empties it."""

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the log does not have it."""
        if index == self.base:
            return self.base_term
        entry = self.entries.get(index)
        return None if entry is None else entry[0]

    def add(self, frame: int, index: int, data: bytes) -> None:
        """Take in a record of the frame with that sequence number."""
        fields = _decode(data)
        tag = fields[0]
        if tag == ENTRY:
            if index > self.base:
                if index <= self.last:
                    self._truncate(index)
                self.entries[index], self.last = (fields[1], fields[2], fields[3], frame), index
        elif tag == HARD_STATE:
            self.term, self.vote, self.hard_state_frame = fields[1], fields[2], frame
        elif tag == BASE and fields[1] > self.base:
            self._compact(fields[1], fields[2])

    def _truncate(self, first: int) -> None:
        for index in range(first, self.last + 1):
            if entry := self.entries.pop(index, None):
                self.replaced.append((index, entry[0]))
        self.last = first - 1

    def _compact(self, base: int, term: int) -> None:
        if self.term_at(base) not in (term, None):  # A snapshot contradicts the log.
            self._truncate(base)
        self.entries = {index: entry for index, entry in self.entries.items() if index > base}
        self.base, self.base_term, self.last = base, term, max(self.last, base)
