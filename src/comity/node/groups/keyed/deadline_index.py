"""The in-memory index of the keys of a leaderless replica that have a TTL."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heappop, heappush

from comity.replica import NEVER
from comity.store.keyed_store import CLIENT, KeyedStore, Put

INDEX_BYTES = 16 << 20
ENTRY_BYTES = 200
"""The memory of an entry without its key."""
SCAN_CELLS, SCAN_BYTES = 256, 4 << 20
"""The size of one step of a scan."""


class DeadlineIndex:
    """Keys in the order of their deadlines, within a memory limit.

    Nothing of it is stored: one scan of the cells rebuilds it after a start, and further scans find the keys
    that did not fit. An entry may be too early, so the caller checks the cell. deadline_of: the first
    deadline in a cell in Unix milliseconds, 0 for none.
    """

    def __init__(self, cells: KeyedStore, deadline_of: Callable[[bytes], int]) -> None:
        self.cells = cells
        self.deadline_of = deadline_of
        self.limit_bytes = INDEX_BYTES
        self.size_bytes = 0
        self._heap: list[tuple[int, bytes]] = []
        self._deadlines: dict[bytes, int] = {}
        self._omitted_ms = NEVER
        """The earliest deadline that did not fit."""
        self._position: int | None = 0
        """Where the scan continues; None when there is no scan."""

    @property
    def first_ms(self) -> int:
        """The earliest deadline; NEVER for none."""
        return min(self._heap[0][0], self._omitted_ms) if self._heap else self._omitted_ms

    @property
    def first_key(self) -> bytes:
        """The key of the first entry, which must exist."""
        return self._heap[0][1]

    @property
    def scanning(self) -> bool:
        """Whether a scan is in progress."""
        return self._position is not None

    def written(self, puts: Iterable[Put]) -> bool:
        """Index the cells that a turn wrote. Returns whether any of them has a deadline."""
        found = False
        for name, cell in puts:
            if cell is not None and name[:1] == CLIENT and (deadline_ms := self.deadline_of(cell)):
                self.add(name[1:], deadline_ms)
                found = True
        return found

    def add(self, key: bytes, deadline_ms: int, *, force: bool = False) -> None:
        """Index a key, unless it has an earlier entry. force: exceed the memory limit if necessary."""
        if self._deadlines.get(key, NEVER) <= deadline_ms:
            return
        if self.size_bytes >= self.limit_bytes and not force:
            self._omitted_ms = min(self._omitted_ms, deadline_ms)
            return
        self._deadlines[key] = deadline_ms
        self.size_bytes += len(key) + ENTRY_BYTES
        heappush(self._heap, (deadline_ms, key))

    def has_due(self, before_ms: int) -> bool:
        """Whether there is an entry at or before that time."""
        return bool(self._heap) and self._heap[0][0] <= before_ms

    def pop(self) -> bytes | None:
        """Remove the first entry and return its key; None if an earlier entry had replaced it."""
        deadline_ms, key = heappop(self._heap)
        self.size_bytes -= len(key) + ENTRY_BYTES
        if self._deadlines.get(key) != deadline_ms:
            return None
        del self._deadlines[key]
        return key

    def rescan(self) -> None:
        """Start the scan from the first cell."""
        self._position, self._omitted_ms = 0, NEVER

    def scan(self, before_ms: int) -> None:
        """Take one step of the scan, and start a scan if an omitted key is due. Due keys always enter the
        index, so the scan waits while the index is full and has some."""
        if self._position is None:
            if self._omitted_ms > before_ms:
                return
            self.rescan()
        if self.size_bytes >= self.limit_bytes and self.has_due(before_ms):
            return
        size, last = 0, -1
        for count, (place, name, cell) in enumerate(self.cells.peek_walk(self._position or 0)):
            if (count >= SCAN_CELLS or size >= SCAN_BYTES) and place != last:
                self._position = place
                return
            size, last = size + len(cell), place
            if name[:1] == CLIENT and (deadline_ms := self.deadline_of(cell)):
                self.add(name[1:], deadline_ms, force=deadline_ms <= before_ms)
        self._position = None
