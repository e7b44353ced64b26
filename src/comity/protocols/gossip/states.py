"""The CRDT states of client keys, and tombstone collection."""

from collections import deque
from dataclasses import dataclass
from math import inf

from comity.protocols.gossip.messages import Batch
from comity.protocols.gossip.pending_acks import PendingAcks
from comity.protocols.gossip.vectors import Counts, dominates
from comity.replica.keyed import PagedLatticeSemantics
from comity.replica.registers import CLIENT, DurabilityTracker
from comity.replica.walks import PAUSE, walk_with_pauses

SCAN_LIMIT = 20_000
"""Maximum records scanned for one chunk of a state transfer, including records that are not client keys."""
MAX_SWEEP_SPEEDUP = 64
"""The factor by which a step of a sweep may grow to keep pace with removals."""


@dataclass(slots=True)
class Sweep:
    """One pass over the tombstones of a paged key. It drops those that existed when it began, once the writes
    delivered by then are stable. So it also cleans a key that is written all the time.
    """

    vector: Counts | None = None
    """The version vector when the pass began, or None before that."""
    last_edit: int = 0
    cursor: bytes = b""
    tombstones: int = 0
    """The number of tombstones after the previous step."""
    is_queued: bool = False


class States:
    """The local CRDT state of each key.

    A key is queued for tombstone collection once no batch in the delta logs writes it, and a paged key
    whenever one of its batches leaves the logs. `Stability` decides when collecting is safe.
    """

    def __init__(self, disk: DurabilityTracker, turns: PendingAcks, semantics: PagedLatticeSemantics) -> None:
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
        """Keys with tombstones that may be ready for collection."""
        self.sweeps: dict[bytes, Sweep] = {}
        """The progress of collection for each paged key with tombstones."""
        self._backlog = 0
        """The size of `tombstones` after the previous collection if that left keys queued, and else 0."""
        self.scan_cursor = 0 if len(self.cells) else -1
        """The key hash at which the tombstone scan after a restart continues, or -1 when it is done."""

    def get(self, key: bytes) -> bytes | None:
        """Return a key's stored state, which may be paged."""
        return self.cells.get(CLIENT + key)

    def get_for_read(self, key: bytes) -> bytes | None:
        """Like `get`, but first page a large state that an earlier format has stored whole."""
        state = self.cells.get(CLIENT + key)
        if state is None or (paged := self.semantics.page(state)) is None:
            return state
        self.store(key, paged)
        self.queue_if_collectable(key)
        return paged

    def merge(self, state: bytes | None, delta: bytes) -> bytes:
        """Return the CRDT join of a stored state and a delta. The result must be stored."""
        return self.semantics.absorb(state, delta)

    def apply(self, key: bytes, delta: bytes) -> None:
        """Merge a valid delta, or a part of a peer's state, into a key."""
        self.store(key, self.merge(self.get(key), delta))

    def store(self, key: bytes, state: bytes) -> None:
        """Write a key's new state, and update the tombstone index."""
        self.disk.put(CLIENT + key, state)
        self.pending_acks.open_turn.keys[key] = None
        if self.semantics.worth_collecting(state):
            self._index_tombstones(key, state)
        else:
            self.tombstones.pop(key, None)

    def remove(self, key: bytes) -> None:
        """Erase a key without leaving a tombstone."""
        if (state := self.get(key)) is not None:
            self.semantics.erase(state)
        self.sweeps.pop(key, None)
        self._forget(key)

    def _forget(self, key: bytes) -> None:
        self.disk.put(CLIENT + key, None)
        self.pending_acks.open_turn.keys[key] = None
        self.tombstones.pop(key, None)

    # -- tombstones

    def _index_tombstones(self, key: bytes, state: bytes) -> None:
        self.tombstones[key] = None
        if key not in self.sweeps and self.semantics.page_counts(state):
            self.sweeps[key] = Sweep()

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
            if key in self.tombstones or key in self.sweeps:
                self.queue_if_collectable(key)

    def queue_if_collectable(self, key: bytes) -> None:
        """Queue `key` for collection if it has tombstones, and is paged or in no logged batch."""
        if sweep := self.sweeps.get(key):
            if not sweep.is_queued:
                sweep.is_queued = True
                self.collectable.append(key)
        elif key in self.tombstones and key not in self.log_refs:
            self.collectable.append(key)

    def collect_tombstones(self, limit: int, vector: Counts, stable: Counts) -> int:
        """Collect up to `limit` queued keys or elements of paged keys, and during a backlog two more for each
        new tombstone. Return their number. `vector` has the delivered writes, and `stable` the stable ones.
        """
        collected, room = 0, limit
        if self._backlog:
            room += 2 * max(0, len(self.tombstones) - self._backlog)
        for _ in range(min(room, len(self.collectable))):
            key = self.collectable.popleft()
            # Check again: the key may have been written since it was queued.
            if key not in self.tombstones:
                self.sweeps.pop(key, None)
            elif key in self.sweeps:
                collected += self._sweep(key, limit, vector, stable)
            elif key not in self.log_refs:
                state = self.get(key)
                self.disk.put(CLIENT + key, None if state is None else self.semantics.collect(state))
                self.pending_acks.open_turn.keys[key] = None
                del self.tombstones[key]
                collected += 1
            if collected >= MAX_SWEEP_SPEEDUP * limit + room:
                break
        self._backlog = len(self.tombstones) if self.collectable else 0
        return collected

    def _sweep(self, key: bytes, limit: int, vector: Counts, stable: Counts) -> int:
        """Take one step of a key's sweep, unless it has to wait. Return the number of tombstones dropped."""
        sweep, state = self.sweeps[key], self.get(key) or b""
        counts = self.semantics.page_counts(state)
        assert counts is not None, "a sweep is still running for a key that has no pages"
        edits, tombstones = counts
        sweep.is_queued = False
        if sweep.vector is None:
            sweep.vector, sweep.last_edit, sweep.tombstones = dict(vector), edits, tombstones
        if key in self.log_refs and not dominates(stable, sweep.vector):
            return 0
        limit = min(limit + 2 * max(0, tombstones - sweep.tombstones), MAX_SWEEP_SPEEDUP * limit)
        rest, sweep.cursor = self.semantics.sweep(state, sweep.last_edit, sweep.cursor, limit)
        _, sweep.tombstones = self.semantics.page_counts(rest or b"") or (0, 0)
        if not sweep.cursor:
            del self.sweeps[key]
        if rest is None:
            self._forget(key)
        else:
            self.store(key, rest)
            self.queue_if_collectable(key)
        return tombstones - sweep.tombstones

    def scan_for_tombstones(self, limit: int) -> None:
        """Scan about `limit` more records to rebuild the tombstone index after a restart."""
        if self.scan_cursor < 0:
            return
        for seen, (position, stored, state) in enumerate(walk_with_pauses(self.cells, self.scan_cursor)):
            is_full = seen >= limit or (seen and self.cells.full)
            if (is_full or stored == PAUSE) and position > self.scan_cursor:
                self.scan_cursor = position
                return
            key = stored[1:]
            if stored[:1] == CLIENT and key not in self.tombstones and self.semantics.worth_collecting(state):
                self._index_tombstones(key, state)
                self.queue_if_collectable(key)
        self.scan_cursor = -1

    # -- state transfer

    def keys_between(self, start: int, end: int) -> list[bytes]:
        """Return the client keys whose hashes are in [start, end)."""
        found: list[bytes] = []
        for position, stored, _ in walk_with_pauses(self.cells, start):
            if position >= end:
                break
            if stored[:1] == CLIENT:
                found.append(stored[1:])
        return found

    def read_chunk(self, start: int, max_bytes: int) -> tuple[int, list[tuple[bytes, bytes]]]:
        """Return the next chunk's start (0 at the end) and about `max_bytes` of states from hash `start`.

        Slice s of a key with the hash h has the position h + s, so a chunk can end within a large key, and
        any replica can continue from there. A chunk has at least the slices up to its end.
        """
        found: list[tuple[bytes, bytes]] = []
        size_bytes, last, end, span = 0, start, 0, self.semantics.slice_count
        walk = walk_with_pauses(self.cells, max(0, start - span + 1))
        for seen, (position, stored, state) in enumerate(walk):
            if 0 < end <= position:
                break
            if position > last and (stored == PAUSE or size_bytes >= max_bytes or seen >= SCAN_LIMIT):
                return position, found
            last = max(last, position)
            if stored[:1] == CLIENT:
                room = inf if (position + span) >> 64 else max_bytes - size_bytes  # A cursor has 64 bits.
                piece, following = self.semantics.read_slices(state, max(0, start - position), room)
                if piece is not None:
                    found.append((stored[1:], piece))
                    size_bytes += len(stored) + len(piece) + 16
                if following and not 0 < end < position + following:
                    end = position + following
        return end, found
