"""A Bloom filter of all keys that a group has stored, which spares most engine lookups of new keys.

The engine has a filter in each of its files, so its lookup of a missing key gets slower as it grows. This
filter exists only in memory, and so only for a group that was empty when this process opened it.
"""

from collections.abc import Iterable
from itertools import islice
from operator import itemgetter
from struct import Struct

CACHE_DIVISOR = 8
"""The filter takes at most the group's cache size divided by this."""
BYTES_PER_KEY_AT_ALLOCATION = 128
"""The filter is allocated once the number of created keys times this reaches its size."""
MAX_KEYS_PER_BYTE = 4
"""With this many keys, the filter rules out little more than half of the missing ones."""
KEYS_PER_JOIN = 1024
"""Joining takes about 140 bytes for each part, so the hashes of a large flush are joined in steps."""

_HASH_START, _HASH_STOP = 3, 8
"""The bytes of a key's hash that are used. The keys of a shard may share the first ones."""
_POSITION = Struct("<IB")
"""The number of a byte of the filter, and an index into `_MASKS`."""
_MASKS = [1 << (number & 7) | 1 << (number >> 3 & 7) for number in range(256)]
_used_bytes = itemgetter(slice(_HASH_START, _HASH_STOP))


class KeyFilter:
    """A set of key hashes (xxh3_64) that may also report hashes that were never added."""

    __slots__ = ("_bits", "_count", "_waiting")

    def __init__(self) -> None:
        self._bits = bytearray()
        self._count = 0
        self._waiting = bytearray()
        """The used bytes of the hashes that were added before `_bits` was allocated."""

    @property
    def size_bytes(self) -> int:
        """The size of the filter, which is 0 until it is allocated."""
        return len(self._bits)

    @property
    def is_full(self) -> bool:
        """Whether the filter has too many keys to be worth its memory."""
        return bool(self._bits) and self._count > MAX_KEYS_PER_BYTE * len(self._bits)

    def add_all(self, hashed_keys: Iterable[bytes], cache_bytes: int) -> None:
        """Add keys, each of which starts with its hash. `cache_bytes` is the size of the group's cache."""
        parts = map(_used_bytes, hashed_keys)
        while added := b"".join(islice(parts, KEYS_PER_JOIN)):
            self._count += len(added) // _POSITION.size
            self._waiting += added
        if not self._bits:
            size = max(cache_bytes // CACHE_DIVISOR, 1)
            if self._count * BYTES_PER_KEY_AT_ALLOCATION < size:
                return
            self._bits = bytearray(size)
        bits, size, masks = self._bits, len(self._bits), _MASKS
        for number, mask_number in _POSITION.iter_unpack(self._waiting):
            bits[number % size] |= masks[mask_number]
        self._waiting = bytearray()

    def may_contain(self, key_hash: bytes) -> bool:
        """Return False only if no key with this hash was added."""
        if not self._bits:
            return True
        number, mask_number = _POSITION.unpack_from(key_hash, _HASH_START)
        mask: int = _MASKS[mask_number]
        return bool(self._bits[number % len(self._bits)] & mask == mask)

    def candidates(self, keys: list[bytes], hashes: Iterable[bytes]) -> list[bytes]:
        """Return those of the keys for whose hashes `may_contain` is true."""
        bits, size, masks = self._bits, len(self._bits), _MASKS
        if not size:
            return keys
        positions = _POSITION.iter_unpack(b"".join(map(_used_bytes, hashes)))
        return [
            key
            for key, (number, mask_number) in zip(keys, positions, strict=True)
            if bits[number % size] & masks[mask_number] == masks[mask_number]
        ]
