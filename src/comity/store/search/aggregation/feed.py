"""Merges the shards' batches into one stream of rows.

Shards keep no place between batches. The place in the stream is a key, which means the same however the keys
are divided, so a migration neither repeats nor skips a row. Batches grow, so that a small LIMIT reads little,
and a large result needs few. A shard evaluates the query for each batch, but after the first only in a window
of documents that is likely to fill it. Otherwise the cost would grow with the square of the matches.
"""

from collections.abc import Hashable, Iterator, Sequence
from heapq import heappop, heappush, heapreplace
from itertools import repeat
from math import ceil
from sys import maxsize

import msgspec

from comity.store.search.aggregation.batches import Batch, Column, Wanted
from comity.store.search.aggregation.budget import Blocks, Budget, Stream, Wait
from comity.store.search.expressions.values import Row

FIRST_ROWS = 256
GROWTH = 8
MAX_ROWS = 1 << 16
MAX_BUFFERED_BYTES = 16 << 20
"""The size of one batch from each shard together."""
RUN_ROWS = 512
MAX_BLOCK_BYTES = 64 << 10
"""The size of the rows that are decoded and reduced together."""

_Entry = tuple[float, bytes, int, bytes]
"""A distance, a key, its shard and its encoded row."""

_decode_row = msgspec.msgpack.Decoder(Row).decode


class Feed:
    """The rows of one aggregation. Shards are numbered by their positions in the last call of `wanted`."""

    def __init__(self, columns: list[Column], nearest: int | None, budget: Budget, needs_all: bool) -> None:
        """With `needs_all`, even the first batches are large."""
        self._first_rows = MAX_ROWS if needs_all else FIRST_ROWS
        self._columns, self._nearest, self._budget = columns, nearest, budget
        self._shards: Sequence[Hashable] | None = None
        self._first_key = b""
        """All lower keys have been yielded."""
        self._drained: dict[int, Wanted] = {}
        """The request for each shard that must be asked."""
        self._batches: dict[int, Batch] = {}
        self._unread: dict[int, Iterator[_Entry]] = {}
        self._heads: list[_Entry] = []
        """A heap with the next row of each batch."""

    @property
    def needs_rows(self) -> bool:
        """Whether the stream cannot continue without further batches."""
        return self._shards is None or bool(self._drained)

    def wanted(self, shards: Sequence[Hashable]) -> dict[int, Wanted]:
        """Return what to ask of which shards. If they have changed, all read again from the current place."""
        if shards != self._shards:
            self._budget.hold(-sum(batch.size_bytes for batch in self._batches.values()))
            self._shards, self._batches, self._unread, self._heads = shards, {}, {}, []
            self._drained = {
                at: Wanted(self._columns, self._first_key, self._first_rows, self._batch_bytes)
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
        unread = self._unread[shard] = zip(
            batch.distances or repeat(0.0), batch.keys, repeat(shard), batch.rows
        )
        if (head := next(unread, None)) is None:
            self._end_batch(shard)
        else:
            heappush(self._heads, head)

    def rows(self) -> Stream:
        """Yield the rows of all shards in order."""
        budget, work = self._budget, 2 + len(self._columns)
        for run in self._runs():
            if isinstance(run, Wait):
                yield run
                continue
            for encoded in run:
                budget.total += 1
                yield _decode_row(encoded)
                if budget.ends_slice(work, len(encoded)):
                    yield Wait.TURN

    def blocks(self) -> Blocks:
        """Yield the same rows in lists, for a stage that needs them all."""
        budget = self._budget
        for run in self._runs():
            if isinstance(run, Wait):
                yield run
                continue
            size = sum(map(len, run))
            for part in [run] if size <= MAX_BLOCK_BYTES else [[each] for each in run]:
                budget.total += len(part)
                yield list(map(_decode_row, part))
                if budget.ends_slice(len(part), sum(map(len, part))):
                    yield Wait.TURN

    def _runs(self) -> Iterator[list[bytes] | Wait]:
        """Yield the encoded rows in order. A list ends no later than a batch."""
        remaining = maxsize if self._nearest is None else self._nearest
        while remaining:
            while self.needs_rows:
                yield Wait.ROWS
            heads, unread, run = self._heads, self._unread, []
            if not heads:
                return
            for _ in range(min(remaining, RUN_ROWS)):
                _, key, shard, encoded = heads[0]
                run.append(encoded)
                if (head := next(unread[shard], None)) is None:
                    break
                heapreplace(heads, head)
            remaining -= len(run)
            yield run
            self._first_key = key + b"\0"
            if head is None:
                heappop(heads)
                self._end_batch(shard)

    def _end_batch(self, shard: int) -> None:
        del self._unread[shard]
        batch = self._batches.pop(shard)
        self._budget.hold(-batch.size_bytes)
        at = len(batch.keys)
        if batch.next_key is not None:
            rows = min(max(GROWTH * at, FIRST_ROWS), MAX_ROWS)
            growth = min(GROWTH, rows / at, self._batch_bytes / batch.size_bytes) if at else GROWTH
            window = max(1, ceil(growth * batch.passed))
            self._drained[shard] = Wanted(self._columns, batch.next_key, rows, self._batch_bytes, window)
