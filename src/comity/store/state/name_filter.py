"""Tests the names of keys against a pattern, so that a walk need not decode the records of the others."""

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache

from comity.store.compat.glob import MAX_COMPARISONS, longest_literal, matcher
from comity.store.engines.layout import HASH_BYTES, Cell
from comity.store.errors import CommandError


@lru_cache(maxsize=256)
def _literal_search(pattern: bytes) -> tuple[bytes, Callable[[bytes], object]]:
    literal = longest_literal(pattern)
    return literal, re.compile(re.escape(literal)).search


class NameFilter:
    """Keeps the keys that a pattern matches. `matches` replaces the pattern's plain `matcher`.

    It raises no error if the pattern is too expensive for a key, because that key may have expired.
    """

    def __init__(self, pattern: bytes, matches: Callable[[bytes], object | None] | None = None) -> None:
        self._matches = matches or matcher(pattern)
        self._literal, self.has_literal = _literal_search(pattern)
        """`has_literal` is a quick test that every matching name passes, also with a prefix."""
        self.is_exact = True
        """False once keys were kept that could not be tested. The caller must then test what it gets."""

    def select_one(self, place: bytes) -> object | None:
        """Return a true value if (key hash + key) is kept."""
        try:
            return self._matches(place[HASH_BYTES:])
        except CommandError:
            self.is_exact = False
            return True

    def select(self, items: Collection[bytes], name_at: int = HASH_BYTES) -> list[bytes]:
        """Return the items that are kept. Each has a key's name from the offset `name_at` on."""
        # Looking for the pattern's literal part is several times faster than matching.
        if self._literal and len(joined := b"".join(items)) <= MAX_COMPARISONS:
            if self._literal not in joined:
                return []
            items = list(filter(self.has_literal, items))
        matches = self._matches
        try:
            return [item for item in items if matches(item[name_at:])]
        except CommandError:
            self.is_exact = False
            return list(items)

    def select_from(self, walk: Iterable[tuple[bytes, Cell]], end: int) -> Iterator[tuple[bytes, Cell]]:
        """Filter a walk without reading ahead, up to the hash `end` unless that is 0."""
        last = end.to_bytes(HASH_BYTES)
        return (each for each in walk if (not end or each[0] < last) and self.select_one(each[0]))
