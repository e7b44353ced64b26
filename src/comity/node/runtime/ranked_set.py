"""A priority queue from which any item can be removed, for the deadlines and turns of waiting clients."""

from bisect import bisect_left, insort
from collections.abc import Hashable

from comity.replica import NEVER


class RankedSet[T: Hashable]:
    """Items in the order of their ranks, such as times, and then of their insertion.

    Unlike a heap, the sorted list releases a removed item at once. Shifting its entries takes microseconds.
    """

    __slots__ = ("_entries", "_places", "_sequence")

    def __init__(self) -> None:
        self._entries: list[tuple[int, int, T]] = []
        self._places: dict[T, tuple[int, int]] = {}
        self._sequence = 0

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, item: T) -> bool:
        return item in self._places

    @property
    def lowest_rank(self) -> int:
        """The rank of the first item, or `NEVER` if there is none."""
        return self._entries[0][0] if self._entries else NEVER

    def put(self, item: T, rank: int) -> None:
        """Add an item, or change its rank."""
        self.discard(item)
        self._sequence += 1
        self._places[item] = rank, self._sequence
        insort(self._entries, (rank, self._sequence, item))

    def discard(self, item: T) -> None:
        """Remove an item if it is present."""
        if (place := self._places.pop(item, None)) is not None:
            del self._entries[bisect_left(self._entries, place)]

    def first(self, count: int) -> list[T]:
        """Return the first `count` items."""
        return [item for _, _, item in self._entries[:count]]

    def up_to(self, rank: int) -> list[T]:
        """Return the items whose rank is at most `rank`."""
        return self.first(bisect_left(self._entries, (rank + 1,)))
