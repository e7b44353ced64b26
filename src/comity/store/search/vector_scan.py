"""Shows a field's vectors to a `Selection`: from the cache where it has them, and else from their tree.

A cache that is too small holds the first keys, and the others are read by every search. This module imports
NumPy.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice

import numpy as np

from comity.store.search.distances import Block, Selection, block_rows, decode_block
from comity.store.search.vector_matrix import Matrix
from comity.store.state.index_definition import VectorSpace
from comity.store.state.vector_cache import VectorCache, VectorJournal
from comity.store.types.large_sort import large_sorted
from comity.store.values.tree import Tree

SPARSE_DIVISOR = 8
"""Up to this fraction of a tree's keys are looked up one by one."""


def scan_stored(tree: Tree, selection: Selection, allowed: Collection[bytes] | None) -> None:
    """Show the vectors of the `allowed` keys, or all, without the cache."""
    if allowed is not None and _is_sparse(allowed, tree):
        for keys in _in_blocks(allowed, selection.space):
            selection.add_block(_look_up(tree, selection.space, keys))
    else:
        for block in _blocks_from(tree, selection.space, 0):
            _show(block, selection, allowed)


def _is_sparse(allowed: Collection[bytes], tree: Tree) -> bool:
    return SPARSE_DIVISOR * len(allowed) <= len(tree)


def _in_blocks(keys: Iterable[bytes], space: VectorSpace) -> Iterator[list[bytes]]:
    remaining = iter(keys)
    while part := sorted(islice(remaining, block_rows(space))):
        yield part


def _look_up(tree: Tree, space: VectorSpace, keys: list[bytes]) -> Block:
    """Return the block of those keys that have a vector."""
    stored = {key: vector for key in keys if (vector := tree.get(key)) is not None}
    return decode_block(space, list(stored), list(stored.values()))


def _blocks_from(tree: Tree, space: VectorSpace, position: int) -> Iterator[Block]:
    size = block_rows(space)
    for start in range(position, len(tree), size):
        keys: list[bytes] = []
        stored: list[bytes] = []
        for leaf_keys, leaf_vectors in tree.spans(start, start + size):
            keys += leaf_keys
            stored += leaf_vectors
        yield decode_block(space, keys, stored)


def _show(block: Block, selection: Selection, allowed: Collection[bytes] | None) -> None:
    is_wanted = None if allowed is None else np.array([key in allowed for key in block.keys], bool)
    selection.add_block(block, is_wanted)


class CachedScan:
    """One search on a view, which also gives the matrix the vectors that it had to read.

    It reads them without the cache's lock. So between two steps, another search may move the matrix to its
    own version, add the same vectors, or evict it.
    """

    def __init__(
        self,
        cache: VectorCache,
        journal: VectorJournal,
        tree: Tree,
        selection: Selection,
        allowed: Collection[bytes] | None,
    ) -> None:
        assert journal.current is not None
        self._entry, self._version = journal.current
        self._cache, self._tree, self._selection, self._allowed = cache, tree, selection, allowed
        self._space = selection.space
        self._make_room = partial(cache.make_room, self._entry)

    def run(self) -> None:
        """Show each of the view's allowed vectors to the selection once."""
        missing, end = self._scan_matrix()
        tree, allowed = self._tree, self._allowed
        for number, keys in enumerate(_in_blocks(missing, self._space), 1):
            block = _look_up(tree, self._space, keys)
            self._show_stored(block)
            self._refill(keys, block, max(0, len(missing) - number * block_rows(self._space)))
        if end is None:
            return
        if allowed is None or not _is_sparse(allowed, tree):
            for block in self._cached_from(end):
                self._show_stored(block)
            return
        # Cache a block for each that is looked up. That at most about doubles the cost of this search, and
        # fills the matrix even if all searches are selective.
        cached = self._cached_from(end, is_for_cache_only=True)
        for keys in _in_blocks((key for key in allowed if key >= end), self._space):
            self._show_stored(_look_up(tree, self._space, keys))
            next(cached, None)

    def _show_stored(self, block: Block) -> None:
        self._cache.missed_vectors += len(block.keys)
        _show(block, self._selection, self._allowed)

    @contextmanager
    def _locked_matrix(self) -> Iterator[Matrix]:
        """Provide the matrix at this view's version. It may be used only within the block."""
        entry = self._entry
        with self._cache.lock:
            if not isinstance(matrix := entry.matrix, Matrix):
                matrix = entry.matrix = Matrix(self._space, self._version)
            try:
                matrix.move_to(self._version)
                yield matrix
            except MemoryError:
                entry.matrix = None  # It may have been changed in part.
                raise
            entry.max_position = max(entry.max_position, self._version.position + matrix.journal_bytes)

    def _scan_matrix(self) -> tuple[list[bytes], bytes | None]:
        """Show the cached vectors, and return the matrix's `missing` and `end`."""
        with self._cache.lock:
            self._cache.use(self._entry)
            if isinstance(self._entry.matrix, Matrix) and self._entry.matrix.needs_rebuild:
                self._entry.matrix = None
        with self._locked_matrix() as matrix:
            matrix.show(self._selection, self._allowed)
            return large_sorted(list(matrix.missing)), matrix.end

    def _refill(self, keys: list[bytes], block: Block, upcoming: int) -> None:
        """Add the block that was found for these missing keys."""
        with self._locked_matrix() as matrix:
            missing = matrix.missing
            missing.difference_update(set(keys).difference(block.keys))
            rows = [row for row, key in enumerate(block.keys) if key in missing]
            block = Block([block.keys[row] for row in rows], block.vectors[rows], block.norms[rows])
            missing.difference_update(block.keys[: matrix.add(block, upcoming, self._make_room)])

    def _cached_from(self, start: bytes, is_for_cache_only: bool = False) -> Iterator[Block]:
        """Yield the vectors of the keys from `start` on, after adding each block to the matrix if it ends
        there and has room. With `is_for_cache_only`, stop at the first block for which that fails.
        """
        position = self._tree.rank(start)
        for block in _blocks_from(self._tree, self._space, position):
            position += len(block.keys)
            upcoming, count = len(self._tree) - position, 0
            with self._locked_matrix() as matrix:
                if matrix.end == start and (count := matrix.add(block, upcoming, self._make_room)):
                    matrix.end = block.keys[count - 1] + b"\0"
            if is_for_cache_only and count < len(block.keys):
                return
            start = block.keys[-1] + b"\0"
            yield block
        self._finish(start)

    def _finish(self, start: bytes) -> None:
        """Note that there is no key from `start` on."""
        with self._locked_matrix() as matrix:
            if matrix.end == start:
                matrix.end = None
