"""Finds the subscribed patterns that match a channel, without trying them all."""

from collections.abc import Callable
from functools import cache

from comity.store.compat.glob import MAX_PATTERN_BYTES, literal_prefix, literal_suffix, matcher
from comity.store.errors import CommandError
from comity.store.state.prefix_map import PrefixMap

Matcher = Callable[[bytes], object | None]


class PatternIndex:
    """A set of glob patterns. Only those whose literal start and end fit a channel are compared with it."""

    def __init__(self) -> None:
        self._by_start: PrefixMap[PrefixMap[dict[bytes, tuple[int, Matcher]]]] = PrefixMap()
        """Each pattern's sequence number and compiled form, by its start and then by its reversed end."""
        self._sequence = 0
        self._last: tuple[bytes | None, tuple[bytes, ...]] = None, ()
        """The last channel and its patterns. A PUBLISH asks twice, and channels repeat."""

    def add(self, pattern: bytes) -> None:
        """Add a pattern that is not in the set. Raise `CommandError` if it is too long."""
        start, end = literal_prefix(pattern), literal_suffix(pattern)
        is_plain = pattern == b"%b*%b" % (start, end) and len(pattern) <= MAX_PATTERN_BYTES
        compiled = _at_least(len(start) + len(end)) if is_plain else matcher(pattern)
        self._sequence += 1
        self._last = None, ()
        by_end = self._by_start.setdefault(start, PrefixMap())
        by_end.setdefault(end[::-1], {})[pattern] = self._sequence, compiled

    def remove(self, pattern: bytes) -> None:
        """Remove a pattern that is in the set."""
        start, end = literal_prefix(pattern), literal_suffix(pattern)[::-1]
        by_end, self._last = self._by_start[start], (None, ())
        del by_end[end][pattern]
        if not by_end[end]:
            del by_end[end]
        if not by_end:
            del self._by_start[start]

    def matching(self, channel: bytes) -> list[bytes]:
        """Return the patterns that match a channel, oldest first."""
        if channel != self._last[0]:
            self._last = channel, self._find(channel)
        return [*self._last[1]]

    def _find(self, channel: bytes) -> tuple[bytes, ...]:
        found = []
        for start in self._by_start.prefixes_of(channel):
            by_end = self._by_start[start]
            for end in by_end.prefixes_of(channel[::-1]):
                for pattern, (sequence, compiled) in by_end[end].items():
                    if _matches(compiled, channel):
                        found.append((sequence, pattern))
        return tuple([pattern for _, pattern in sorted(found)])


@cache
def _at_least(size: int) -> Matcher:
    """Return the matcher for one star between a start and an end that fit. They only must not overlap."""
    return lambda channel: len(channel) >= size


def _matches(pattern: Matcher, channel: bytes) -> bool:
    """Return whether a channel matches a compiled pattern. A match that exceeds its work limit fails."""
    try:
        return bool(pattern(channel))
    except CommandError:
        return False
