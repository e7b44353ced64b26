"""A storage engine that keeps its deleted records, as RocksDB does until it compacts them.

It starts without any when its process starts, so replicas end their steps at different places.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from comity.store.engines import Engine, EngineView
from comity.store.engines.steps import Record
from comity.store.errors import TooManyDeletedError


class TombstoneView:
    """Wraps an engine or a view. A bounded scan gives up at `limit` deleted records in a row."""

    def __init__(self, source: Engine | EngineView, limit: int, tombstones: list[bytes]) -> None:
        self._source, self._limit = source, limit
        self._tombstones = tombstones
        """Sorted. It is replaced and never changed, because views share it."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def scan_bounded(self, start: bytes, end: bytes, fills_cache: bool) -> Iterator[Record]:
        tombstones = self._tombstones

        def move(first: bytes, last: bytes) -> None:
            if bisect_left(tombstones, last) - bisect_left(tombstones, first) >= self._limit:
                raise TooManyDeletedError

        for record in self._source.scan(start, end):
            move(start, record[0])
            start = record[0]
            yield record
        move(start, end)


class TombstoneEngine(TombstoneView):
    """Adds a tombstone for each deleted key. A cleared range leaves none."""

    def __init__(self, engine: Engine, limit: int) -> None:
        super().__init__(engine, limit, [])
        self._engine = engine

    def write(
        self, puts: Iterable[tuple[bytes, bytes | None]], clear: Sequence[tuple[bytes, bytes]] = ()
    ) -> None:
        changes = dict(puts)
        self._engine.write(changes.items(), clear)
        kept = [key for key in self._tombstones if key not in changes]
        self._tombstones = sorted([*kept, *(key for key, value in changes.items() if value is None)])

    def view(self) -> TombstoneView:
        return TombstoneView(self._engine.view(), self._limit, self._tombstones)
