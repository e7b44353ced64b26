"""Tracks which keys a live migration still has to copy.

Every key is copied once, in hash order, and again after each change. Changes are discovered from the dirty
set at flush time, so tracking adds no cost to individual writes.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice

from comity.store.bulk.blocks import Records, is_portable
from comity.store.engines.layout import EXPIRES_MS, HASH_BYTES, VALUE, VERSION, Cell
from comity.store.state.context import CommandContext
from comity.store.state.key_backlog import KeyBacklog
from comity.store.state.key_versions import INDEX_MASK
from comity.store.values.records import EXPIRES, STRING, decode_cell, split_record

MAX_SCANNED = 4096
"""The maximum number of keys scanned in one step, which matters when few keys match the prefix."""

MAX_STEP_BYTES = 1 << 20
"""The target size of the values in one step. The last value may exceed it."""

RECORDS_PER_KEY = 4
"""This many strings in a block count as one key that is copied with a command."""
_START = bytes(HASH_BYTES)
_STRINGS = (STRING, STRING + EXPIRES)

DECODING_FACTOR = 4
"""The record of a collection takes about this many times its size once the target has decoded it."""

MAX_SCAN_CREDIT = 32_768
"""How many scanned keys count against later changed ones, which arrive in a burst at each flush."""

MAX_QUEUED_FLUSHES = 3
"""The maximum number of flushes whose changed keys may wait to be scanned. Each keeps its values in
memory.
"""

MAX_SESSION_TOMBSTONES = 1_000_000
"""The maximum number of client sessions that may be evicted during one attempt of a migration."""

REPLACED = "all keys were deleted or replaced during the migration"
REWOUND = "the clock was set back during the migration"
OVERFLOWED = "the data changed faster than the migration could copy it"

KeyCells = list[tuple[bytes, Cell | None]]
"""Keys with their current (value, log index, expiry time), or None for deleted keys."""


class MigrationCursor:
    """An iterator over the keys with a given prefix that a migration source still has to send."""

    def __init__(self, context: CommandContext, prefix: bytes) -> None:
        self.context = context
        context.may_stage = False
        self.prefix = prefix
        self._lost_reason = ""
        self.session_tombstones: list[bytes] = []
        """Tombstones of the client sessions evicted during the migration."""
        self.scan_complete = False
        """Whether the initial scan of all keys is complete."""
        self.excess_changes = 0
        """How many more changed keys than scanned keys were returned."""
        self._position = _START
        """The hash and name of the next key to scan."""
        self._queued_through_index = context.index
        """The log index up to which all changes have been queued."""
        self._sent_deletions: set[bytes] = set()
        """Keys sent as deleted since the last flush. They are listed because a deleted key has no log index
        that shows whether its deletion was already sent.
        """
        self._flushed_changes: deque[Iterator[bytes]] = deque()
        self._queued_keys = KeyBacklog()

    @property
    def lost_reason(self) -> str:
        """Why it is no longer known which keys have changed, or "" if it is known."""
        return OVERFLOWED if self._queued_keys.overflowed else self._lost_reason

    @property
    def _expired_through_ms(self) -> int:
        """The expiry time up to which keys count as deleted. With a change feed, only reclaimed keys do,
        because the group that reclaims a key records its expiry.
        """
        return 0 if self.context.feed.settings.epoch else self.context.now_ms

    def cell(self, key: bytes) -> Cell | None:
        """Return the record to send for a key, or None to delete it at the target."""
        cell = self.context.dirty.get(key) or self.context.load(key)
        return None if cell[VALUE] is None or 0 < cell[EXPIRES_MS] <= self._expired_through_ms else cell

    def on_flush(self) -> None:
        """Remember the keys changed since the last flush, so that they are sent again. Call just before a
        flush begins.
        """
        if self.lost_reason:
            return
        self.session_tombstones += self.context.clients.expired.unflushed_tombstones()
        if len(self.session_tombstones) > MAX_SESSION_TOMBSTONES:
            self.invalidate(OVERFLOWED)
            return
        self._flushed_changes.append(
            self._newly_changed_keys(self.context.dirty, self._queued_through_index, self._sent_deletions)
        )
        self._sent_deletions = set()
        if len(self._flushed_changes) <= MAX_QUEUED_FLUSHES:
            return
        # Nothing is consuming changes (a target may be down). Keep only the keys, to release the values.
        for fresh in self._flushed_changes:
            self._queue_matching(fresh)
        self._flushed_changes.clear()

    def _queue_matching(self, keys: Iterable[bytes]) -> None:
        self._queued_keys.extend([key for key in keys if key.startswith(self.prefix)])

    def invalidate(self, reason: str = REPLACED) -> None:
        """Give up tracking, because it is no longer known which keys have changed."""
        self._lost_reason = reason
        self._flushed_changes.clear()
        self._queued_keys.clear()

    def _newly_changed_keys(self, dirty: dict[bytes, Cell], known: int, gone: set[bytes]) -> Iterator[bytes]:
        for key, cell in dirty.items():
            if cell[VERSION] & INDEX_MASK > known or (cell[VALUE] is None and key not in gone):
                yield key

    def requeue(self, keys: Iterable[bytes]) -> None:
        """Queue keys to be sent again."""
        self._queued_keys.extend(keys)

    def rewind(self) -> None:
        """Restart the scan, so that all keys are sent again."""
        self.scan_complete, self._position = False, _START

    def collect_changes(self) -> int:
        """Queue the unflushed changes, and return the number of queued keys."""
        fresh = self._newly_changed_keys(self.context.dirty, self._queued_through_index, self._sent_deletions)
        self._queue_matching(fresh)
        self._queued_through_index = self.context.index
        return len(self._queued_keys)

    def next(self, limit: int) -> KeyCells:
        """Return up to `limit` keys to send with their records, or fewer if their values are large.

        Once the initial scan is complete and `is_drained` is true, no keys are returned until a flush or
        `collect_changes` finds further changes.
        """
        found, records = self.next_with_records(limit, 1)
        return found + [(key, decode_cell(record, self.context.rows)) for key, record in records.items()]

    def next_with_records(self, limit: int, ratio: int = RECORDS_PER_KEY) -> tuple[KeyCells, Records]:
        """Like `next`, but leave the scanned records that are portable undecoded. `ratio` strings count as
        one key toward the limit. A key may be in both results.
        """
        records: Records = {}
        if self.lost_reason:
            return [], records
        found = self._take_changed_keys(limit)
        changed, room = len(found), MAX_STEP_BYTES - _size_of(found)
        if not self.scan_complete and len(found) < limit and room > 0:
            cells, records = self._continue_scan(ratio * (limit - len(found)), room, ratio)
            found += cells
        scanned = len(found) - changed + len(records)
        self.excess_changes = max(-MAX_SCAN_CREDIT, self.excess_changes + changed - scanned)
        return found, records

    @property
    def is_drained(self) -> bool:
        """Whether all changes are known, and none is waiting to be sent."""
        return not (self._queued_keys or self._flushed_changes or self.lost_reason)

    def _take_changed_keys(self, limit: int) -> KeyCells:
        while self._flushed_changes and len(self._queued_keys) < limit:
            candidates = list(islice(self._flushed_changes[0], MAX_SCANNED))
            if not candidates:
                self._flushed_changes.popleft()
                continue
            self._queue_matching(candidates)
            if len(candidates) == MAX_SCANNED:
                break
        handed_out: KeyCells = []
        size = 0
        # Double the read size each time, because the sizes of the values are unknown until they are read.
        while self._queued_keys and len(handed_out) < limit and size < MAX_STEP_BYTES:
            keys = self._queued_keys.take(min(len(handed_out) + 1, limit - len(handed_out)))
            if len(keys) > 1:
                self.context.prefetch(keys)
            some = [(key, self.cell(key)) for key in keys]
            size += _size_of(some)
            handed_out += some
        for key, cell in handed_out:
            (self._sent_deletions.add if cell is None else self._sent_deletions.discard)(key)
        return handed_out

    def _continue_scan(self, limit: int, room: int, ratio: int) -> tuple[KeyCells, Records]:
        """Return the next unexpired keys: the cells of some, and the portable records of the others."""
        context, prefix, through_ms = self.context, self.prefix, self._expired_through_ms
        cells: KeyCells = []
        records: Records = {}
        stop = None
        stored, key_part = context.walk_records(self._position), slice(len(context.family) + HASH_BYTES, None)
        for place, record in islice(stored, MAX_SCANNED):
            if record is None:
                stop = place, record
                break
            key = place[key_part]
            if prefix and not key.startswith(prefix):
                continue
            if (kind := record[0]) != STRING and 0 < split_record(record)[1] <= through_ms:
                continue
            if kind in _STRINGS:
                records[key] = record
                limit, room = limit - 1, room - len(key) - len(record)
            elif is_portable(record):
                records[key] = record
                limit, room = limit - ratio, room - len(key) - DECODING_FACTOR * len(record)
            else:
                cells.append((key, context.dirty.get(key) or decode_cell(record, context.rows)))
                limit, room = limit - ratio, room - _size_of(cells[-1:])
            if limit <= 0 or room <= 0:
                break
        if following := stop or next(stored, None):
            self._position = following[0][len(context.family) :]
        else:
            self.scan_complete = True
        if self._sent_deletions:
            self._sent_deletions.difference_update(records, [key for key, _ in cells])
        return cells, records


def _size_of(found: KeyCells) -> int:
    """Return the approximate total size of the values in `found`."""
    held = [cell[VALUE] for _, cell in found if cell is not None]
    return sum([len(data) if data.__class__ is bytes else data.weight for data in held if data is not None])
