"""Paths into JSON documents: JSONPath (RFC 9535), and the legacy syntax of RedisJSON.

No library is used, because a path must count its work, and select the same values when an old log is
replayed. `path_syntax` parses a path into the parts that `selectors` evaluates.
"""

from collections.abc import Callable
from typing import Any

from comity.store.errors import LimitError
from comity.store.types.json import path_syntax, rendering, selectors
from comity.store.types.json.selectors import Matches, Segment, Walk

__all__ = ["MAX_PATH_BYTES", "Matches", "Path", "parse"]

MAX_PATH_BYTES = 16 << 10
PATH_TOO_LONG = b"ERR a JSON path can have at most %d bytes" % MAX_PATH_BYTES
CACHE_BYTES, CACHE_ENTRY_BYTES = 256 << 10, 32
"""The text of the cached paths, with a surcharge for each. An index or a search applies its paths to one
document after another, so the cache has room for those of the largest index and the largest search together.
"""

Charge = Callable[[int], None]
"""Receives the number of visited values in steps, also if a limit was reached. It may raise."""


class Path:
    """A parsed path. It never changes, so threads can share it."""

    __slots__ = (
        "has_regexes",
        "is_definite",
        "is_legacy",
        "is_root",
        "labels",
        "may_overlap",
        "segments",
        "steps",
    )

    def __init__(self, segments: tuple[Segment, ...], has_regexes: bool, is_legacy: bool) -> None:
        self.segments = segments
        self.has_regexes = has_regexes
        self.is_legacy = is_legacy
        """Whether it lacks the `$`. Commands then reply with one value, not with an array."""
        self.is_root = not segments
        self.is_definite = all(segment.only_step is not None for segment in segments)
        """Whether it consists of single names and indexes, and so has at most one match."""
        self.steps: list[Any] = [segment.only_step for segment in segments] if self.is_definite else []
        """The names and indexes of a definite path."""
        self.labels = [
            rendering.compact(step) + b":" if isinstance(step, str) else step for step in self.steps
        ]
        """The same, with the names as a document's text has them."""
        self.may_overlap = any(segment.descends or len(segment.selectors) > 1 for segment in segments)
        """Whether a match may repeat another, or lie inside another."""

    def find(self, document: Any, charge: Charge, text_bytes: int = 0) -> Matches:
        """Return the matches in the order of RFC 9535, or raise `CommandError`. See also `Walk`."""
        if self.steps and (match := selectors.follow(self.steps, document)):
            charge(selectors.VISITS_PER_STEP * len(self.steps))
            return match
        walk = Walk(document, charge, text_bytes)
        try:
            return selectors.select(self.segments, document, walk)
        finally:
            walk.settle()

    def values(self, document: Any, charge: Charge) -> list[Any]:
        """Return the matched values. Raise `LimitError` also if they overlap, and their texts would be longer
        than `rendering.MAX_RESULT_BYTES` together.
        """
        values = self.find(document, charge).values
        if self.may_overlap:
            size = 0
            for value in values:
                if (size := size + len(rendering.compact(value))) > rendering.MAX_RESULT_BYTES:
                    raise LimitError(rendering.RESULT_TOO_LARGE)
        return values

    def parent_and_name(self) -> tuple[Path, str] | None:
        """Split off the last segment if it is a single name, which a write can add to the parent."""
        name = self.segments[-1].only_step if self.segments else None
        return (
            (Path(self.segments[:-1], self.has_regexes, self.is_legacy), name)
            if isinstance(name, str)
            else None
        )


class _Cache:
    """Parsed paths, which are all forgotten when it is full. Racing threads can only miscount its size."""

    def __init__(self) -> None:
        self.paths: dict[bytes, Path] = {}
        self._size_bytes = 0

    def add(self, text: bytes, path: Path) -> None:
        size_bytes = len(text) + CACHE_ENTRY_BYTES
        if self._size_bytes + size_bytes > CACHE_BYTES:
            self.paths, self._size_bytes = {}, 0
        self._size_bytes += size_bytes
        self.paths[text] = path


_cache = _Cache()


def parse(text: bytes, allows_regexes: bool = True) -> Path:
    """Return a path. Raise `CommandError` with the position of an error, or `LimitError`."""
    if len(text) > MAX_PATH_BYTES:
        raise LimitError(PATH_TOO_LONG)
    if (path := _cache.paths.get(text)) is None or (path.has_regexes and not allows_regexes):
        path = Path(*path_syntax.parse_segments(text, allows_regexes), path_syntax.is_legacy(text))
        _cache.add(text, path)
    return path
