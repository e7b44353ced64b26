"""Key-value storage for one replica of a leaderless keyspace. It implements `replica.Cells` on a shared
storage engine.

There is no replicated log to apply. The protocol core writes values directly, and the writes of each
event-loop iteration (turn) form one WAL record, numbered consecutively from 1. A flush stores the latest
values with the number of the last record they include. Recovery replays the records after that number.
"""

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b

import msgspec

from comity.formats.versions import FIRST, SUPPORTED
from comity.replica.walks import PAUSE
from comity.store.engines import Engine, layout
from comity.store.engines.layout import ABSENT, VALUE
from comity.store.errors import REBUILD_ADVICE, StateError
from comity.store.limits import KEY_OVERHEAD_BYTES, StoreLimits
from comity.store.persistence.flush import FlushJob
from comity.store.persistence.meta import Meta, decode_meta, encode_meta
from comity.store.persistence.snapshots import SnapshotSender
from comity.store.state.key_backlog import KeyBacklog
from comity.store.state.write_back_cache import STOPPED, WriteBackCache
from comity.store.values.logged_rows import LoggedRows, RowName

GENERATION = 2
"""The number under which the data is stored (see `layout`). It is fixed, because no snapshot ever replaces
the data.
"""
MAX_BACKUP_TRACKING_BYTES = 32 << 20
"""The memory limit of `KeyedStore.keys_since_backup`."""
DELETED_KEYS_PER_PAUSE = 2048
CLIENT = b"k"
"""The prefix that distinguishes client keys from the protocol's own keys."""

Put = tuple[bytes, bytes | None]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[bytes | RowName, bytes | None]]).decode


class KeyedStore:
    """The key-value state of one replica of a leaderless group.

    `applied` is the number of the last WAL record, `flushed` the last one written to the engine, and
    `durable` the last one that survives a crash without the WAL.
    """

    def __init__(self, group: int, engine: Engine, limits: StoreLimits | None = None) -> None:
        self.group = group
        self.engine = engine
        self.limits = limits or StoreLimits()
        data = engine.get(layout.meta_key(group))
        applied = keys = 0
        self._version = FIRST
        """The newest format version that the stored state uses."""
        if data is not None:
            meta = decode_meta(data, group)
            applied, keys, self._version = meta.applied, meta.keys, meta.version
        self.applied = self.flushed = self.durable = applied
        self._key_count = keys
        self._prefix = layout.generation_prefix(group, GENERATION)
        self._cells = WriteBackCache(engine, self._prefix, self.limits.cache_bytes)
        self._cells.join_pool(self.limits.cache_pool)
        self.rows = LoggedRows(self._cells.rows, applied)
        """The B-tree nodes of paged values. A turn that changes some must also `put` their key."""
        self._turn_writes: dict[bytes, bytes | None] = {}
        """The writes of the current event-loop iteration, with the last value for each key."""
        self.written_keys: KeyBacklog | None = None
        """The client keys written, without the prefix `CLIENT`, for a migration to copy. None while not
        tracking.
        """
        self.keys_since_backup: dict[bytes, None] | None = None
        """The client keys written since the last backup pass, with the prefix `CLIENT`. None while not
        tracking, or once they have exceeded the memory limit.
        """
        self._backup_tracking_bytes = 0
        self._turn_bytes = 0
        """The bytes of values read and written in the current event-loop iteration."""
        self._flush_job: FlushJob | None = None
        self._sender = SnapshotSender(engine, group, 0)

    # -- replica.Cells

    def get(self, key: bytes) -> bytes | None:
        """Return the value at a key, or None."""
        cells = self._cells
        value: bytes | None = (cells.dirty.get(key) or cells.load(key))[0]
        if value is not None:
            self._turn_bytes += len(value)
        return value

    def peek(self, key: bytes) -> bytes | None:
        """Return the value at a key, without counting its size towards the byte limit of this event-loop
        iteration.
        """
        value: bytes | None = (self._cells.dirty.get(key) or self._cells.load(key))[0]
        return value

    @property
    def puts(self) -> Iterable[Put]:
        """The (key, value) writes of the current event-loop iteration so far, with None for a deletion."""
        return self._turn_writes.items()

    def put(self, key: bytes, value: bytes | None) -> None:
        """Store a value, or delete the key if `value` is None, as part of this event-loop iteration's WAL
        record.
        """
        if self.written_keys is not None and key[:1] == CLIENT:
            self.written_keys.add(key[1:])
        if self.keys_since_backup is not None and key[:1] == CLIENT and key not in self.keys_since_backup:
            self.keys_since_backup[key] = None
            self._backup_tracking_bytes += len(key) + KEY_OVERHEAD_BYTES
            if self._backup_tracking_bytes > MAX_BACKUP_TRACKING_BYTES:
                self.keys_since_backup = None
        self._turn_writes[key] = value
        self._turn_bytes += len(value or b"")
        self._put(key, value)

    @property
    def full(self) -> bool:
        """Whether the current event-loop iteration has exceeded its limit on bytes read and written."""
        return self._turn_bytes > self.limits.turn_bytes

    def _put(self, key: bytes, value: bytes | None) -> None:
        old = self._cells.store(key, ABSENT if value is None else (value, self.applied + 1, 0))
        self._key_count += (value is not None) - (old[VALUE] is not None)

    def walk(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (hash, key, value) in hash order, starting at the hash `position`."""
        for item in self.peek_walk(position):
            self._turn_bytes += len(item[2])
            yield item

    def peek_walk(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (hash, key, value) in hash order, without counting the values towards the byte limit of this
        event-loop iteration.
        """
        for place, cell in self._cells.walk(position):
            value = cell[VALUE]
            assert value is not None
            yield int.from_bytes(place[: layout.HASH_BYTES], "big"), place[layout.HASH_BYTES :], value

    def walk_with_pauses(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        """See `replica.walks.walk_with_pauses`."""
        for item in self.peek_with_pauses(position):
            self._turn_bytes += len(item[2])
            yield item

    def peek_with_pauses(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        """Like `peek_walk`, with the pauses of `walk_with_pauses`. They lie between cursor buckets."""
        while True:
            for place, cell in self._cells.walk_step(position, max_deleted=DELETED_KEYS_PER_PAUSE):
                position = int.from_bytes(place[: layout.HASH_BYTES], "big")
                if cell is STOPPED:
                    yield position, PAUSE, PAUSE
                    break
                yield position, place[layout.HASH_BYTES :], cell[VALUE]
            else:
                return

    def track_writes(self) -> KeyBacklog:
        """Start recording the client keys that are written, and return the backlog that collects them."""
        self.written_keys = KeyBacklog()
        return self.written_keys

    def stop_tracking_writes(self) -> None:
        """Stop the recording that `track_writes` started."""
        self.written_keys = None

    def written_at(self, key: bytes) -> int:
        """Return the number of the WAL record that last wrote a key."""
        return (self._cells.dirty.get(key) or self._cells.load(key))[1]

    def __len__(self) -> int:
        return self._key_count

    @property
    def growth_bytes(self) -> int:
        """The approximate bytes by which the keys and values have grown since this store was opened. Negative
        if they shrank.
        """
        return self._cells.weight + self.rows.growth_bytes

    def take_keys_since_backup(self) -> list[bytes] | None:
        """Return the client keys written since the previous call, or None if they were not all tracked."""
        keys, self.keys_since_backup, self._backup_tracking_bytes = self.keys_since_backup, {}, 0
        return None if keys is None else [key[1:] for key in keys]

    # -- the log

    def record(self) -> tuple[int, bytes] | None:
        """End the event-loop iteration and return its writes as a WAL record (number, data), or None if there
        were none.
        """
        self._turn_bytes = 0
        if not self._turn_writes:
            return None
        puts, self._turn_writes = self._turn_writes, {}
        self.applied += 1
        if 2 * self._cells.hot_bytes > self._cells.cache_bytes:
            self._cells.rotate()
        return self.applied, _encode([*puts.items(), *(self.rows.take_writes() if self.rows.dirty else ())])

    def restore(self, records: Iterable[tuple[int, bytes]]) -> None:
        """Replay the WAL records that the engine lacks. Raise `StateError` for a gap or an
        unreadable record.
        """
        for number, data in records:
            if number <= self.applied:
                continue
            if number != self.applied + 1:
                raise StateError(
                    f"stored data is incomplete: record {number} follows record {self.applied}, and "
                    f"the records between them are missing; {REBUILD_ADVICE}"
                )
            try:
                puts = _decode(data)
            except msgspec.MsgspecError as error:
                raise StateError(
                    f"stored record {number} cannot be read ({error}); use the version that wrote "
                    f"it, or {REBUILD_ADVICE}"
                ) from error
            for key, value in puts:
                if isinstance(key, bytes):
                    self._put(key, value)
                else:
                    self.rows.replay(key, value)
            self.applied = number
        self.rows.skip_ids_of(self.applied)

    # -- flushing, with the same interface as `StateMachine`

    @property
    def cache(self) -> WriteBackCache:
        """The cache of decoded keys."""
        return self._cells

    def dirty_bytes(self) -> int:
        """Return the approximate bytes of unflushed data. The result is 0 only if there is nothing
        to flush.
        """
        return 0 if self.applied == self.flushed else 1 + self._cells.bytes_to_flush()

    def begin_flush(self, version: int = SUPPORTED.newest) -> FlushJob | None:
        """Return a job that flushes in format `version` or the stored format, whichever is newer.

        Return None if there is nothing to flush, a flush is in progress, or some writes are not yet in a WAL
        record.
        """
        if self._flush_job is not None or self.applied == self.flushed or self._turn_writes:
            return None
        self._version = max(self._version, version)
        meta = Meta(
            version=self._version,
            applied=self.applied,
            term=0,
            members=b"",
            stamp_ms=0,
            generation=GENERATION,
            keys=self._key_count,
            expires=0,
            uses=0,
            malformed=0,
            buckets=b"",
        )
        cells, rows = self._cells.begin_flush(), self._cells.rows
        erased = rows.flushing_deleted_collections
        self._flush_job = FlushJob(
            self.engine,
            index=self.applied,
            prefix=self._prefix,
            cells=cells,
            rows=(rows.flushing, erased),
            version=self._version,
            added={},
            removed={},
            clients=[],
            origins=[],
            traces=[],
            meta_key=layout.meta_key(self.group),
            meta=encode_meta(meta),
            clears=[layout.collection_rows_range(rows.family, each) for each in erased],
            sender=self._sender,
            stamp_ms=0,
        )
        return self._flush_job

    def end_flush(self, job: FlushJob) -> None:
        """Finish a flush whose job has run."""
        if job is not self._flush_job or not job.written:
            raise StateError(f"group {self.group}: an unknown or unwritten flush was reported as finished")
        self._flush_job = None
        self.flushed = job.index
        self._cells.end_flush()

    def synced(self) -> None:
        """Mark the last completed flush as durable. Call after the engine was synced."""
        self.durable = self.flushed

    # -- inspection

    def client_items(self, value_of: Callable[[bytes], bytes | None], position: int = 0) -> Iterator[Put]:
        """Yield (key, value) for every existing client key in hash order, decoding stored values with
        `value_of`.
        """
        for _, key, cell in self.peek_walk(position):
            if key[:1] == CLIENT:
                value = value_of(cell)
                if value is not None:
                    yield key[1:], value

    def digest(self, value_of: Callable[[bytes], bytes | None]) -> bytes:
        """Return a digest of all client keys and values, for comparing replicas. This scans every key."""
        state = blake2b(digest_size=32)
        for pair in self.client_items(value_of):
            state.update(_encode(pair))
        return state.digest()

    def stats(self) -> dict[str, int]:
        """Return counters and sizes for status output and metrics."""
        cells = self._cells
        return {
            "cells": self._key_count,
            "dirty_keys": len(cells.dirty) + len(cells.flushing),
            "dirty_bytes": self.dirty_bytes(),
            "cached_keys": len(cells.hot) + len(cells.cold),
            "cached_bytes": cells.hot_bytes + cells.cold_bytes,
            "cache_misses": cells.misses,
            "applied": self.applied,
            "flushed": self.flushed,
            "durable": self.durable,
        }

    def erase(self) -> None:
        """Delete all of this group's data from the engine, after its keyspace was dropped."""
        first, last = layout.GENERATION_META, layout.GENERATION_LAST
        self.engine.write((), [layout.generation_range(self.group, first, last)])

    def release_cache(self) -> None:
        """Free all keys in memory, including unflushed ones. Call only after `erase`."""
        self._cells.restart(self.engine)

    def close(self) -> None:
        """Release this group's resources. The shared engine stays open."""
        self._sender.close()
