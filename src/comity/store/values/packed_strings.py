"""A long series of strings that takes a fraction of the memory of one object for each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice

import msgspec

from comity.store.values.node import ENTRY_BYTES

CHUNK_STRINGS = 1 << 14

Chunk = bytes | list[bytes]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[bytes]).decode


def pack(strings: list[bytes]) -> Chunk:
    """Encode strings, unless they are so long that a copy would cost more than it saves."""
    return _encode(strings) if sum(map(len, strings)) <= ENTRY_BYTES * len(strings) else strings


def unpack(chunk: Chunk) -> list[bytes]:
    """Reverse `pack`. Do not modify the result."""
    return _decode(chunk) if isinstance(chunk, bytes) else chunk


class PackedStrings:
    """Strings that can be appended and iterated over. All but the last few are kept in packed chunks."""

    __slots__ = ("_chunks", "_packed_count", "_tail")

    def __init__(self, strings: Iterable[bytes] = ()) -> None:
        self._chunks: list[Chunk] = []
        self._packed_count = 0
        self._tail: list[bytes] = []
        self.extend(strings)

    def extend(self, strings: Iterable[bytes]) -> None:
        """Append strings."""
        rest = iter(strings)
        while True:
            self._tail += islice(rest, CHUNK_STRINGS - len(self._tail))
            if len(self._tail) < CHUNK_STRINGS:
                return
            self._chunks.append(pack(self._tail))
            self._packed_count += CHUNK_STRINGS
            self._tail = []

    def __len__(self) -> int:
        return self._packed_count + len(self._tail)

    def __iter__(self) -> Iterator[bytes]:
        return chain(chain.from_iterable(map(unpack, self._chunks)), self._tail)
