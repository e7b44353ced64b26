"""All search indexes of a shard, and their records in the storage engine."""

from collections.abc import Iterable

import msgspec

from comity.store.state.prefix_map import PrefixMap
from comity.store.state.search_snapshots import Snapshots
from comity.store.state.shard_index import ShardIndex
from comity.store.values.rows import Rows, encode

NUMBER_BYTES = 8
VERSION_KEY = b""
"""The key of the record that holds the version. The key of an index's record is its number."""
DEFERRED_KEY = b"d"
"""The key of the record of `IndexSet.deferred`, which exists only while that has keys."""

_decode_deferred = msgspec.msgpack.Decoder(dict[bytes, int]).decode


class IndexSet(dict[int, ShardIndex]):
    """The indexes by `Definition.number`. `version` is the catalogue version that last configured them."""

    __slots__ = (
        "_flushed_numbers",
        "_flushed_version",
        "_has_unflushed_deferrals",
        "_numbers",
        "all_changed_at",
        "changed_at",
        "deferred",
        "is_overdue",
        "snapshot_name",
        "snapshots",
        "version",
        "written",
    )

    def __init__(self, rows: Rows, records: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """`records` are the stored ones, with keys that lack their family's prefix."""
        self.version = 0
        self.written: set[int] = set()
        """The indexes with a document that was written since `take_written`. This is not replicated state."""
        self.changed_at: dict[int, int] = {}
        self.all_changed_at = 0
        """Like `changed_at`, a log index for `last_change`. Neither is replicated."""
        self.snapshots = Snapshots()
        self.snapshot_name = b""
        """In the view of one of the `snapshots`, its name."""
        self.deferred: dict[bytes, int] = {}
        """The keys that later log entries will index, in order, each with the first index that lacks it."""
        self.is_overdue = False
        """Whether keys have remained deferred after the step with which the latest log entry began."""
        self._has_unflushed_deferrals = False
        for key, record in records:
            if key == VERSION_KEY:
                self.version = int.from_bytes(record, "big")
            elif key == DEFERRED_KEY:
                self.deferred = _decode_deferred(record)
            else:
                self[int.from_bytes(key, "big")] = ShardIndex.decode(record, rows)
        self._flushed_version, self._flushed_numbers = self.version, set(self)
        self.map_prefixes()

    def map_prefixes(self) -> None:
        """Prepare `numbers_for`, after indexes have been added or removed."""
        self.written.intersection_update(self)
        self._numbers = PrefixMap[list[int]]()
        for number in sorted(self):
            for prefix in self[number].definition.prefixes:
                self._numbers.setdefault(prefix, []).append(number)

    def take_written(self) -> set[int]:
        """Return and reset `written`."""
        written, self.written = self.written, set()
        return written

    def last_change(self, number: int) -> int:
        """Return a log index since which the documents of an index have not changed, except by expiry."""
        return self.changed_at.get(number, self.all_changed_at)

    def note_change_of_all(self, log_index: int) -> None:
        """Record that a log entry may have changed any document."""
        self.changed_at, self.all_changed_at = {}, log_index

    def numbers_for(self, key: bytes) -> list[int]:
        """Return the indexes that have a prefix of a key, in order. The other indexes cost nothing."""
        prefixes = self._numbers.prefixes_of(key)
        if len(prefixes) == 1:
            return self._numbers[prefixes[0]]
        return sorted({number for prefix in prefixes for number in self._numbers[prefix]})

    def numbers_for_any(self, keys: Iterable[bytes]) -> list[int]:
        """Return the `numbers_for` any of some keys."""
        return sorted({number for key in keys for number in self.numbers_for(key)}) if self else []

    def defer(self, key: bytes, first_number: int = 0) -> None:
        """Leave it to later log entries to update the indexes from `first_number` on for a key."""
        self.deferred[key] = min(first_number, self.deferred.get(key, first_number))
        self._has_unflushed_deferrals = True

    def advance_deferred(self, finished: Iterable[bytes], unfinished: dict[bytes, int]) -> None:
        """Note the keys that need no more work, and the next index of those that are partly indexed."""
        self._has_unflushed_deferrals |= bool(self.deferred)
        for key in finished:
            del self.deferred[key]
        self.deferred = self.deferred | unfinished  # The copy frees the room of the finished keys.
        self.is_overdue = bool(self.deferred)

    def discard_deferred(self) -> None:
        """Forget the deferred keys, because all keys or all indexes are gone."""
        self.advance_deferred([*self.deferred], {})

    def on_rows(self, view: Rows, numbers: Iterable[int] | None = None) -> IndexSet:
        """Return all or some indexes as they are now, with their nodes read through a view of the rows."""
        copy = IndexSet(view)
        copy.version = self.version
        for number in self if numbers is None else filter(self.__contains__, numbers):
            copy[number] = self[number].on_rows(view)
            copy.changed_at[number] = self.last_change(number)
        copy.map_prefixes()
        return copy

    def begin_flush(self) -> list[tuple[bytes, bytes | None]]:
        """Return the records that have changed since the previous call. None deletes a record."""
        changed: dict[int, bytes | None] = dict.fromkeys(sorted(self._flushed_numbers.difference(self)))
        for number, index in self.items():
            if index.is_unflushed:
                changed[number], index.is_unflushed = index.record(), False
        writes = [(number.to_bytes(NUMBER_BYTES, "big"), record) for number, record in changed.items()]
        if self.version != self._flushed_version:
            writes.append((VERSION_KEY, self.version.to_bytes(NUMBER_BYTES, "big")))
        if self._has_unflushed_deferrals:
            writes.append((DEFERRED_KEY, encode(self.deferred) if self.deferred else None))
        self._flushed_version, self._flushed_numbers = self.version, set(self)
        self._has_unflushed_deferrals = False
        return writes
