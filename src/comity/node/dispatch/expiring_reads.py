"""The tracked keys that expire, so that client-side caches can drop them in time.

An invalidation that follows the log's expiry comes late, and not at all from a replica that is cut off. The
near cache of `comity.Client` serves hits only for a second after a reply, so each reply to a read at a weak
level also invalidates the keys that expire soon.
"""

from collections.abc import Collection
from heapq import heapify, heappop, heappush

from comity.store.state.context import CommandContext
from comity.store.values.field_ttl import next_expiry_ms
from comity.store.values.value import Value

HORIZON_MS = 2000
"""That second, and another for the reply's journey."""
MIN_PRUNED_ENTRIES = 1000


class ExpiringReads:
    """A queue of tracked keys by expiry time. An outdated entry only causes a needless invalidation."""

    def __init__(self, tracked: Collection[bytes]) -> None:
        self._tracked = tracked
        self._heap: list[tuple[int, bytes]] = []

    def add(self, state: CommandContext, key: bytes) -> None:
        """Record when a key that was just read, or one of its fields, will expire."""
        value, _, expires_ms = state.cell(key) or (None, 0, 0)
        field_ms = 0
        if isinstance(value, Value) and value.kind.has_field_ttls:
            field_ms = next_expiry_ms(value, state.now_ms)
        if due_ms := min(filter(None, (expires_ms, field_ms)), default=0):
            heappush(self._heap, (due_ms, key))
            if len(self._heap) > 2 * len(self._tracked) + MIN_PRUNED_ENTRIES:
                self._prune()

    def take_due(self, now_ms: int) -> list[bytes]:
        """Remove and return the keys that expire within `HORIZON_MS`."""
        heap, due = self._heap, []
        while heap and heap[0][0] <= now_ms + HORIZON_MS:
            due.append(heappop(heap)[1])
        return due

    def _prune(self) -> None:
        """Keep only the earliest entry of each key that is still tracked."""
        earliest = {key: ms for ms, key in sorted(self._heap, reverse=True) if key in self._tracked}
        self._heap = [(ms, key) for key, ms in earliest.items()]
        heapify(self._heap)
