"""Spills operations to a file, hash-partitioned so that all operations on one key share a bucket."""

from __future__ import annotations

import os
import pickle
import tempfile
from array import array
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import IO

from comity.checkers.errors import CheckerError
from comity.checkers.history import Operation

PILES = 512
HASHED_ROUNDS = 3
"""Rounds of hash partitioning. Keys that still share a bucket have equal hashes and get one bucket each."""
OPERATION_BYTES = 900
"""Estimated memory per operation for checking and explaining, excluding its values."""
SWELLING = 10
"""Worst-case ratio of a value's size in memory to its serialized size."""


class Pile:
    """The file extents that hold the operations of some keys.

    `key` is one of these keys, and `mixed` is True if there are others.
    """

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.mixed = False
        self.offsets = array("q")
        self.lengths = array("q")
        self.operations = 0
        self.memory_bytes = 0
        """Estimated memory needed to check the bucket."""


def unpacked(chunk: bytes) -> list[Operation]:
    """Deserialize one chunk from `SpillFile.chunks`."""
    operations: list[Operation] = pickle.loads(chunk)  # noqa: S301 - written by this very check
    return operations


class Shelf:
    """A temporary file of operations, partitioned by key.

    `file` must be empty and unbuffered. `split` maps an operation to its key.
    """

    def __init__(self, file: IO[bytes], split: Callable[[Operation], Hashable]) -> None:
        self.file = file
        self.split = split

    def deal(self, batches: Iterable[list[Operation]], memory_bytes: int, depth: int = 0) -> Iterator[Pile]:
        """Partition the operations into buckets that each fit in `memory_bytes` or hold a single key.

        Python's `hash` is used because it agrees with dict equality (1 and 1.0 are one key). It varies
        between runs, so no output may depend on which keys share a bucket.
        """
        piles: dict[Hashable, Pile] = {}
        for batch in batches:
            dealt: defaultdict[Pile, list[Operation]] = defaultdict(list)
            for operation in batch:
                key = self.split(operation)
                place = hash((depth, key)) % PILES if depth < HASHED_ROUNDS else key
                pile = piles.get(place)
                if pile is None:
                    pile = piles[place] = Pile(key)
                elif depth < HASHED_ROUNDS and key != pile.key:
                    pile.mixed = True
                dealt[pile].append(operation)
            self._write(dealt)
        for pile in piles.values():
            if pile.mixed and pile.memory_bytes > memory_bytes:
                yield from self.deal(self._again(pile), memory_bytes, depth + 1)
            else:
                yield pile

    def _write(self, dealt: dict[Pile, list[Operation]]) -> None:
        for pile, operations in dealt.items():
            chunk = pickle.dumps(operations, pickle.HIGHEST_PROTOCOL)
            pile.offsets.append(self.file.tell())
            pile.lengths.append(len(chunk))
            pile.operations += len(operations)
            pile.memory_bytes += OPERATION_BYTES * len(operations) + SWELLING * len(chunk)
            try:
                while chunk:
                    chunk = chunk[self.file.write(chunk) :]
            except OSError as error:
                raise CheckerError(
                    f"cannot sort the history by key in {tempfile.gettempdir()}: {error.strerror}; set "
                    "TMPDIR to a directory with enough free space for the uncompressed history"
                ) from error

    def _again(self, pile: Pile) -> Iterator[list[Operation]]:
        """Read a bucket back in batches that are large enough to repartition efficiently."""
        batch: list[Operation] = []
        size = 0
        for chunk in self.chunks([pile]):
            batch += unpacked(chunk)
            size += len(chunk)
            if size > PILES * 4096:
                yield batch
                batch, size = [], 0
        yield batch

    def chunks(self, piles: Iterable[Pile]) -> Iterator[bytes]:
        """Yield the serialized operations of the given buckets."""
        for pile in piles:
            for offset, length in zip(pile.offsets, pile.lengths, strict=True):
                yield os.pread(self.file.fileno(), length, offset)
