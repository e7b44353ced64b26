"""Buffering of batches that arrived before their causal dependencies."""

from comity.protocols.gossip.messages import Batch
from comity.protocols.gossip.vectors import Counts


class CausalBuffer:
    """Batches that cannot be delivered yet, bounded in total size."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.by_origin: dict[int, dict[int, Batch]] = {}
        """The buffered batches, by origin (the replica that wrote them) and then by the write counter that
        they follow. No inner dict is empty.
        """
        self.size_bytes = 0
        self.count = 0

    def add(self, batch: Batch) -> bool:
        """Buffer a batch, ignoring duplicates. Return False if the buffer is full."""
        if self.batch_after(batch.origin, batch.previous) is not None:
            return True
        if self.size_bytes + batch.size_bytes > self.max_bytes:
            return False
        self.by_origin.setdefault(batch.origin, {})[batch.previous] = batch
        self.size_bytes += batch.size_bytes
        self.count += 1
        return True

    def batch_after(self, origin: int, have: int) -> Batch | None:
        """Return the buffered batch of `origin` that directly follows counter `have`, if any."""
        waiting = self.by_origin.get(origin)
        return waiting.get(have) if waiting else None

    def remove(self, batch: Batch) -> None:
        waiting = self.by_origin[batch.origin]
        del waiting[batch.previous]
        if not waiting:
            del self.by_origin[batch.origin]
        self.size_bytes -= batch.size_bytes
        self.count -= 1

    def purge(self, vector: Counts) -> None:
        """Drop the batches that start with a write that the version vector `vector` already covers."""
        for origin in sorted(self.by_origin):
            have = vector.get(origin, 0)
            for batch in [batch for batch in self.by_origin[origin].values() if batch.previous < have]:
                self.remove(batch)

    def clear(self) -> None:
        """Drop all batches. Anti-entropy fetches them again if they can still be delivered."""
        self.by_origin.clear()
        self.size_bytes = self.count = 0

    def all_batches(self) -> list[Batch]:
        return [batch for waiting in self.by_origin.values() for batch in waiting.values()]

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        waiting = len(self.all_batches())
        if waiting != self.count or not 0 <= self.size_bytes <= self.max_bytes:
            return f"the buffer holds {waiting} batches, but counts {self.count} with {self.size_bytes} bytes"
        return ""
