"""Holds millions of short items in encoded chunks, in a fraction of the memory of one object for each."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice

import msgspec

from comity.store.values.node import ENTRY_BYTES

CHUNK_ITEMS = 4096

_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True)
class Packer[Item]:
    """Encodes and decodes lists of one type of item."""

    decode: Callable[[bytes], list[Item]]
    size_of: Callable[[list[Item]], int]
    """Returns the total bytes of items."""

    def pack(self, items: list[Item], size_bytes: int | None = None) -> bytes | list[Item]:
        """Encode items, unless they are so long that a copy would cost more than it saves."""
        size_bytes = self.size_of(items) if size_bytes is None else size_bytes
        return _encode(items) if size_bytes <= ENTRY_BYTES * len(items) else items

    def unpack(self, chunk: bytes | list[Item]) -> list[Item]:
        """Reverse `pack`. Do not modify the result."""
        return self.decode(chunk) if isinstance(chunk, bytes) else chunk


STRINGS: Packer[bytes] = Packer(
    msgspec.msgpack.Decoder(list[bytes]).decode, lambda items: sum(map(len, items))
)


class PackedList[Item]:
    """An immutable series of items that can be iterated over. All but the last few are packed."""

    __slots__ = ("_chunks", "_packer", "_tail", "_total", "size_bytes")

    def __init__(self, items: Iterable[Item], packer: Packer[Item]) -> None:
        self._packer, rest = packer, iter(items)
        self._chunks: list[bytes | list[Item]] = []
        self.size_bytes = 0
        """The total bytes of the items."""
        while len(some := list(islice(rest, CHUNK_ITEMS))) == CHUNK_ITEMS:
            self.size_bytes += (size_bytes := packer.size_of(some))
            self._chunks.append(packer.pack(some, size_bytes))
        self.size_bytes += packer.size_of(some)
        self._tail = some
        self._total = CHUNK_ITEMS * len(self._chunks) + len(some)

    def __len__(self) -> int:
        return self._total

    def __iter__(self) -> Iterator[Item]:
        return chain(chain.from_iterable(map(self._packer.unpack, self._chunks)), self._tail)

    def __reversed__(self) -> Iterator[Item]:
        lists = chain([self._tail], map(self._packer.unpack, reversed(self._chunks)))
        return chain.from_iterable(reversed(some) for some in lists)
