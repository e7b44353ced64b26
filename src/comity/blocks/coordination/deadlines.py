"""What the locks on one store remember for a few seconds, since programs create a `Lock` for each use.

Losing an entry costs only another check, so threads and forks need no mutex.
"""

import weakref
from collections.abc import Hashable

_MIN_CAPACITY = 64


class Deadlines:
    """A time for each key. Those that have passed are dropped as the table grows."""

    def __init__(self) -> None:
        self._ends_s: dict[Hashable, float] = {}
        self._capacity = _MIN_CAPACITY

    def left_s(self, key: Hashable, now_s: float) -> float:
        """Return the time until a deadline, or 0 if there is none."""
        return max(0.0, self._ends_s.get(key, now_s) - now_s)

    def start(self, key: Hashable, now_s: float, duration_s: float) -> None:
        """Set a deadline `duration_s` from now."""
        if len(self._ends_s) >= self._capacity:
            self._ends_s = {each: end_s for each, end_s in self._ends_s.copy().items() if end_s > now_s}
            self._capacity = _MIN_CAPACITY + 2 * len(self._ends_s)
        self._ends_s[key] = now_s + duration_s


_BY_STORE: dict[int, Deadlines] = {}
"""By identity, because a store need not be hashable."""


def deadlines_of(store: object) -> Deadlines | None:
    """Return the table that lasts as long as a store, or None if the store allows no weak reference."""
    if id(store) not in _BY_STORE:
        try:
            weakref.finalize(store, _BY_STORE.pop, id(store), None)
        except TypeError:
            return None
    return _BY_STORE.setdefault(id(store), Deadlines())
