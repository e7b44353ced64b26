"""Buffering of batches that arrived before their causal dependencies."""

from __future__ import annotations

from comity.protocols.gossip.messages import Batch
from comity.protocols.gossip.vectors import Counts


class Buffer:
    """Batches that cannot be delivered yet, bounded in total size."""

    def __init__(self, most_bytes: int) -> None:
        self.most_bytes = most_bytes
        self.of: dict[int, dict[int, Batch]] = {}
        """Origin -> `Batch.previous` -> batch. No inner dict is empty."""
        self.size_bytes = 0
        self.count = 0

    def add(self, batch: Batch) -> bool:
        """Buffer a batch, ignoring duplicates. Return False if the buffer is full."""
        if self.next(batch.origin, batch.previous) is not None:
            return True
        if self.size_bytes + batch.size_bytes > self.most_bytes:
            return False
        self.of.setdefault(batch.origin, {})[batch.previous] = batch
        self.size_bytes += batch.size_bytes
        self.count += 1
        return True

    def next(self, origin: int, have: int) -> Batch | None:
        """Return the buffered batch of `origin` that directly follows counter `have`, if any."""
        waiting = self.of.get(origin)
        return waiting.get(have) if waiting else None

    def remove(self, batch: Batch) -> None:
        waiting = self.of[batch.origin]
        del waiting[batch.previous]
        if not waiting:
            del self.of[batch.origin]
        self.size_bytes -= batch.size_bytes
        self.count -= 1

    def purge(self, vector: Counts) -> None:
        """Drop the batches that start before the delivered position in `vector`."""
        for origin in sorted(self.of):
            have = vector.get(origin, 0)
            for batch in [batch for batch in self.of[origin].values() if batch.previous < have]:
                self.remove(batch)

    def clear(self) -> None:
        """Drop all batches. Anti-entropy fetches them again if they can still be delivered."""
        self.of.clear()
        self.size_bytes = self.count = 0

    def all(self) -> list[Batch]:
        return [batch for waiting in self.of.values() for batch in waiting.values()]

    def flaw(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        waiting = len(self.all())
        if waiting != self.count or not 0 <= self.size_bytes <= self.most_bytes:
            return f"{waiting} batches wait, {self.count} of {self.size_bytes} bytes are counted"
        return ""
