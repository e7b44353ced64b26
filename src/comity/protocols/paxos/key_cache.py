"""A bounded cache of per-key values."""

from collections.abc import Iterable, Iterator
from itertools import islice

from comity.protocols.paxos.ballots import Ballot


class KeyCache[T]:
    """A two-generation cache that drops its older half when the newer half is full.

    Only writing renews an entry, so the least recently written ones are dropped. An ordered dict of this size
    would pause for tens of milliseconds when it resizes.
    """

    __slots__ = ("_generation_size", "_new", "_old", "capacity")

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._generation_size = capacity // 2
        self._new: dict[bytes, T] = {}
        self._old: dict[bytes, T] = {}

    def __len__(self) -> int:
        return len(self._new) + len(self._old)

    def get(self, key: bytes) -> T | None:
        """Return the cached value of `key`, or None."""
        found = self._new.get(key)
        return self._old.get(key) if found is None else found

    def pop(self, key: bytes) -> T | None:
        """Remove and return the cached value of `key`, or None."""
        return self._new.pop(key, self._old.pop(key, None))

    def put(self, key: bytes, known: T) -> None:
        """Cache a value for `key`, replacing any earlier one."""
        self._new[key] = known
        if len(self._new) >= self._generation_size:
            self._old, self._new = self._new, {}

    def clear(self) -> None:
        self._old, self._new = {}, {}

    def latest(self, count: int) -> Iterator[tuple[bytes, T]]:
        """Return up to `count` items of the newer generation, the last inserted first."""
        return islice(reversed(self._new.items()), count)


class BallotCache(KeyCache[Ballot]):
    """A cache of the highest ballot seen for each key."""

    __slots__ = ()

    def put_highest(self, ballots: Iterable[tuple[bytes, Ballot]]) -> None:
        """For each (key, ballot), cache the ballot, or renew the cached one if that is higher."""
        new, old, size = self._new, self._old, self._generation_size
        for key, ballot in ballots:
            known = new.get(key) or old.get(key, ballot)
            new[key] = max(ballot, known)
            if len(new) >= size:
                self._old, self._new = old, new = new, {}
