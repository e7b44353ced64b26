r"""Redis's glob patterns, as KEYS and SCAN ... MATCH use them, compiled to regular expressions.

`*` any bytes, `?` one byte, `[abc]`, `[a-z]`, `[^a]` one byte of (or not of) a set, `\` takes the next byte
as it is. An unfinished set ends at the end of the pattern; a range may be written backwards.
"""

import re
from collections.abc import Callable
from functools import lru_cache

from comity.store.errors import LimitError

MAX_PATTERN_BYTES = 4096
"""The maximum length of a glob pattern. Longer patterns can take minutes to compile, and a cached one takes
about 100 times its own size.
"""
MAX_COMPARISONS = 1 << 24
"""The limit on the key length times the number of `[...]` sets in one match. Reaching it takes a few tenths
of a second.
"""
COMPARISONS_PER_REPORT = 1 << 20
"""`reporting_matcher` reports once key bytes times pattern bytes reach this, which takes milliseconds."""
MAX_SHORT_PATTERN_BYTES = 16
"""Comparing a key with such a pattern costs little more than reading the key."""

_Search = Callable[[re.Pattern[bytes], int, bytes, int, int], re.Match[bytes] | None]
"""Finds a part of a pattern, given with its length in key bytes, between two positions of a key."""
_LITERALS = re.compile(rb"(?:[^*?[\\]|\\.)*", re.DOTALL)
_ESCAPE = re.compile(rb"\\(.)", re.DOTALL)


def literal_prefix(pattern: bytes) -> bytes:
    """Return the bytes before a pattern's first wildcard, with which every matching key begins."""
    literals = _LITERALS.match(pattern, 0, MAX_PATTERN_BYTES)
    assert literals is not None
    return _ESCAPE.sub(rb"\1", literals[0])


def literal_suffix(pattern: bytes) -> bytes:
    """Return bytes with which every matching key ends, or none if the pattern has a set or an escape."""
    if b"[" in pattern or b"\\" in pattern:
        return b""
    return pattern[max(pattern.rfind(b"*"), pattern.rfind(b"?")) + 1 :]


def longest_literal(pattern: bytes) -> bytes:
    """Return bytes that every matching key contains. `matcher` rejects any other key without an error,
    unless it is longer than `MAX_COMPARISONS`. That is why a pattern with a set gives only its prefix.
    """
    if b"[" in pattern or b"\\" in pattern:
        return literal_prefix(pattern)
    return max(pattern.replace(b"?", b"*").split(b"*"), key=len)


def matcher(pattern: bytes) -> Callable[[bytes], object | None]:
    """Return a predicate for the keys that match `pattern`. Raise `CommandError` if the pattern is too long.
    The predicate raises it if a match would exceed `MAX_COMPARISONS`.
    """
    if len(pattern) > MAX_PATTERN_BYTES:
        raise LimitError(b"ERR a pattern has at most %d bytes" % MAX_PATTERN_BYTES)
    return _compiled(pattern)


def reporting_matcher(pattern: bytes, report: Callable[[], None]) -> Callable[[bytes], object | None]:
    """Like `matcher`, but the predicate calls `report` every few milliseconds if the pattern is costly."""
    plain = matcher(pattern)
    if len(pattern) <= MAX_SHORT_PATTERN_BYTES:
        return plain
    matches, window, compared = _compiled(pattern), max(1, COMPARISONS_PER_REPORT // len(pattern)), 0
    is_searched = len(_segments(pattern)) > 2

    def search(
        stretch: re.Pattern[bytes], length: int, key: bytes, start: int, end: int
    ) -> re.Match[bytes] | None:
        """Search a long key in windows, because nothing interrupts a regular expression."""
        for at in range(start, end, window):
            if found := stretch.search(key, at, min(end, at + window + length)):
                return found
            report()
        return stretch.match(key, end, end)

    def counting(key: bytes) -> object | None:
        nonlocal compared
        compared += len(key) if is_searched else 1
        if compared >= window:
            compared = 0
            report()
        return matches(key, search) if is_searched and len(key) > window else matches(key)

    return counting


def may_match_prefix(pattern: bytes, prefix: bytes) -> bool:
    """Return False if the literal start of `pattern` rules out every key that starts with `prefix`."""
    literal, *rest = re.split(rb"[*?\[\\]", pattern, maxsplit=1)
    return literal.startswith(prefix) or (bool(rest) and prefix.startswith(literal))


@lru_cache(maxsize=256)
def _compiled(pattern: bytes) -> Callable[..., object | None]:
    stretches = _segments(pattern)
    longest = MAX_COMPARISONS // (1 + sum(len(piece) > 2 for pieces in stretches for piece in pieces))
    sizes = [len(pieces) for pieces in stretches]
    begin, *middle = [re.compile(b"".join(pieces), re.DOTALL) for pieces in stretches]
    begins, ends = begin.match, middle.pop().match if middle else None
    lengths = dict(zip(middle, sizes[1:], strict=False))
    min_length, last = sum(sizes), sizes[-1]
    if len(sizes) == 2 and not last:  # The usual patterns need no call into Python.
        return begins

    def matches(key: bytes, search: _Search | None = None) -> bool:
        size = len(key)
        if not size:  # Redis 7.0 matches the empty key only against these.
            return pattern in (b"", b"*")
        if size < min_length or not begins(key):
            return False
        if ends is None:
            return size == min_length
        if not ends(key, size - last):
            return False
        if middle and size > longest:
            raise LimitError(b"ERR a key of %d bytes takes too long to compare with so many sets" % size)
        # Between two stars the first match is as good as any later one.
        position = sizes[0]
        for stretch in middle:
            if search is None:
                found = stretch.search(key, position, size - last)
            else:
                found = search(stretch, lengths[stretch], key, position, size - last)
            if found is None:
                return False
            position = found.end()
        return True

    return matches


def _segments(pattern: bytes) -> list[list[bytes]]:
    """Split a pattern at its stars. Each segment is a list with one regular expression per key byte."""
    stretches: list[list[bytes]] = [[]]
    position = 0
    while position < len(pattern):
        byte = pattern[position : position + 1]
        position += 1
        if byte == b"*":
            stretches.append([])
            continue
        if byte == b"?":
            piece = b"."
        elif byte == b"[":
            piece, position = _parse_character_set(pattern, position)
        else:
            if byte == b"\\" and position < len(pattern):
                byte = pattern[position : position + 1]
                position += 1
            piece = re.escape(byte)
        stretches[-1].append(piece)
    return stretches


def _parse_character_set(pattern: bytes, position: int) -> tuple[bytes, int]:
    members = bytearray(256)
    negated = pattern[position : position + 1] == b"^"
    if negated:
        position += 1
    while position < len(pattern):
        byte = pattern[position]
        if byte == 0x5C and position + 1 < len(pattern):
            members[pattern[position + 1]] = 1
            position += 2
        elif byte == 0x5D:
            position += 1
            break
        elif position + 2 < len(pattern) and pattern[position + 1] == 0x2D:
            low, high = sorted((byte, pattern[position + 2]))
            members[low : high + 1] = b"\1" * (high + 1 - low)
            position += 3
        else:
            members[byte] = 1
            position += 1
    listed = b"".join(b"\\x%02x" % byte for byte in range(256) if members[byte])
    if not listed:
        return b"." if negated else b"(?!)", position
    return b"[%b%b]" % (b"^" if negated else b"", listed), position
