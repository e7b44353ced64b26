"""The expiry index: all keys with a TTL in (expires_ms, key) order, without holding them all in memory.

The engine holds the index as of the last flush. Memory holds the entries added since then (with a heap to
find the earliest), the entries removed, and the same two sets for a flush in progress.
"""

from bisect import bisect_left
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import filterfalse

from comity.store.engines import Engine, layout
from comity.store.state.stored_expiries import Entry, StoredExpiries

__all__ = ["READ_AHEAD_ENTRIES", "Entry", "ExpiryIndex"]

READ_AHEAD_ENTRIES = 256
"""The most entries that one scan reads from the engine."""
LAST_MS = (1 << 64) - 1
REMOVALS_PER_CLEAR = 4096
"""After this many removals, a flush deletes everything before the first entry as one range. RocksDB skips a
deleted range at once, but steps over single deletions, and reclaimed entries lie side by side.
"""


class ExpiryIndex:
    """An ordered index of (expires_ms, key) entries, with at most one per key. `count` is their number."""

    __slots__ = (
        "_family",
        "_flushing_heap",
        "_heap",
        "_paused_ms",
        "_position",
        "_removals_since_clear",
        "_stored",
        "added",
        "count",
        "engine",
        "flushing_added",
        "flushing_removed",
        "removed",
    )

    def __init__(self, engine: Engine, prefix: bytes, family: int = layout.FAMILY_EXPIRY) -> None:
        self.engine = engine
        self._family = layout.family_prefix(prefix, family)
        self.count = 0
        self.added: dict[Entry, None] = {}
        self.removed: dict[Entry, None] = {}
        self.flushing_added: dict[Entry, None] = {}
        self.flushing_removed: dict[Entry, None] = {}
        # The heaps may hold stale entries, which are skipped when they reach the top.
        self._heap: list[Entry] = []
        self._flushing_heap: list[Entry] = []
        self._stored = StoredExpiries(self._family)
        self._position = 0
        """All entries of `_stored.head` before this position have been removed."""
        self._paused_ms = self._removals_since_clear = 0

    def add(self, expires_ms: int, key: bytes) -> None:
        """Add an entry for a key that has none."""
        self.count += 1
        entry = (expires_ms, key)
        if entry not in self.removed:
            self.added[entry] = None
            heappush(self._heap, entry)
            return
        del self.removed[entry]
        if entry in self.flushing_added:
            heappush(self._flushing_heap, entry)
        self._position = bisect_left(self._stored.head, entry, 0, self._position)

    def remove(self, expires_ms: int, key: bytes) -> None:
        """Remove an entry, which must exist."""
        self.count -= 1
        entry = (expires_ms, key)
        if entry in self.added:
            del self.added[entry]
        else:
            self.removed[entry] = None

    def first(self) -> Entry | None:
        """Return the entry that expires first, or None if the index is empty. This may pass over any number
        of removed entries, which `first_due` and `earliest_ms` do not.
        """
        while self._stored.stale_starts:
            self._stored.skip_tombstones(self.engine)
        return self._first_with(self._first_stored_entry(LAST_MS))

    def first_due(self, now_ms: int) -> Entry | None:
        """Return the first entry if it expires by `now_ms`. Later times are read only one step ahead."""
        first = self._first_with(self._first_stored_entry(now_ms))
        return first if first is not None and first[0] <= now_ms else None

    def earliest_ms(self, now_ms: int) -> int | None:
        """Return the time of the first entry, or None. If many removed entries precede it, return instead the
        earlier time, after `now_ms`, at which the search paused. The search continues only once `now_ms` has
        reached that time, so a timer that was set for it stays right.
        """
        stored = self._stored
        if stored.stale_starts:
            stored.skip_tombstones(self.engine)
        below = self._first_stored_entry(now_ms)
        while below is None and stored.spans and not now_ms < self._paused_ms <= stored.spans[0][0][0]:
            if stored.read(self.engine, READ_AHEAD_ENTRIES):
                self._paused_ms = stored.spans[0][0][0]
            below = self._first_stored_entry(now_ms)
        first = self._first_with(below)
        if self._paused_ms <= now_ms:
            return None if first is None else first[0]
        return self._paused_ms if first is None else min(first[0], self._paused_ms)

    def _first_with(self, below: Entry | None) -> Entry | None:
        """Return the lowest of `below` and the entries that are not flushed."""
        heap = self._heap
        while heap and heap[0] not in self.added:
            heappop(heap)
        first = heap[0] if heap else None
        if self.flushing_added:
            heap = self._flushing_heap
            while heap and heap[0] in self.removed:
                heappop(heap)
            if heap and (first is None or heap[0] < first):
                first = heap[0]
        return below if first is None or (below is not None and below < first) else first

    def entries(self) -> list[Entry]:
        """Return all entries in order. This reads the whole index, so it is only for checks."""
        records = dict(self.engine.scan(self._family, layout.prefix_end(self._family)))
        stored = set(layout.decode_expiry_keys(self._family, records))
        flushed = stored.difference(self.flushing_removed).union(self.flushing_added)
        return sorted(flushed.difference(self.removed).union(self.added))

    def take_due(self, now_ms: int, limit: int) -> list[Entry]:
        """Remove and return up to `limit` of the earliest entries that expire by `now_ms`, in order.

        A call stops at the end of what was read ahead from the engine. Only an empty result means that no
        entry is due.
        """
        self._first_stored_entry(now_ms)
        stored = self._stored.head[self._position : self._position + limit]
        end = (now_ms + 1, b"")
        if stored:  # Stored entries beyond these may precede those in the heaps.
            end = min(end, (stored[-1][0], stored[-1][1] + b"\0"))
        added, removed = self.added, self.removed
        recent = _pop_before(self._heap, end, limit, added.__contains__)
        flushing = _pop_before(self._flushing_heap, end, limit, lambda entry: entry not in removed)
        kept = filterfalse(self.flushing_removed.__contains__, stored[: bisect_left(stored, end)])
        due = sorted({**recent, **flushing, **dict.fromkeys(filterfalse(removed.__contains__, kept))})
        for entry in due[limit:]:
            if entry in recent:
                heappush(self._heap, entry)
            elif entry in flushing:
                heappush(self._flushing_heap, entry)
        del due[limit:]
        for entry in due:
            if entry in added:
                del added[entry]
            else:
                removed[entry] = None
        self.count -= len(due)
        if due:
            self._position += bisect_left(stored, due[-1])
        return due

    def stored_keys_due(self, now_ms: int, limit: int) -> list[bytes]:
        """Return the keys of up to `limit` of the earliest flushed entries that expire by `now_ms`."""
        first = self._first_stored_entry(now_ms) if self.count else None
        if first is None or first[0] > now_ms:
            return []
        stored, end = self._stored, self._position + limit
        while len(stored.head) < end and stored.spans and stored.spans[0][0] < (now_ms + 1, b""):
            stored.read(self.engine, READ_AHEAD_ENTRIES)
        return [key for expires_ms, key in stored.head[self._position : end] if expires_ms <= now_ms]

    def _first_stored_entry(self, through_ms: int) -> Entry | None:
        """Return the first flushed entry, or None rather than read a span that starts after `through_ms`."""
        stored = self._stored
        while True:
            while self._position < len(stored.head):
                entry = stored.head[self._position]
                if entry not in self.removed and entry not in self.flushing_removed:
                    return entry
                self._position += 1
            if not stored.spans or stored.spans[0][0][0] > through_ms:
                return None
            stored.read(self.engine, READ_AHEAD_ENTRIES)

    def take_range_to_clear(self) -> list[tuple[bytes, bytes]]:
        """Return the range of engine keys without entries that the next flush should delete, if any. Call
        this just before `begin_flush`.
        """
        self._removals_since_clear += len(self.removed)
        if self._removals_since_clear < REMOVALS_PER_CLEAR:
            return []
        self._removals_since_clear = 0
        family, spans = self._family, self._stored.spans
        lowest = self._first_with(self._first_stored_entry(-1) or (spans[0][0] if spans else None))
        if lowest is None or not self.count:
            return [(family, layout.prefix_end(family))]
        # The range ends at a time, because encryption changes the order of the keys within one.
        return [(family, layout.expiry_key(family, lowest[0], b""))]

    def begin_flush(self) -> tuple[dict[Entry, None], dict[Entry, None]]:
        """Return the entries (added, removed) since the last flush. They stay unchanged until `end_flush`."""
        self.flushing_added, self.added = self.added, {}
        self.flushing_removed, self.removed = self.removed, {}
        self._flushing_heap = list(self.flushing_added)
        heapify(self._flushing_heap)
        self._heap = []
        return self.flushing_added, self.flushing_removed

    def end_flush(self) -> None:
        """Release the entries that the completed flush has written."""
        if self.flushing_added or self.flushing_removed:
            self._stored.on_flushed(self.flushing_added, self.flushing_removed)
            self._position = 0
        self.flushing_added = {}
        self.flushing_removed = {}
        self._flushing_heap = []


def _pop_before(
    heap: list[Entry], end: Entry, limit: int, is_current: Callable[[Entry], bool]
) -> dict[Entry, None]:
    """Pop up to `limit` distinct entries that sort before `end`, discarding stale ones."""
    found: dict[Entry, None] = {}
    while heap and heap[0] < end and len(found) < limit:
        entry = heappop(heap)
        if is_current(entry):
            found[entry] = None
    return found
