"""A group's record of deleted keys, with which WATCH notices that a missing key has existed in between.

WATCH takes a *stamp* of a missing key: a log index that is at least that of the key's last write, and below
that of any later one. Stamps are kept for buckets of keys, so a stamp that is still the same proves that
nothing has happened. Otherwise, from format 10 on, the hashes of the recently deleted keys tell whether it
was this key. Only if they no longer reach back to the stamp does a transaction abort without a need.

All of this is replicated state, because every replica must decide an EXEC alike. A node may have hundreds
of groups, so each flush releases the full blocks, which the engine has, and packs the open one.

The markers of destructive commands are only in memory; see `commands.markers`.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from sys import byteorder
from typing import NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from comity.store.errors import REBUILD_ADVICE, StateError
from comity.store.old_formats import WITH_EXACT_WATCHES
from comity.store.state.probe_keys import is_probe_key

WATCH_BUCKETS = 1024
BLOCK_KEYS = 8192
"""The number of different keys in a full block. A flush writes only the blocks that have changed."""
FULL_BLOCKS = 32
"""The number of full blocks that are kept. All but one of them can be newer than a stamp."""
MAX_MARKERS = 128


class StoredBlock(msgspec.Struct, array_like=True):
    """A block of deleted keys in the storage engine."""

    number: int
    index: int
    """The log index at which the block became full. The newest block has `Deletions._forgotten` here."""
    hashes: bytes
    """The hash of each key, as big-endian u64 values."""
    writes: bytes
    """The log index at which each key last changed, in the same form."""


class _FullBlock(NamedTuple):
    """The number of a full `StoredBlock`, whose keys are sorted by hash, and its `index`."""

    number: int
    filled_at: int


class _Keys(NamedTuple):
    """The content of a `StoredBlock` in memory."""

    hashes: array[int]
    writes: array[int]


_decode = msgspec.msgpack.Decoder(StoredBlock).decode


def encode_words(numbers: Iterable[int]) -> bytes:
    """Encode log indexes or hashes as big-endian u64 values."""
    words = array("Q", numbers)
    if byteorder == "little":
        words.byteswap()
    return words.tobytes()


def decode_words(data: bytes) -> array[int]:
    """Decode the output of `encode_words`."""
    words = array("Q", data)
    if byteorder == "little":
        words.byteswap()
    return words


class Deletions:
    """The last deletion in each bucket of keys, and the keys that were deleted most recently."""

    __slots__ = (
        "_flushed_blocks",
        "_forgotten",
        "_full",
        "_keys",
        "_min_stamp",
        "_new_markers",
        "_open",
        "_packed",
        "_packed_count",
        "_read_row",
        "by_bucket",
        "is_changed",
        "markers",
    )

    def __init__(self) -> None:
        self.by_bucket = [0] * WATCH_BUCKETS
        """The log index of the last deletion in each hash bucket."""
        self._open: dict[int, int] = {}
        """The newest block: the log index at which each key last changed, by its hash."""
        self._packed: _Keys | None = None
        """The part of the newest block that precedes `_open`, in less memory. Keys may be in both."""
        self._packed_count = 0
        self._full: list[_FullBlock] = []
        self._keys: dict[int, _Keys] = {}
        """The full blocks that are not stored yet, or were needed since the last flush, by number."""
        self._read_row: Callable[[bytes], bytes | None]
        self._forgotten = 0
        """The log index up to which deletions may be missing from the blocks."""
        self._min_stamp = 0
        """Keeps the stamps of quiet buckets within reach of the blocks."""
        self._flushed_blocks = 0
        """The number of the first block that was not full at the last flush."""
        self.is_changed = False
        """Whether anything was recorded since the last flush began."""
        self._new_markers: tuple[bytes, ...] = ()
        self.markers: tuple[bytes, ...] = ()
        """The markers that a FLUSHDB or FLUSHALL has followed, with no client's key deleted after that."""

    def on_marker(self, token: bytes) -> None:
        """Note the marker of a destructive command."""
        self._new_markers = (*self._new_markers, token)[-MAX_MARKERS:]

    def on_emptied(self) -> None:
        """Note a FLUSHDB or FLUSHALL, after its deletions. The oldest marker stays, as the others merge
        into its event.
        """
        markers = self.markers + self._new_markers
        self.markers, self._new_markers = markers[:1] + markers[1:][-MAX_MARKERS:], ()

    def load(self, buckets: bytes, rows: Iterable[bytes], read_row: Callable[[bytes], bytes | None]) -> None:
        """Restore the state from the meta record's `buckets` and the stored blocks. `read_row` returns one of
        those later, by the suffix of its engine key.
        """
        self._read_row = read_row
        if buckets:
            self.by_bucket = decode_words(buckets).tolist()
        blocks = sorted(map(_decode, rows), key=lambda block: block.number)
        if not blocks:
            self._forgotten = self._min_stamp = max(self.by_bucket)
            return
        *full, newest = blocks
        self._full = [_FullBlock(each.number, each.index) for each in full]
        self._packed = _keys_in(newest)
        self._packed_count = len(self._packed.hashes)
        self._forgotten, self._flushed_blocks = newest.index, newest.number
        self._min_stamp = max(newest.index, full[-1].index if full else 0)

    def record(self, key: bytes, index: int, changed_at: int, cluster_format: int) -> None:
        """Record a deletion in the log entry `index`. The key last changed in the entry `changed_at`, which
        is an earlier one if it had expired.
        """
        hashed = xxh3_64_intdigest(key)
        self.by_bucket[hashed % WATCH_BUCKETS] = index
        self.is_changed = True
        if self.markers and not is_probe_key(key):
            self.markers = ()
        if cluster_format < WITH_EXACT_WATCHES:
            self._forgotten = self._min_stamp = index
            return
        self._open[hashed] = changed_at
        if len(self._open) + self._packed_count >= BLOCK_KEYS and len(self._unpacked()) >= BLOCK_KEYS:
            hashes = sorted(self._open)
            writes = array("Q", map(self._open.__getitem__, hashes))
            self._keys[self._open_number] = _Keys(array("Q", hashes), writes)
            self._full.append(_FullBlock(self._open_number, index))
            self._open, self._min_stamp = {}, index
            if len(self._full) > FULL_BLOCKS:
                self._keys.pop(self._full[0].number, None)
                self._forgotten = max(self._forgotten, self._full.pop(0).filled_at)

    def _unpacked(self) -> dict[int, int]:
        """Move the whole newest block into `_open`, and return that."""
        if self._packed is not None:
            self._open = dict(zip(*self._packed, strict=True)) | self._open
            self._packed, self._packed_count = None, 0
        return self._open

    def _keys_of(self, number: int) -> _Keys:
        if (keys := self._keys.get(number)) is not None:
            return keys
        row = self._read_row(_suffix(number))
        if row is None or (block := _decode(row)).number != number:
            raise StateError(f"block {number} of the deleted keys is missing; {REBUILD_ADVICE}")
        return _keys_in(block)

    def record_all(self, index: int) -> None:
        """Record that the log entry `index` may have deleted any key."""
        self.by_bucket = [index] * WATCH_BUCKETS
        self.markers = ()
        self._forgotten = self._min_stamp = index
        self.is_changed = True

    def stamp(self, key: bytes, cluster_format: int) -> int:
        """Return the stamp of a key."""
        last = self.by_bucket[xxh3_64_intdigest(key) % WATCH_BUCKETS]
        return last if last >= self._min_stamp or cluster_format < WITH_EXACT_WATCHES else self._min_stamp

    def may_have_changed(self, key: bytes, stamp: int) -> bool:
        """Return whether a key that has changed after `stamp` may have been deleted."""
        hashed = xxh3_64_intdigest(key)
        if self.by_bucket[hashed % WATCH_BUCKETS] <= stamp:
            return False
        if self._forgotten > stamp or self._unpacked().get(hashed, 0) > stamp:
            return True
        for number, filled_at in reversed(self._full):
            if filled_at <= stamp:
                break
            hashes, writes = self._keys[number] = self._keys_of(number)
            at = bisect_left(hashes, hashed)
            if at < len(hashes) and hashes[at] == hashed:
                return writes[at] > stamp
        return False

    @property
    def approximate_count(self) -> int:
        """About how many keys were ever deleted one by one. It is the same on all replicas."""
        return self._open_number * BLOCK_KEYS

    @property
    def _open_number(self) -> int:
        return self._full[-1].number + 1 if self._full else 0

    def rows(self, first: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Yield the blocks from the number `first` on, each with the suffix of its engine key. The suffixes
        form a ring, so a new block overwrites the one that it displaces.
        """
        if not (self._open or self._packed_count or self._full):
            return
        for number, index in self._full:
            if number >= first:
                yield _row(number, index, *self._keys_of(number))
        yield _row(self._open_number, self._forgotten, *self._pack())

    def _pack(self) -> _Keys:
        """Move the whole newest block into `_packed`, and return that."""
        if self._packed is not None and self._open.keys().isdisjoint(self._packed.hashes):
            self._packed.hashes.extend(self._open)
            self._packed.writes.extend(self._open.values())
        else:
            whole = self._unpacked()
            self._packed = _Keys(array("Q", whole), array("Q", whole.values()))
        self._open, self._packed_count = {}, len(self._packed.hashes)
        return self._packed

    def begin_flush(self) -> list[tuple[bytes, bytes]]:
        """Return the `rows` that have changed since the last call."""
        changed = list(self.rows(self._flushed_blocks)) if self.is_changed else []
        self._flushed_blocks, self.is_changed = self._open_number, False
        return changed

    def end_flush(self) -> None:
        """Release the full blocks that the engine has."""
        self._keys = {number: keys for number, keys in self._keys.items() if number >= self._flushed_blocks}


def _suffix(number: int) -> bytes:
    return bytes([number % (FULL_BLOCKS + 1)])


def _row(number: int, index: int, hashes: array[int], writes: array[int]) -> tuple[bytes, bytes]:
    block = StoredBlock(number, index, encode_words(hashes), encode_words(writes))
    return _suffix(number), msgspec.msgpack.encode(block)


def _keys_in(block: StoredBlock) -> _Keys:
    return _Keys(decode_words(block.hashes), decode_words(block.writes))
