"""Paths into JSON documents: JSONPath (RFC 9535), and the legacy syntax of RedisJSON.

No library is used, because a path must count its work, and select the same values when an old log is
replayed. `path_syntax` parses a path into the parts that `selectors` evaluates.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from comity.store.errors import LimitError
from comity.store.limits import REPLY_BYTES_PER_SCANNED_KEY
from comity.store.types.json import path_syntax, rendering, selectors
from comity.store.types.json.selectors import Match, Segment, Walk

__all__ = ["MAX_PATH_BYTES", "Match", "Path", "parse", "select_all"]

MAX_PATH_BYTES = 16 << 10
PATH_TOO_LONG = b"ERR a JSON path can have at most %d bytes" % MAX_PATH_BYTES
_CACHED_PATH_BYTES = 256

Charge = Callable[[int], None]
"""Is told how many values were visited, also if a limit was reached. It may raise."""


class Path:
    """A parsed path. It never changes, so threads can share it."""

    __slots__ = ("is_definite", "is_legacy", "is_root", "may_overlap", "segments")

    def __init__(self, segments: tuple[Segment, ...], is_legacy: bool) -> None:
        self.segments = segments
        self.is_legacy = is_legacy
        """Whether it lacks the `$`. Commands then reply with one value, not with an array."""
        self.is_root = not segments
        self.is_definite = all(segment.only_step is not None for segment in segments)
        """Whether it consists of single names and indexes, and so has at most one match."""
        self.may_overlap = any(segment.descends or len(segment.selectors) > 1 for segment in segments)
        """Whether it can match a value twice, or a value and something inside it."""

    def find(self, document: Any, charge: Charge) -> list[Match]:
        """Return the matches in the order of RFC 9535, or raise `LimitError`."""
        walk = Walk(document)
        try:
            return selectors.find(self.segments, document, walk)
        finally:
            charge(walk.visits)

    def parent_and_name(self) -> tuple[Path, str] | None:
        """Split off the last segment if it is a single name, which a write can add to the parent."""
        name = self.segments[-1].only_step if self.segments else None
        return (Path(self.segments[:-1], self.is_legacy), name) if isinstance(name, str) else None


def parse(text: bytes) -> Path:
    """Return a path. Raise `CommandError` with the position of an error, or `LimitError`."""
    return _parse_cached(text) if len(text) <= _CACHED_PATH_BYTES else _parse(text)


def _parse(text: bytes) -> Path:
    if len(text) > MAX_PATH_BYTES:
        raise LimitError(PATH_TOO_LONG)
    return Path(path_syntax.parse_segments(text), path_syntax.is_legacy(text))


_parse_cached = lru_cache(maxsize=1024)(_parse)


def select_all(paths: Sequence[Path], document: Any, charge: Charge) -> list[list[Any]]:
    """Return the values that each path matches, for a reply that contains them.

    The paths share one limit on visits. Raise `LimitError` also if overlapping matches make the values longer
    than `rendering.MAX_RESULT_BYTES` together, so the caller can render them without further checks.
    """
    walk = Walk(document)
    size = 0
    try:
        results = [[match.value for match in selectors.find(path.segments, document, walk)] for path in paths]
        if len(paths) > 1 or any(path.may_overlap for path in paths):
            for values in results:
                for value in values:
                    size += len(rendering.compact(value))
                    if size > rendering.MAX_RESULT_BYTES:
                        raise LimitError(rendering.RESULT_TOO_LARGE)
        return results
    finally:
        charge(walk.visits + size // REPLY_BYTES_PER_SCANNED_KEY)
