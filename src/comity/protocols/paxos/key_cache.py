"""What is known of the keys used lately, as far as there is room."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Generic, TypeVar

T = TypeVar("T")


class KeyCache(Generic[T]):
    """By key, what was noted last. What is older goes half of it at once, and costs nothing until then: an
    ordered dictionary of this size now and then stops to arrange itself anew, for tens of milliseconds."""

    __slots__ = ("_new", "_old", "most")

    def __init__(self, most: int) -> None:
        self.most = most
        self._new: dict[bytes, T] = {}
        self._old: dict[bytes, T] = {}

    def __len__(self) -> int:
        return len(self._new) + len(self._old)

    def get(self, key: bytes) -> T | None:
        """What is known of a key."""
        found = self._new.get(key)
        return self._old.get(key) if found is None else found

    def pop(self, key: bytes) -> T | None:
        """The same, and it is known no more."""
        old = self._old.pop(key, None)
        found = self._new.pop(key, None)
        return old if found is None else found

    def put(self, key: bytes, known: T) -> None:
        """Note it, in the place of what was known."""
        self._new[key] = known
        if len(self._new) >= self.most // 2:
            self._old, self._new = self._new, {}

    def clear(self) -> None:
        """Know nothing."""
        self._old, self._new = {}, {}

    def latest(self, count: int) -> Iterator[tuple[bytes, T]]:
        """Some of what was noted last."""
        return islice(reversed(self._new.items()), count)
