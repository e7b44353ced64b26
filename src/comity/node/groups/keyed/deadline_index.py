"""The in-memory index of the keys of a leaderless replica that have a TTL."""

from collections.abc import Callable, Iterable
from heapq import heappop, heappush

from comity.replica import NEVER
from comity.replica.walks import PAUSE
from comity.store.leaderless.keyed_store import CLIENT, KeyedStore, Put

MAX_INDEX_BYTES = 16 << 20
ENTRY_BYTES = 200
"""The estimated memory use of an index entry, excluding its key."""
SCAN_STEP_RECORDS, SCAN_STEP_BYTES = 256, 4 << 20
"""The records that one step of a scan reads if nothing is written, and the most bytes that it reads."""


class DeadlineIndex:
    """A min-heap of keys by expiry deadline, with a memory limit.

    The index is not persisted: a scan of the stored records rebuilds it after a restart, and further scans
    find the keys that did not fit. An entry's deadline may be earlier than the key's current one, so the
    caller must check the record. `deadline_of` returns a record's earliest deadline in Unix milliseconds, or
    0 if it has none.
    """

    def __init__(self, cells: KeyedStore, deadline_of: Callable[[bytes], int]) -> None:
        self.store = cells
        self.deadline_of = deadline_of
        self.limit_bytes = self.share_bytes = MAX_INDEX_BYTES
        self.size_bytes = 0
        self._heap: list[tuple[int, bytes]] = []
        self._deadlines: dict[bytes, int] = {}
        """The deadline of each key's current heap entry. Its entries with other deadlines are superseded."""
        self._earliest_omitted_ms = NEVER
        """The earliest deadline among the keys left out because the index was full."""
        self._scan_position: int | None = 0
        """The key hash at which the scan continues, or None if no scan is in progress."""

    @property
    def earliest_deadline_ms(self) -> int:
        """The earliest deadline, including those of keys that did not fit in the index, or NEVER if there is
        none.
        """
        return min(self._heap[0][0], self._earliest_omitted_ms) if self._heap else self._earliest_omitted_ms

    @property
    def earliest_key(self) -> bytes:
        """The key with the earliest deadline. The index must not be empty."""
        return self._heap[0][1]

    @property
    def scanning(self) -> bool:
        """Whether a scan of the stored records for deadlines is in progress."""
        return self._scan_position is not None

    def index_writes(self, puts: Iterable[Put]) -> list[int]:
        """Add the keys with an expiry deadline among the records written in one event-loop turn, and return
        their deadlines.
        """
        found = []
        for name, cell in puts:
            if cell is not None and name[:1] == CLIENT and (deadline_ms := self.deadline_of(cell)):
                self.add(name[1:], deadline_ms)
                found.append(deadline_ms)
        return found

    def add(self, key: bytes, deadline_ms: int, *, force: bool = False) -> None:
        """Index `key`, unless it already has an entry that is due no later.

        If the index is full, the key is omitted unless `force` is set.
        """
        if self._deadlines.get(key, NEVER) <= deadline_ms:
            return
        if self.size_bytes >= min(self.limit_bytes, self.share_bytes) and not force:
            self._earliest_omitted_ms = min(self._earliest_omitted_ms, deadline_ms)
            return
        self._deadlines[key] = deadline_ms
        self.size_bytes += len(key) + ENTRY_BYTES
        heappush(self._heap, (deadline_ms, key))

    def has_due(self, before_ms: int) -> bool:
        """Return True if an entry's deadline is at or before `before_ms`."""
        return bool(self._heap) and self._heap[0][0] <= before_ms

    def pop(self) -> bytes | None:
        """Remove the earliest entry and return its key, or None if the entry has been superseded."""
        deadline_ms, key = heappop(self._heap)
        self.size_bytes -= len(key) + ENTRY_BYTES
        if self._deadlines.get(key) != deadline_ms:
            return None
        del self._deadlines[key]
        return key

    def rescan(self) -> None:
        """Restart the scan from the first stored record."""
        self._scan_position, self._earliest_omitted_ms = 0, NEVER

    def scan(self, before_ms: int, extra_records: int = 0) -> None:
        """Scan the next stored records for expiry deadlines. If no scan is in progress, start one only if a
        key that did not fit in the index expires by `before_ms`.

        Keys that expire by then enter the index even when it is full. To bound memory, the scan therefore
        pauses while the index is full and contains such keys.
        """
        if self._scan_position is None:
            if self._earliest_omitted_ms > before_ms:
                return
            self.rescan()
        if self.size_bytes >= min(self.limit_bytes, self.share_bytes) and self.has_due(before_ms):
            return
        size, last = 0, -1
        for count, (place, name, cell) in enumerate(self.store.peek_with_pauses(self._scan_position or 0)):
            is_full = count >= SCAN_STEP_RECORDS + extra_records or size >= SCAN_STEP_BYTES
            if name == PAUSE or (is_full and place != last):
                self._scan_position = place
                return
            size, last = size + len(cell), place
            if name[:1] == CLIENT and (deadline_ms := self.deadline_of(cell)):
                self.add(name[1:], deadline_ms, force=deadline_ms <= before_ms)
        self._scan_position = None
