"""Spills operations to a file, hash-partitioned so that all operations on one key share a bucket."""

import os
import pickle
import tempfile
from array import array
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import IO

from comity.checkers.errors import CheckerError
from comity.checkers.history import Operation

BUCKETS = 512
"""The number of buckets in one round of hash partitioning."""
HASHED_ROUNDS = 3
"""Rounds of hash partitioning. A bucket that is still too large after them is split into one bucket
per key.
"""
OPERATION_BYTES = 900
"""Estimated memory per operation for checking and explaining, excluding its values."""
MEMORY_EXPANSION = 10
"""The assumed ratio of a value's size in memory to its serialized size."""


class Bucket:
    """The file extents that hold the operations of one or more keys. `key` is the first key added."""

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.has_several_keys = False
        self.offsets = array("q")
        self.lengths = array("q")
        self.operations = 0
        """The number of operations in the bucket."""
        self.memory_bytes = 0
        """Estimated memory needed to check the bucket."""


def unpack_chunk(chunk: bytes) -> list[Operation]:
    """Deserialize one chunk from `SpillFile.chunks`."""
    operations: list[Operation] = pickle.loads(chunk)  # noqa: S301 - written by this very check
    return operations


class SpillFile:
    """A temporary file of operations, partitioned by key.

    `file` must be empty and unbuffered. `split` maps an operation to its key.
    """

    def __init__(self, file: IO[bytes], split: Callable[[Operation], Hashable]) -> None:
        self.file = file
        self.split = split

    def partition(
        self, batches: Iterable[list[Operation]], memory_bytes: int, depth: int = 0
    ) -> Iterator[Bucket]:
        """Partition the operations into buckets that each fit in `memory_bytes` or hold a single key.

        Python's `hash` is used because it agrees with dict equality (1 and 1.0 are one key). It varies
        between runs, so no output may depend on which keys share a bucket.
        """
        buckets: dict[Hashable, Bucket] = {}
        for batch in batches:
            groups: defaultdict[Bucket, list[Operation]] = defaultdict(list)
            for operation in batch:
                key = self.split(operation)
                place = hash((depth, key)) % BUCKETS if depth < HASHED_ROUNDS else key
                bucket = buckets.get(place)
                if bucket is None:
                    bucket = buckets[place] = Bucket(key)
                elif depth < HASHED_ROUNDS and key != bucket.key:
                    bucket.has_several_keys = True
                groups[bucket].append(operation)
            self._write(groups)
        for bucket in buckets.values():
            if bucket.has_several_keys and bucket.memory_bytes > memory_bytes:
                yield from self.partition(self._reread(bucket), memory_bytes, depth + 1)
            else:
                yield bucket

    def _write(self, groups: dict[Bucket, list[Operation]]) -> None:
        for bucket, operations in groups.items():
            chunk = pickle.dumps(operations, pickle.HIGHEST_PROTOCOL)
            bucket.offsets.append(self.file.tell())
            bucket.lengths.append(len(chunk))
            bucket.operations += len(operations)
            bucket.memory_bytes += OPERATION_BYTES * len(operations) + MEMORY_EXPANSION * len(chunk)
            try:
                while chunk:
                    chunk = chunk[self.file.write(chunk) :]
            except OSError as error:
                raise CheckerError(
                    f"cannot sort the history by key in {tempfile.gettempdir()}: {error.strerror}; set "
                    "TMPDIR to a directory with enough free space for the uncompressed history"
                ) from error

    def _reread(self, bucket: Bucket) -> Iterator[list[Operation]]:
        """Read a bucket back in batches that are large enough to repartition efficiently."""
        batch: list[Operation] = []
        size = 0
        for chunk in self.chunks([bucket]):
            batch += unpack_chunk(chunk)
            size += len(chunk)
            if size > BUCKETS * 4096:
                yield batch
                batch, size = [], 0
        yield batch

    def chunks(self, buckets: Iterable[Bucket]) -> Iterator[bytes]:
        """Yield the serialized operations of the given buckets."""
        for bucket in buckets:
            for offset, length in zip(bucket.offsets, bucket.lengths, strict=True):
                yield os.pread(self.file.fileno(), length, offset)
