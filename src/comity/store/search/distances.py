"""Selects the nearest vectors. This module imports NumPy.

A matrix product is fast, but its rounding depends on the processor and on a row's position. So it only bounds
each distance, to rule out most rows. The distances of the others are sums of doubles in the order of the
dimensions, which depend on nothing but the two vectors.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import islice, takewhile
from math import inf
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comity.store.state.index_definition import VectorSpace

Array = NDArray[Any]

MAX_BLOCK_ROWS = 2048
MAX_BLOCK_BYTES = 1 << 20
"""Vectors are processed in blocks of this size, so that no step holds the interpreter's lock for long."""
MIN_NORM, MAX_NORM = 1e-15, 1e15
"""Between these lengths, a product of vectors neither overflows nor loses precision by underflow."""
WIDENING_FACTOR = 4
"""The factor by which the number of candidates grows while too many of them are excluded."""


def ignoring_float_errors() -> AbstractContextManager[object]:
    """Return the context in which this module must be used. Infinities and NaNs are ordinary input."""
    return np.errstate(all="ignore")


def element_type(space: VectorSpace) -> np.dtype[Any]:
    """Return the type of the elements in memory. Those of 16 bits are widened, which is exact."""
    return np.dtype("<f8" if space.element == "FLOAT64" else "<f4")


def vector_bytes(space: VectorSpace) -> int:
    """Return the size of one vector in memory."""
    return space.dimensions * element_type(space).itemsize


def _elements(space: VectorSpace, stored: bytes) -> Array:
    if space.element == "FLOAT16":
        return np.frombuffer(stored, "<f2").astype(np.float32)
    if space.element == "BFLOAT16":
        return (np.frombuffer(stored, "<u2").astype(np.uint32) << 16).view(np.float32)
    return np.frombuffer(stored, element_type(space))


def block_rows(space: VectorSpace) -> int:
    """Return the number of vectors in a block."""
    return max(1, min(MAX_BLOCK_ROWS, MAX_BLOCK_BYTES // vector_bytes(space)))


class Block(NamedTuple):
    """Some vectors, one in each row."""

    keys: list[bytes]
    vectors: Array
    norms: Array
    """Their lengths, or NaN where a matrix product says nothing about the distance."""


def decode_block(space: VectorSpace, keys: list[bytes], stored: list[bytes]) -> Block:
    """Return the block of these stored vectors."""
    vectors = _elements(space, b"".join(stored)).reshape(len(keys), space.dimensions)
    norms = np.sqrt(np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64))
    return Block(keys, vectors, np.where((norms >= MIN_NORM) & (norms <= MAX_NORM), norms, np.nan))


def _row_sums(terms: Array) -> Array:
    return np.add.accumulate(terms, axis=1)[:, -1]  # Unlike `sum`, it has a defined order.


def _rescaled(vectors: Array) -> Array:
    """Divide each row by a power of two, which is exact, so that its squares stay within range."""
    scaled: Array = np.ldexp(vectors, -np.frexp(np.abs(vectors).max(axis=1, keepdims=True))[1])
    return scaled


class Selection:
    """The result of one search, which grows as it is shown vectors. No key may be shown twice.

    It keeps the `count` nearest, or all if that is None, up to the distance `radius`. `step` counts work.
    """

    def __init__(
        self,
        space: VectorSpace,
        vector: bytes,
        count: int | None,
        radius: float,
        is_excluded: Callable[[bytes], bool] | None,
        step: Callable[[], None],
    ) -> None:
        self.space, self._count, self._is_excluded, self._step = space, count, is_excluded, step
        query = decode_block(space, [b""], [vector])
        self.query: Array = query.vectors[0]
        self._norm = float(query.norms[0])
        self._limit = float(self.query.dtype.type(radius))
        """The greatest distance that can still be part of the result."""
        self.found: list[tuple[float, bytes]] = []
        """The (distance, key) pairs. They are in order if there is a `count`."""

    def add_block(self, block: Block, is_wanted: Array | None = None) -> None:
        """Consider the vectors of a block, or those for which `is_wanted` is true."""
        self.add(block.keys, block.vectors @ self.query, block.norms, is_wanted, block.vectors.__getitem__)

    def add(
        self,
        keys: Sequence[bytes],
        products: Array,
        norms: Array,
        is_wanted: Array | None,
        vectors_at: Callable[[Array], Array],
    ) -> None:
        """Consider rows, given their inner products with `query`. `vectors_at` returns ascending rows."""
        lower, upper = self._bounds(products, norms)
        # A bound may be NaN, so the comparisons ask only whether a row is certainly too far away.
        is_open = ~(lower > self._limit)
        if is_wanted is not None:
            is_open &= is_wanted
            upper[~is_wanted] = inf
        wanted = len(upper) if self._count is None else self._count
        while True:
            cutoff = inf
            if wanted < len(upper):
                upper.partition(wanted - 1)
                cutoff = float(upper[wanted - 1])
            rows = np.flatnonzero(is_open & ~(lower > min(self._limit, cutoff)))
            for part in self.in_blocks(rows):
                self._keep(keys, part, self._distances(vectors_at(part)))
            if not self._limit > cutoff:
                return
            is_open[rows] = False
            wanted *= WIDENING_FACTOR

    def in_blocks(self, rows: Array) -> Iterator[Array]:
        """Yield row numbers a block at a time."""
        size = block_rows(self.space)
        for start in range(0, len(rows), size):
            self._step()
            yield rows[start : start + size]

    def _bounds(self, products: Array, norms: Array) -> tuple[Array, Array]:
        """Return a lower and an upper bound on each result of `_distances`.

        In any order of summation, an inner product is off by at most about `dimensions * epsilon / 2` times
        the product of the lengths (Higham, Accuracy and Stability of Numerical Algorithms, section 3.1). The
        margin also covers the errors of the lengths and of `_distances`.
        """
        margin = 3 * (self.space.dimensions + 8) * float(np.finfo(self.query.dtype).eps)
        error: Array | float
        if self.space.metric == "COSINE":
            estimate, error = 1 - products / (norms * self._norm), margin
        elif self.space.metric == "IP":
            rounding = 2 * float(np.finfo(self.query.dtype).eps)
            estimate, error = 1 - products.astype(np.float64), norms * (margin * self._norm) + rounding
        else:
            squares = norms * norms + self._norm * self._norm
            estimate, error = squares - 2 * products, squares * (2 * margin)
        return estimate - error, estimate + error

    def _distances(self, vectors: Array) -> Array:
        rows, query = vectors.astype(np.float64), self.query.astype(np.float64)[np.newaxis]
        if self.space.metric == "L2":
            rows -= query
            distances = _row_sums(rows * rows)
        elif self.space.metric == "IP":
            distances = 1 - _row_sums(rows * query)
        else:
            if self.space.element == "FLOAT64":
                rows, query = _rescaled(rows), _rescaled(query)
            lengths = np.sqrt(_row_sums(rows * rows) * _row_sums(query * query))
            distances = np.where(lengths == 0, 1.0, np.clip(1 - _row_sums(rows * query) / lengths, 0, 2))
        return np.where(np.isnan(distances), inf, distances).astype(self.query.dtype)

    def _keep(self, keys: Sequence[bytes], rows: Array, distances: Array) -> None:
        is_near = distances <= self._limit
        pairs = zip(distances[is_near].tolist(), [keys[row] for row in rows[is_near].tolist()], strict=True)
        found, count, is_excluded = self.found, self._count, self._is_excluded
        if count is None:
            found.extend(pairs)
            return
        better = iter(sorted(pairs))
        if len(found) == count:
            better = takewhile(found[-1].__gt__, better)
        if is_excluded is not None:
            better = (pair for pair in better if not is_excluded(pair[1]))
        if added := list(islice(better, count)):
            self.found = found = sorted(found + added)[:count]
            if len(found) == count:
                self._limit = found[-1][0]
