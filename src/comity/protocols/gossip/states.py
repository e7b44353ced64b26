"""The CRDT states of client keys, and tombstone collection."""

from __future__ import annotations

from collections import deque

from comity.protocols.gossip.messages import Batch
from comity.protocols.gossip.pending_acks import PendingAcks
from comity.replica import LatticeSemantics
from comity.replica.registers import CLIENT, DurabilityTracker

SCAN_LIMIT = 20_000
"""Maximum records scanned for one chunk of a state transfer, including records that are not client keys."""


class States:
    """The local CRDT state of each key.

    A key is queued for tombstone collection once no batch in the delta logs writes it. `Stability` decides
    when collecting is safe.
    """

    def __init__(self, disk: DurabilityTracker, turns: PendingAcks, semantics: LatticeSemantics) -> None:
        self.disk = disk
        self.cells = disk.cells
        """The replica's local key-value storage."""
        self.pending_acks = turns
        self.semantics = semantics
        self.log_refs: dict[bytes, int] = {}
        """For each key, the number of logged batches that contain it. Never 0."""
        self.tombstones: dict[bytes, None] = {}
        """Keys known to have tombstones worth collecting. Incomplete until the scan after a restart ends."""
        self.collectable: deque[bytes] = deque()
        """Keys with tombstones that were in no logged batch when queued."""
        self._backlog = 0
        """The size of `tombstones` after the previous collection if that left keys queued, and else 0."""
        self.scan_cursor = 0 if len(self.cells) else -1
        """The key hash at which the tombstone scan after a restart continues, or -1 when it is done."""

    def get(self, key: bytes) -> bytes | None:
        return self.cells.get(CLIENT + key)

    def merge(self, state: bytes | None, delta: bytes) -> bytes:
        """Return the CRDT join of a state and a delta."""
        return self.semantics.join(state, delta)

    def apply(self, key: bytes, delta: bytes) -> None:
        """Merge a valid delta, or a part of a peer's state, into a key."""
        self.store(key, self.merge(self.get(key), delta))

    def store(self, key: bytes, state: bytes) -> None:
        """Write a key's new state, and update the tombstone index."""
        self.disk.put(CLIENT + key, state)
        self.pending_acks.open_turn.keys[key] = None
        if self.semantics.worth_collecting(state):
            self.tombstones[key] = None
        else:
            self.tombstones.pop(key, None)

    def remove(self, key: bytes) -> None:
        """Erase a key without leaving a tombstone."""
        self.disk.put(CLIENT + key, None)
        self.pending_acks.open_turn.keys[key] = None
        self.tombstones.pop(key, None)

    # -- tombstones

    def retain(self, batch: Batch) -> None:
        """Count a newly logged batch as a reference to each of its keys."""
        for key, _ in batch.deltas:
            self.log_refs[key] = self.log_refs.get(key, 0) + 1

    def release(self, batch: Batch) -> None:
        """Release the keys of a batch that was removed from its delta log, and queue those whose tombstones
        can now be collected.
        """
        for key, _ in batch.deltas:
            self.log_refs[key] -= 1
            if not self.log_refs[key]:
                del self.log_refs[key]
                self.queue_if_collectable(key)

    def queue_if_collectable(self, key: bytes) -> None:
        """Queue `key` for collection if it has tombstones and is in no logged batch."""
        if key in self.tombstones and key not in self.log_refs:
            self.collectable.append(key)

    def collect_tombstones(self, limit: int) -> int:
        """Strip the tombstones from up to `limit` queued keys, and during a backlog from two more for
        each new tombstone. Return the number of keys collected.
        """
        collected = 0
        if self._backlog:
            limit += 2 * max(0, len(self.tombstones) - self._backlog)
        for _ in range(min(limit, len(self.collectable))):
            key = self.collectable.popleft()
            # Check again: the key may have been written since it was queued.
            if key in self.tombstones and key not in self.log_refs:
                state = self.get(key)
                self.disk.put(CLIENT + key, None if state is None else self.semantics.collect(state))
                self.pending_acks.open_turn.keys[key] = None
                del self.tombstones[key]
                collected += 1
        self._backlog = len(self.tombstones) if self.collectable else 0
        return collected

    def scan_for_tombstones(self, limit: int) -> None:
        """Scan about `limit` more records to rebuild the tombstone index after a restart."""
        if self.scan_cursor < 0:
            return
        for seen, (position, stored, state) in enumerate(self.cells.walk(self.scan_cursor)):
            if (seen >= limit or (seen and self.cells.full)) and position > self.scan_cursor:
                self.scan_cursor = position
                return
            key = stored[1:]
            if stored[:1] == CLIENT and key not in self.tombstones and self.semantics.worth_collecting(state):
                self.tombstones[key] = None
                self.queue_if_collectable(key)
        self.scan_cursor = -1

    # -- state transfer

    def keys_between(self, start: int, end: int) -> list[bytes]:
        """Return the client keys whose hashes are in [start, end)."""
        found: list[bytes] = []
        for position, stored, _ in self.cells.walk(start):
            if position >= end:
                break
            if stored[:1] == CLIENT:
                found.append(stored[1:])
        return found

    def read_chunk(self, start: int, max_bytes: int) -> tuple[int, list[tuple[bytes, bytes]]]:
        """Return the next chunk's start (0 at the end) and about `max_bytes` of states from hash `start`.

        Keys with equal hashes stay in one chunk.
        """
        found: list[tuple[bytes, bytes]] = []
        size_bytes, last = 0, -1
        for seen, (position, stored, state) in enumerate(self.cells.walk(start)):
            if position != last and (size_bytes >= max_bytes or seen >= SCAN_LIMIT):
                return position, found
            last = position
            if stored[:1] == CLIENT:
                found.append((stored[1:], state))
                size_bytes += len(stored) + len(state) + 16
        return 0, found
