"""An in-memory storage engine for tests, simulation and data that need not survive the process."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

from comity.store.errors import EngineError


class MemoryView:
    """The content of a memory engine at one point in time."""

    __slots__ = ("_data", "_order")

    def __init__(self, data: dict[bytes, bytes]) -> None:
        self._data = data
        self._order: list[bytes] | None = None

    def get(self, key: bytes) -> bytes | None:
        return self._data.get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if self._order is None:
            self._order = sorted(self._data)
        return _scan(self._data, self._order, start, end)

    def scan_bounded(self, start: bytes, end: bytes, fills_cache: bool) -> Iterator[tuple[bytes, bytes]]:
        return self.scan(start, end)

    def close(self) -> None:
        self._data = {}
        self._order = []


class MemoryEngine:
    """An `Engine` backed by a dict, with a sorted key index that is updated lazily by scans.

    It tracks changes since the last `sync`, so that `crashed` can simulate a crash. Setting `full` simulates
    a full disk: `sync` fails, and writes are then rejected until `recover` succeeds.
    """

    __slots__ = ("_closed", "_data", "_order", "_unindexed_keys", "_unsynced", "_writes_rejected", "full")

    def __init__(self, content: dict[bytes, bytes] | None = None) -> None:
        self._data: dict[bytes, bytes | None] = {**content} if content else {}
        self._order: list[bytes] = []
        self._unindexed_keys: list[bytes] = [*self._data]
        self._unsynced: dict[bytes, bytes | None] = {}
        """For each key written since the last `sync`, its value at that time, or None if it did not exist."""
        self._closed = False
        self.full = False
        self._writes_rejected = False

    def get(self, key: bytes) -> bytes | None:
        return self._data.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        get = self._data.get
        return [get(key) for key in keys]

    def write(
        self, puts: Iterable[tuple[bytes, bytes | None]], clear: Sequence[tuple[bytes, bytes]] = ()
    ) -> None:
        """Delete the ranges of `clear`, then put each key (value None deletes it)."""
        if self._closed:
            raise EngineError("the engine is closed", "memory", "open another one", damage=True)
        if self._writes_rejected:
            raise _disk_full()
        changes: dict[bytes, bytes | None] = {}
        for start, end in clear:
            changes.update(dict.fromkeys((key for key, _ in self.scan(start, end)), None))
        changes.update(puts)
        data = self._data
        unsynced = self._unsynced
        removed: list[bytes] = []
        added: list[bytes] = []
        for key, value in changes.items():
            before = data.get(key)
            if key not in unsynced:
                unsynced[key] = before
            if value is None:
                removed.append(key)
            elif before is None:
                added.append(key)
        # One call in C, so another thread sees all of it or nothing; the tombstones go afterwards.
        data.update(changes)
        self._unindexed_keys.extend(added)
        for key in removed:
            del data[key]

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if self._unindexed_keys or len(self._order) > 2 * len(self._data) + 64:
            added, self._unindexed_keys = self._unindexed_keys, []
            # A new list, never one in place: another thread may be scanning the old one.
            order = [key for key in self._order if key in self._data]
            order.extend(sorted(added))
            order.sort()
            self._order = order
        return _scan(self._data, self._order, start, end)

    def scan_bounded(self, start: bytes, end: bytes, fills_cache: bool) -> Iterator[tuple[bytes, bytes]]:
        return self.scan(start, end)

    def scan_once(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self.scan(start, end)

    def view(self) -> MemoryView:
        return MemoryView({key: value for key, value in self._data.copy().items() if value is not None})

    def sync(self) -> None:
        """Mark all writes as surviving a simulated crash, or fail if the disk is simulated as full."""
        if self.full or self._writes_rejected:
            self._writes_rejected = True
            raise _disk_full()
        self._unsynced = {}

    def recover(self) -> None:
        """Accept writes again, unless the simulated disk is still full."""
        if self._writes_rejected and self.full:
            raise _disk_full()
        self._writes_rejected = False

    def synced_value(self, key: bytes) -> bytes | None:
        """Return the value that a key had at the last `sync`."""
        return self._unsynced.get(key, self._data.get(key))

    def crashed(self) -> MemoryEngine:
        """Return a new engine with the content as of the last `sync`, as a crash would leave it."""
        content = dict(self._data)
        content.update(self._unsynced)
        return MemoryEngine({key: value for key, value in content.items() if value is not None})

    def checkpoint(self, path: str) -> None:
        """Raise `EngineError`, because a memory engine has no files to copy."""
        raise EngineError(
            "the memory engine cannot be copied to a disk",
            path,
            "use the rocksdb engine for checkpoints",
            damage=True,
        )

    def close(self) -> None:
        """Reject further writes. The content stays readable for tests and simulated crashes."""
        self._closed = True


def _disk_full() -> EngineError:
    return EngineError("the disk is full", "memory", "free some space", full=True)


def _scan(
    data: dict[bytes, bytes | None] | dict[bytes, bytes], order: list[bytes], start: bytes, end: bytes
) -> Iterator[tuple[bytes, bytes]]:
    previous = None
    for position in range(bisect_left(order, start), len(order)):
        key = order[position]
        if key >= end:
            return
        if key != previous:  # a key deleted and put again is listed twice
            value = data.get(key)
            if value is not None:
                yield key, value
            previous = key
