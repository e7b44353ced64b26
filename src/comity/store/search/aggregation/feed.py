"""Merges the shards' batches into one stream of rows.

Shards keep no place between batches. The place in the stream is a key, which means the same however the keys
are divided, so a migration neither repeats nor skips a row. Batches grow, so that a small LIMIT reads little,
and a large result needs few. A shard evaluates the query for each batch, but after the first only in a window
of documents that is likely to fill it. Otherwise the cost would grow with the square of the matches.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from heapq import heappop, heappush
from math import ceil

import msgspec

from comity.store.search.aggregation.batches import Batch, Column, Wanted
from comity.store.search.aggregation.budget import Budget, Stream, Wait
from comity.store.search.expressions.values import Row

FIRST_ROWS = 256
GROWTH = 8
MAX_ROWS = 1 << 16
MAX_BUFFERED_BYTES = 16 << 20
"""The size of one batch from each shard together."""

_decode_row = msgspec.msgpack.Decoder(Row).decode


class Feed:
    """The rows of one aggregation. Shards are numbered by their positions in the last call of `wanted`."""

    def __init__(self, columns: list[Column], nearest: int | None, budget: Budget) -> None:
        self._columns, self._nearest, self._budget = columns, nearest, budget
        self._shards: Sequence[Hashable] | None = None
        self._first_key = b""
        """All lower keys have been yielded."""
        self._drained: dict[int, Wanted] = {}
        """The request for each shard that must be asked."""
        self._batches: dict[int, Batch] = {}
        self._heads: list[tuple[float, bytes, int, int]] = []
        """A heap with the next row of each batch: its distance, key, shard and position."""

    @property
    def needs_rows(self) -> bool:
        """Whether the stream cannot continue without further batches."""
        return self._shards is None or bool(self._drained)

    def wanted(self, shards: Sequence[Hashable]) -> dict[int, Wanted]:
        """Return what to ask of which shards. If they have changed, all read again from the current place."""
        if shards != self._shards:
            self._budget.hold(-sum(batch.size_bytes for batch in self._batches.values()))
            self._shards, self._batches, self._heads = shards, {}, []
            self._drained = {
                at: Wanted(self._columns, self._first_key, FIRST_ROWS, self._batch_bytes)
                for at in range(len(shards))
            }
        return dict(self._drained)

    @property
    def _batch_bytes(self) -> int:
        assert self._shards
        return MAX_BUFFERED_BYTES // len(self._shards)

    def add(self, shard: int, batch: Batch) -> None:
        """Take a batch that was `wanted`."""
        self._budget.hold(batch.size_bytes)
        del self._drained[shard]
        self._batches[shard] = batch
        self._advance(shard, 0)

    def rows(self) -> Stream:
        """Yield the rows of all shards in order."""
        budget, count = self._budget, 0
        while count != self._nearest:
            while self.needs_rows:
                yield Wait.ROWS
            if not self._heads:
                return
            _, key, shard, at = heappop(self._heads)
            encoded, self._first_key = self._batches[shard].rows[at], key + b"\0"
            count += 1
            budget.total += 1
            yield _decode_row(encoded)
            if budget.ends_slice(2 + len(self._columns), len(encoded)):
                yield Wait.TURN
            self._advance(shard, at + 1)

    def _advance(self, shard: int, at: int) -> None:
        batch = self._batches[shard]
        if at < len(batch.keys):
            distance = batch.distances[at] if batch.distances else 0.0
            heappush(self._heads, (distance, batch.keys[at], shard, at))
            return
        self._budget.hold(-self._batches.pop(shard).size_bytes)
        if batch.next_key is not None:
            rows = min(max(GROWTH * at, FIRST_ROWS), MAX_ROWS)
            growth = min(GROWTH, rows / at, self._batch_bytes / batch.size_bytes) if at else GROWTH
            window = max(1, ceil(growth * batch.passed))
            self._drained[shard] = Wanted(self._columns, batch.next_key, rows, self._batch_bytes, window)
