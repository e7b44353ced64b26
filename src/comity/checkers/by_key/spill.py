"""Operations in a file, sorted into piles so that all those on one object are in the same pile."""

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
"""Keys that are still together after so many dealings have equal hashes, and are told apart by name."""
OPERATION_BYTES = 900
"""What deciding and explaining take for each operation, beside its values."""
SWELLING = 10
"""How many times as large values may be in memory as in the file."""


class Pile:
    """Where some objects' operations are. key: one of those objects; mixed: whether there are others."""

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.mixed = False
        self.offsets = array("q")
        self.lengths = array("q")
        self.operations = 0
        self.memory_bytes = 0
        """What it takes to judge them, estimated."""


def unpacked(chunk: bytes) -> list[Operation]:
    """The operations in one of `Shelf.chunks`."""
    operations: list[Operation] = pickle.loads(chunk)  # noqa: S301 - written by this very check
    return operations


class Shelf:
    """file: an empty temporary one without a buffer. split: which object an operation is about."""

    def __init__(self, file: IO[bytes], split: Callable[[Operation], Hashable]) -> None:
        self.file = file
        self.split = split

    def deal(self, batches: Iterable[list[Operation]], memory_bytes: int, depth: int = 0) -> Iterator[Pile]:
        """Piles each of which fits into that memory, or has one object only.

        Python's own hash is the one that agrees with a dictionary on which keys are the same (1 and 1.0).
        It differs from run to run, so nothing that is told may depend on who shares a pile.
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
        """Its operations, in batches that are worth dealing."""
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
        """Their operations, as they travel."""
        for pile in piles:
            for offset, length in zip(pile.offsets, pile.lengths, strict=True):
                yield os.pread(self.file.fileno(), length, offset)
