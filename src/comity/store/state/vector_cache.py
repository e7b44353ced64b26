"""The bookkeeping of a node's cache of vector matrices. None of it is replicated, and none needs NumPy.

The event loop only records which keys' vectors change (`VectorJournal`). Matrices are built and updated by
searches that run on views, under the cache's lock. Such a search first brings the matrix to the version of
its view, which may be an earlier one, by reading the keys that differ. So the loop never waits for the lock.
"""

import weakref
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

CHANGE_OVERHEAD_BYTES = 100
"""The memory that a recorded key costs beyond its own bytes."""
MIN_JOURNAL_BYTES = 256 << 10
"""The changes that are recorded for a field even if its matrix is empty."""


class Version:
    """The vectors of a field at one moment. A version keeps only the later ones alive."""

    __slots__ = ("changed", "next", "position")

    def __init__(self, position: int) -> None:
        self.position = position
        """The bytes of changes that were recorded before it."""
        self.changed: set[bytes] = set()
        """The keys that differ in the next version. Only the event loop may use this until that exists."""
        self.next: Version | None = None

    def differences(self, other: Version) -> list[set[bytes]]:
        """Return the keys that may differ in an earlier or later version of the same `CacheEntry`."""
        older, newer = (self, other) if self.position < other.position else (other, self)
        found = []
        while older is not newer:
            assert older.next is not None
            found.append(older.changed)
            older = older.next
        return found


class Cached(Protocol):
    """A matrix, as the cache sees it."""

    size_bytes: int


class CacheEntry:
    """The place of one field's matrix. It lives as long as the journal records every change, or a view
    uses it.
    """

    __slots__ = ("__weakref__", "last_use", "matrix", "max_position", "previous_use")

    def __init__(self) -> None:
        self.matrix: Cached | None = None
        self.max_position = MIN_JOURNAL_BYTES
        """The journal drops the entry beyond this `Version.position`. Each search moves it ahead."""
        self.last_use = self.previous_use = 0

    @property
    def size_bytes(self) -> int:
        """The memory of the matrix, with the allowance for its journal."""
        matrix = self.matrix
        return 0 if matrix is None else matrix.size_bytes


class VectorJournal:
    """The changes to one tree of vectors. A tree that is replaced or emptied needs a new journal."""

    __slots__ = ("_is_view", "_position", "current")

    def __init__(self, current: tuple[CacheEntry, Version] | None = None) -> None:
        self.current = current
        """None until the first view is taken, and after more changes than are worth catching up with."""
        self._position = 0
        self._is_view = current is not None

    def record(self, key: bytes) -> None:
        """Note that the vector of a key was added, changed or removed."""
        if self.current is None:
            return
        entry, version = self.current
        if key not in version.changed:
            version.changed.add(key)
            self._position += len(key) + CHANGE_OVERHEAD_BYTES
            if self._position > entry.max_position:
                self.current, self._position = None, 0

    def view(self) -> VectorJournal:
        """Return the journal for a view of the tree as it is now."""
        if self._is_view:  # The changes in its version were made to the live tree.
            return self
        entry, version = self.current or (CacheEntry(), Version(0))
        if version.changed:
            version.next = Version(self._position)
            version = version.next
        self.current = entry, version
        return VectorJournal(self.current)


class VectorCache:
    """The limit on the matrices of all shards of a node."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.lock: AbstractContextManager[object] = nullcontext()
        """Held while a matrix is read or changed, and for `use` and `make_room`."""
        self.has_searched = False
        """Whether NumPy is known to be imported."""
        self.missed_vectors = 0
        """The number of vectors that searches on views have needed and not found cached."""
        self._entries: list[weakref.ref[CacheEntry]] = []
        """Least recently used first. The list is replaced, never changed, so any thread may read it."""
        self._uses = 0

    def allow_threads(self, lock: AbstractContextManager[object]) -> None:
        """Take a real lock. An I/O driver that runs long reads on threads calls this before the first."""
        self.lock = lock

    @property
    def used_bytes(self) -> int:
        """The memory of all matrices."""
        return sum([entry.size_bytes for entry in self._live_entries()])

    def _live_entries(self) -> list[CacheEntry]:
        return [entry for reference in self._entries if (entry := reference()) is not None]

    def use(self, entry: CacheEntry) -> None:
        """Note the start of a search."""
        self._uses += 1
        entry.previous_use, entry.last_use = entry.last_use, self._uses
        others = [each for each in self._live_entries() if each is not entry]
        self._entries = [weakref.ref(each) for each in (*others, entry)]

    def make_room(self, entry: CacheEntry, wanted_bytes: int) -> int:
        """Evict other matrices until `wanted_bytes` are free, if possible. Return the free bytes.

        Only those are evicted that were not used since the previous search of `entry`. Otherwise, shards that
        are searched in turn and do not fit together would each evict the next.
        """
        free_bytes = self.max_bytes - self.used_bytes
        for other in self._live_entries():
            if free_bytes >= wanted_bytes or other.last_use >= entry.previous_use:
                break
            free_bytes += other.size_bytes
            other.matrix, other.max_position = None, 0
        return free_bytes
