"""Encoded records that wait for a flush, and that readers see as if the engine had them already.

A cache reads through a `StagedEngine` only while there are such records, so other reads pay nothing.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import groupby
from operator import itemgetter

from comity.store.engines import EngineReader, EngineView

Record = tuple[bytes, bytes]
RECORD_OVERHEAD_BYTES = 100
"""The memory of a staged record beyond its key and value."""


class _Layer:
    """Records in the order of their engine keys, above other records."""

    def __init__(self, below: EngineReader | EngineView, keys: list[bytes], values: list[bytes]) -> None:
        self._below, self.keys, self.values = below, keys, values

    def _find(self, key: bytes) -> bytes | None:
        at = bisect_left(self.keys, key)
        return self.values[at] if self.keys[at : at + 1] == [key] else None

    def get(self, key: bytes) -> bytes | None:
        return self._find(key) or self._below.get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[Record]:
        return self._merged(self._below.scan(start, end), start, end)

    def scan_bounded(self, start: bytes, end: bytes, fills_cache: bool) -> Iterator[Record]:
        return self._merged(self._below.scan_bounded(start, end, fills_cache), start, end)

    def _merged(self, stored: Iterator[Record], start: bytes, end: bytes) -> Iterator[Record]:
        keys, values = self.keys, self.values
        own = ((keys[at], values[at]) for at in range(bisect_left(keys, start), bisect_left(keys, end)))
        # A running flush has put some keys in both. The merge is stable, so the staged record comes first.
        return (next(same) for _, same in groupby(merge(own, stored, key=itemgetter(0)), itemgetter(0)))


class _StagedView(_Layer):
    _below: EngineView

    def close(self) -> None:
        self._below.close()


class StagedEngine(_Layer):
    """An `EngineReader` with staged records. Other threads may read while the event loop appends."""

    _below: EngineReader
    dirty_bytes = 0
    """The memory of the records that were appended since `begin_flush`."""
    _flushing_count = 0

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        stored = self._below.get_many(keys)
        return [self._find(key) or value for key, value in zip(keys, stored, strict=True)]

    def scan_once(self, start: bytes, end: bytes) -> Iterator[Record]:
        return self._merged(self._below.scan_once(start, end), start, end)

    def view(self) -> EngineView:
        return _StagedView(self._below.view(), self.keys.copy(), self.values.copy())

    def append(self, keys: list[bytes], values: list[bytes]) -> int:
        """Add records whose keys continue the order, and return the memory that they take."""
        self.values += values  # First, so that another thread finds a value for each key.
        self.keys += keys
        size = sum(map(len, keys)) + sum(map(len, values)) + RECORD_OVERHEAD_BYTES * len(keys)
        self.dirty_bytes += size
        return size

    def begin_flush(self) -> tuple[list[bytes], list[bytes]]:
        """Return the keys and the values for a flush to write."""
        self._flushing_count, self.dirty_bytes = len(self.keys), 0
        return self.keys.copy(), self.values.copy()

    def after_flush(self, engine: EngineReader) -> EngineReader:
        """Return `engine`, which has the flushed records, with those that were appended since."""
        if (count := self._flushing_count) == len(self.keys):
            return engine
        rest = StagedEngine(engine, self.keys[count:], self.values[count:])
        rest.dirty_bytes = self.dirty_bytes
        return rest
