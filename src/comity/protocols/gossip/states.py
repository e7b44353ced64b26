"""The states of clients' keys, and which of them remember removals."""

from __future__ import annotations

from collections import deque

from comity.protocols.gossip.messages import Batch
from comity.protocols.gossip.pending_acks import PendingAcks
from comity.replica import LatticeSemantics
from comity.replica.registers import CLIENT, DurabilityTracker

SCAN_LIMIT = 20_000
"""Cells looked at for one message, whatever they hold."""


class States:
    """What this replica holds of each key. Removals can be forgotten of a key that no kept delta names."""

    def __init__(self, disk: DurabilityTracker, turns: PendingAcks, semantics: LatticeSemantics) -> None:
        self.disk = disk
        self.cells = disk.cells
        self.turns = turns
        self.semantics = semantics
        self.touched: dict[bytes, int] = {}
        """In how many of the kept batches a key is."""
        self.tombstones: dict[bytes, None] = {}
        """Keys whose state remembers removals worth forgetting, as far as they have been looked at."""
        self.collectable: deque[bytes] = deque()
        """Those that no kept batch names."""
        self.scan_at = 0 if len(self.cells) else -1
        """Where looking for tombstones among the cells goes on after a restart, -1 for nowhere."""

    def get(self, key: bytes) -> bytes | None:
        """The state of a key."""
        return self.cells.get(CLIENT + key)

    def merge(self, state: bytes | None, delta: bytes) -> bytes:
        """The join of what is here and what came."""
        return self.semantics.join(state, delta)

    def store(self, key: bytes, state: bytes) -> None:
        """Replace the state of a key."""
        self.disk.put(CLIENT + key, state)
        self.turns.open.keys[key] = None
        if self.semantics.worth_collecting(state):
            self.tombstones[key] = None
        else:
            self.tombstones.pop(key, None)

    def remove(self, key: bytes) -> None:
        """Forget a key."""
        self.disk.put(CLIENT + key, None)
        self.turns.open.keys[key] = None
        self.tombstones.pop(key, None)

    # -- removals

    def touch(self, batch: Batch) -> None:
        """A batch that names these keys is kept."""
        for key, _ in batch.deltas:
            self.touched[key] = self.touched.get(key, 0) + 1

    def release(self, batch: Batch) -> None:
        """The batch is kept no longer."""
        for key, _ in batch.deltas:
            self.touched[key] -= 1
            if not self.touched[key]:
                del self.touched[key]
                self.consider(key)

    def consider(self, key: bytes) -> None:
        """Have removals of this key forgotten, if there are any and no kept batch names it."""
        if key in self.tombstones and key not in self.touched:
            self.collectable.append(key)

    def collect(self, most: int) -> int:
        """Forget the removals of some keys, for everybody has seen all of them. How many keys it were."""
        collected = 0
        for _ in range(min(most, len(self.collectable))):
            key = self.collectable.popleft()
            if key in self.tombstones and key not in self.touched:
                state = self.get(key)
                self.disk.put(CLIENT + key, None if state is None else self.semantics.collect(state))
                self.turns.open.keys[key] = None
                del self.tombstones[key]
                collected += 1
        return collected

    def scan(self, most: int) -> None:
        """Look for tombstones that the memory lost in a restart knew of, a few cells at a time."""
        if self.scan_at < 0:
            return
        for seen, (position, stored, state) in enumerate(self.cells.walk(self.scan_at)):
            if (seen >= most or (seen and self.cells.full)) and position > self.scan_at:
                self.scan_at = position
                return
            key = stored[1:]
            if stored[:1] == CLIENT and key not in self.tombstones and self.semantics.worth_collecting(state):
                self.tombstones[key] = None
                self.consider(key)
        self.scan_at = -1

    # -- by hash

    def keys_between(self, start: int, end: int) -> list[bytes]:
        """The keys with hashes in [start, end)."""
        found: list[bytes] = []
        for position, stored, _ in self.cells.walk(start):
            if position >= end:
                break
            if stored[:1] == CLIENT:
                found.append(stored[1:])
        return found

    def part(self, start: int, most_bytes: int) -> tuple[int, list[tuple[bytes, bytes]]]:
        """(where the next part starts, states): all from a hash on that fit into a message. Those of one hash
        are not parted. 0 for the last part."""
        found: list[tuple[bytes, bytes]] = []
        size_bytes, last = 0, -1
        for seen, (position, stored, state) in enumerate(self.cells.walk(start)):
            if position != last and (size_bytes >= most_bytes or seen >= SCAN_LIMIT):
                return position, found
            last = position
            if stored[:1] == CLIENT:
                found.append((stored[1:], state))
                size_bytes += len(stored) + len(state) + 16
        return 0, found
