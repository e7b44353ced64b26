"""A random sample of the written values, which the import reads back."""

from __future__ import annotations

import random
from collections.abc import Iterator

from comity.formats.errors import FormatError
from comity.store.rdb.reading import decode_value
from comity.store.types.streams.dumping import STREAM_RDB_TYPES

SAMPLE_KEYS = 1000
MAX_SAMPLED_VALUE_BYTES = 16 << 10
FOOTER_BYTES = 10


class WrittenSample:
    """The latest payload and expiry time of up to `SAMPLE_KEYS` keys, chosen by reservoir sampling."""

    def __init__(self) -> None:
        self._values: dict[tuple[int, bytes], tuple[int, bytes]] = {}
        self._slots: list[tuple[int, bytes]] = []
        self._candidates = 0

    def offer(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Consider a key that has just been written."""
        if len(dump) > MAX_SAMPLED_VALUE_BYTES:
            return
        self._candidates += 1
        if len(self._slots) < SAMPLE_KEYS:
            self._slots.append((database, key))
        elif (slot := random.randrange(self._candidates)) < SAMPLE_KEYS:
            self._values.pop(self._slots[slot], None)
            self._slots[slot] = database, key
        else:
            return
        self._values[database, key] = expires_ms, dump

    def discard(self, database: int, key: bytes) -> None:
        """Forget a key whose value has changed."""
        self._values.pop((database, key), None)

    def __iter__(self) -> Iterator[tuple[int, bytes, int, bytes]]:
        return ((*name, *value) for name, value in self._values.items())


def canonical_value(dump: bytes | None) -> object:
    """Decode a DUMP payload into a form that does not depend on its encoding. Streams are compared only by
    type.
    """
    if dump is None:
        return None
    if dump[0] in STREAM_RDB_TYPES:
        return "stream"
    try:
        kind, found = decode_value(dump[:-FOOTER_BYTES])
    except FormatError:
        return "stream"  # Only a newer encoding of streams is written by RESTORE but not decoded here.
    if kind == "zset":
        return kind, sorted(zip(found[::2], map(float, found[1::2]), strict=True))
    if kind == "hash":
        return kind, sorted(zip(found[::2], found[1::2], strict=True))
    return kind, sorted(found) if kind == "set" else found
