"""The keys that a group has created since a flush, in the order of scans."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import add

from xxhash import xxh3_64_digest

from comity.store.engines import layout


class CreatedKeys:
    """Keys created since a flush, which scans must merge with the engine's keys.

    They are bucketed by the first byte of their hash and sorted lazily, one bucket at a time, because sorting
    them all at once would stall the event loop. Until then a bucket has no objects of its own.
    """

    __slots__ = ("_sorted", "_unsorted")

    def __init__(self) -> None:
        self._unsorted: defaultdict[int, list[bytes]] = defaultdict(list)
        """The keys that no scan has reached."""
        self._sorted: dict[int, list[bytes]] = {}
        """The other keys, each as xxh3_64(key) || key."""

    def add(self, key: bytes) -> None:
        """Record a newly created key. Duplicates are allowed."""
        self._unsorted[xxh3_64_digest(key)[0]].append(key)

    def add_all(self, keys: Iterable[bytes], hashes: Iterable[bytes]) -> None:
        """Record newly created keys whose hashes are known."""
        buckets = self._unsorted
        for key, digest in zip(keys, hashes, strict=True):
            buckets[digest[0]].append(key)

    def discard(self, place: bytes) -> None:
        """Forget a deleted key that `hashed_keys_from` has just yielded, so that later scans skip it."""
        if part := self._sorted.get(place[0]):
            at = bisect_left(part, place)
            if part[at : at + 1] == [place]:
                del part[at]
            if not part:
                del self._sorted[place[0]]

    def __bool__(self) -> bool:
        return bool(self._unsorted or self._sorted)

    def joined(self, other: CreatedKeys) -> CreatedKeys:
        """Return an independent collection of the keys of both."""
        both = CreatedKeys()
        for number, part in chain(self._unsorted.items(), other._unsorted.items()):
            both._unsorted[number] += part
        for number, part in chain(self._sorted.items(), other._sorted.items()):
            both._sorted[number] = both._sorted.get(number, []) + part
            both._unsorted.setdefault(number, [])  # This has the bucket sorted again.
        return both

    def hashes(self) -> Iterator[bytes]:
        """Yield the hash of each key in no particular order, possibly repeated or followed by the key."""
        unsorted = map(xxh3_64_digest, chain.from_iterable(self._unsorted.values()))
        return chain(unsorted, *self._sorted.values())

    def highest_hash(self) -> bytes:
        """Return the highest hash of a key, or b"" if there is no key."""
        if not self:
            return b""
        return self._sorted_bucket(max(chain(self._unsorted, self._sorted)))[-1][: layout.HASH_BYTES]

    def hashed_keys_from(self, start: bytes) -> Iterator[bytes]:
        """Yield xxh3_64(key) || key in order from `start`, possibly with duplicates."""
        return chain.from_iterable(self._sorted_buckets_from(start) if self else ())

    def selected(
        self, start: bytes, end: bytes, select: Callable[[list[bytes], int], list[bytes]]
    ) -> Iterator[bytes]:
        """Like `hashed_keys_from`, up to `end`, but hash and sort only what `select` keeps of each list. Its
        second argument is the offset of the names.
        """
        for number in range(start[0], end[0] + 1):
            if number in self._unsorted or number in self._sorted:
                keys = select(self._unsorted.get(number, []), 0)
                part = select(self._sorted.get(number, []), layout.HASH_BYTES)
                part += map(add, map(xxh3_64_digest, keys), keys)
                yield from sorted([place for place in part if start <= place < end])

    def _sorted_buckets_from(self, start: bytes) -> Iterator[list[bytes]]:
        for number in range(start[0], 256):
            if number in self._unsorted or number in self._sorted:
                part = self._sorted_bucket(number)
                yield part[bisect_left(part, start) :]

    def _sorted_bucket(self, number: int) -> list[bytes]:
        part = self._sorted.setdefault(number, [])
        if (keys := self._unsorted.pop(number, None)) is not None:
            part += map(add, map(xxh3_64_digest, keys), keys)
            part.sort()
        return part
