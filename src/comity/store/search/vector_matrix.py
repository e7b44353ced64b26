"""The cached vectors of one field in one shard. This module imports NumPy."""

from collections.abc import Callable, Collection, Iterator
from math import nan

import numpy as np

from comity.store.search.distances import Array, Block, Selection, element_type, vector_bytes
from comity.store.state.index_definition import VectorSpace
from comity.store.state.vector_cache import CHANGE_OVERHEAD_BYTES, MIN_JOURNAL_BYTES, Version

ROW_OVERHEAD_BYTES = 170
"""The memory that a row costs beyond its vector and the bytes of its key."""
MAX_SPARE_BYTES = 16 << 20
"""A matrix grows by doubling, but allocates at most this much more than it needs."""
TOLERATED_ROWS = 1024
"""This many free rows or missing keys are never a reason to rebuild a matrix."""
GATHER_DIVISOR = 4
"""If at most this fraction of the rows is wanted, copying them costs less than multiplying all."""


class Matrix:
    """The vectors of the keys before `end` at `version`, apart from the `missing` keys.

    Rows are in no order, and a changed vector frees its row for the next one. They lie in a few large
    segments, so that growth copies nothing and a search needs few calls, each of which releases the
    interpreter's lock and may have to wait for it.
    """

    def __init__(self, space: VectorSpace, version: Version) -> None:
        self._space, self.version = space, version
        self.end: bytes | None = b""
        """None if the matrix reaches to the last key."""
        self.missing: set[bytes] = set()
        """The keys before `end` that have no row, but may have a vector."""
        self._row_of: dict[bytes, int] = {}
        self._keys: list[bytes] = []
        """The key of each row that was ever used."""
        self._free_rows: list[int] = []
        self._segments: list[Array] = []
        self._starts = [0]
        """The first row of each segment, and finally the number of allocated rows."""
        self._norms, self._is_used = np.empty(0), np.empty(0, bool)
        self._key_bytes = 0
        self._row_bytes = vector_bytes(space) + ROW_OVERHEAD_BYTES + CHANGE_OVERHEAD_BYTES
        self.size_bytes = 0
        """The memory of the matrix, and of a journal in which each of its keys has changed."""

    @property
    def journal_bytes(self) -> int:
        """The amount of changes after which a new matrix costs about as much as an update."""
        return MIN_JOURNAL_BYTES + self._key_bytes + CHANGE_OVERHEAD_BYTES * len(self._keys)

    @property
    def needs_rebuild(self) -> bool:
        """Whether too many rows have stayed free, or too many keys have found no room."""
        return max(len(self._free_rows), len(self.missing)) > len(self._keys) // 2 + TOLERATED_ROWS

    def covers(self, key: bytes) -> bool:
        """Return whether a key lies before `end`."""
        return self.end is None or key < self.end

    def move_to(self, version: Version) -> None:
        """Change to an earlier or later version, in which the keys that differ are missing."""
        freed = []
        for keys in self.version.differences(version):
            for key in filter(self.covers, keys):
                self.missing.add(key)
                if (row := self._row_of.pop(key, None)) is not None:
                    freed.append(row)
                    self._keys[row] = b""
                    self._key_bytes -= len(key)
        if freed:
            self._is_used[freed], self._norms[freed] = False, nan
            self._free_rows += freed
            self._update_size()
        self.version = version

    def add(self, block: Block, upcoming: int, make_room: Callable[[int], int]) -> int:
        """Add as many of a block's first rows as fit, and return their number. `upcoming` more are expected.

        `make_room` receives the bytes that are wanted, and returns those that are available.
        """
        if not block.keys:
            return 0
        count = self._reserve(len(block.keys), upcoming, 2 * max(map(len, block.keys)), make_room)
        keys, kept = block.keys[:count], max(0, len(self._free_rows) - count)
        rows = sorted(self._free_rows[kept:])
        del self._free_rows[kept:]
        appended = count - len(rows)
        rows += range(len(self._keys), len(self._keys) + appended)
        self._keys += [b""] * appended
        for row, key in zip(rows, keys, strict=True):
            self._keys[row], self._row_of[key] = key, row
        positions = np.array(rows, np.intp)
        for segment, part, offsets in self._by_segment(positions):
            segment[offsets] = block.vectors[part]
        self._is_used[positions], self._norms[positions] = True, block.norms[:count]
        self._key_bytes += sum(map(len, keys))
        self._update_size()
        return count

    def _reserve(self, count: int, upcoming: int, key_bytes: int, make_room: Callable[[int], int]) -> int:
        """Allocate rows for `count` keys that cost `key_bytes` each. Return for how many there is room."""
        allocated = self._starts[-1]
        spare = allocated - len(self._row_of)
        if spare >= count:
            return min(count, make_room(count * key_bytes) // max(1, key_bytes))
        needed = count + upcoming - spare
        free_bytes = make_room(spare * key_bytes + needed * (self._row_bytes + key_bytes))
        affordable = (free_bytes - spare * key_bytes) // (self._row_bytes + key_bytes)
        if affordable <= 0:
            return min(spare, free_bytes // max(1, key_bytes))
        # Spare rows must leave room for the other matrices to grow.
        growth = min(allocated, MAX_SPARE_BYTES // self._row_bytes, affordable // 8)
        rows = min(affordable, max(needed, growth))
        self._segments.append(np.empty((rows, self._space.dimensions), element_type(self._space)))
        self._starts.append(allocated + rows)
        self._norms = np.concatenate([self._norms, np.empty(rows)])
        self._is_used = np.concatenate([self._is_used, np.zeros(rows, bool)])
        return min(count, spare + rows)

    def _update_size(self) -> None:
        self.size_bytes = self._starts[-1] * self._row_bytes + 2 * self._key_bytes

    def _by_segment(self, rows: Array) -> Iterator[tuple[Array, slice, Array]]:
        """Yield each segment that has some of the ascending `rows`, their slice, and their offsets in it."""
        cuts = np.searchsorted(rows, self._starts).tolist()
        for segment, start, low, high in zip(self._segments, self._starts, cuts, cuts[1:], strict=False):
            if low < high:
                yield segment, slice(low, high), rows[low:high] - start

    def _vectors_at(self, rows: Array) -> Array:
        return np.concatenate([segment[offsets] for segment, _, offsets in self._by_segment(rows)])

    def show(self, selection: Selection, allowed: Collection[bytes] | None) -> None:
        """Show the rows of the `allowed` keys, or all rows, to a selection."""
        keys, count = self._keys, len(self._keys)
        if not self._row_of:
            return
        is_wanted = self._is_used[:count] if self._free_rows else None
        if allowed is not None:
            rows = np.array([row for row in map(self._row_of.get, allowed) if row is not None], np.intp)
            if GATHER_DIVISOR * len(rows) <= count:
                for part in selection.in_blocks(np.sort(rows)):
                    names = [keys[row] for row in part.tolist()]
                    selection.add_block(Block(names, self._vectors_at(part), self._norms[part]))
                return
            is_wanted = np.zeros(count, bool)
            is_wanted[rows] = True
        products = np.empty(count, selection.query.dtype)
        for segment, start in zip(self._segments, self._starts, strict=False):
            if start < count:
                np.matmul(
                    segment[: count - start], selection.query, out=products[start : start + len(segment)]
                )
        selection.add(keys, products, self._norms[:count], is_wanted, self._vectors_at)
