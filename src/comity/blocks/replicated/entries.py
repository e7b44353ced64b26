"""The stored form of a replicated object: one stream, whose entries have the IDs EPOCH-0, EPOCH-1 and so on.

EPOCH is the time at which the stream was created, so it tells an object from an earlier one of the same name.
The second number is the entry's *index*. An entry has one field, whose name is the format version and whose
value is one of these records in MessagePack. Entry 0 is the snapshot of the initial state.
"""

from __future__ import annotations

import hashlib

import msgspec

FORMAT = b"1"
WINDOW = 10_000
"""A batch is ignored if its index exceeds its `base` by more than this. A copy can therefore forget a caller
that many entries after its last batch. The number is part of the format.
"""


class Batch(msgspec.Struct, frozen=True, array_like=True, tag="batch"):
    """Calls of one copy, each an encoded (method, arguments, keyword arguments). A retry repeats it."""

    caller: bytes
    sequence: int
    base: int
    """The index that the caller had applied when it built the batch."""
    calls: list[bytes]
    checkpoint: bool
    """Whether the copies are to compare their states after this entry, unless they are already doing so."""


class Vote(msgspec.Struct, frozen=True, array_like=True, tag="vote"):
    """The digest of one copy's snapshot of the checkpoint at `index`."""

    index: int
    caller: bytes
    digest: bytes


class Snapshot(msgspec.Struct, frozen=True, array_like=True, tag="snapshot"):
    """The state after the entry at `index`. The first one for a checkpoint counts, and ends it."""

    index: int
    state: bytes
    callers: dict[bytes, tuple[int, int]]
    """Caller -> the sequence number and the index of its last applied batch."""

    def digest(self) -> bytes:
        """Return a hash of the contents."""
        return hashlib.sha256(encode(self)).digest()[:16]


Entry = Batch | Vote | Snapshot

encode = msgspec.msgpack.encode
_decoder: msgspec.msgpack.Decoder[Entry] = msgspec.msgpack.Decoder(Entry)


def decode(fields: list[bytes]) -> Entry:
    """Decode the fields of a stream entry. Raises `ValueError`."""
    if len(fields) != 2 or fields[0] != FORMAT:
        raise ValueError("it was written by a newer version of comity, or by another program")
    return _decoder.decode(fields[1])


def parse_id(text: bytes) -> tuple[int, int]:
    """Return the epoch and the index in a stream ID."""
    epoch, _, index = text.partition(b"-")
    return int(epoch), int(index)
