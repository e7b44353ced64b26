"""A replica's versioned values (copies), the Merkle trees over them, and validation of copies from peers."""

from collections.abc import Callable
from itertools import islice
from typing import Any

import msgspec
from xxhash import xxh3_64_intdigest

from comity.protocols.quorum.merkle import Forest
from comity.protocols.quorum.options import QuorumOptions
from comity.protocols.quorum.placement import Placement
from comity.protocols.quorum.timestamps import TimestampAllocator
from comity.protocols.quorum.versions import EMPTY_COPY, Copy, decode_copy, encode_copy, resolver_of
from comity.replica import NEVER, NodeId
from comity.replica.registers import CLIENT, DurabilityTracker, Report
from comity.replica.walks import PAUSE, walk_with_pauses
from comity.units import MILLISECOND_NS

MAX_KEY_HASH = (1 << 64) - 1
BUILD_PAUSE_NS = 1_000_000
"""The pause between two steps of building the Merkle trees."""
BACKLOG_KEYS, BACKLOG_SPEEDUP = 250, 100
"""A pass that collects at least `BACKLOG_KEYS` tombstones divides the delay of the next by
`BACKLOG_SPEEDUP`.
"""


class LocalStore:
    """The local versioned copy of each key, with indexes of tombstones and of keys that belong elsewhere."""

    def __init__(
        self,
        node: NodeId,
        options: QuorumOptions,
        disk: DurabilityTracker,
        placement: Placement,
        stamps: TimestampAllocator,
        report: Report,
    ) -> None:
        self.node = node
        self.options = options
        self.disk = disk
        self.cells = disk.cells
        """The raw key-value storage, which also holds hints and metadata."""
        self.placement = placement
        self.stamps = stamps
        self.report = report
        """The recorder of this replica's event counts and dropped messages."""
        self.resolver = resolver_of(options.conflicts, options.max_siblings)
        self.forest = Forest(options.merkle_depth)
        self.build_cursor = 0
        """Keys that hash below this value are in the Merkle trees. Once the trees are built, it is above
        every hash.
        """
        self.build_deadline_ns = NEVER
        self.stray_keys: dict[bytes, dict[NodeId, None]] = {}
        """Local keys that now belong to other nodes, each with the new replicas that have not acknowledged
        it.
        """
        self.tombstones: dict[bytes, int] = {}
        """Deleted keys, each with the time when this process stored its current tombstone or found it in a
        scan.
        """
        self._backlog = 0
        """The size of `tombstones` after the previous pass if that found a backlog, and else 0."""
        self.collect_deadline_ns = NEVER
        """The time of the next tombstone collection pass, or `NEVER`."""

    # -- single keys

    def get(self, key: bytes) -> Copy:
        """Return the local copy of a client key, or `EMPTY_COPY`."""
        return decode_copy(self.cells.get(CLIENT + key))

    def merge(self, ours: Copy, theirs: Copy) -> Copy:
        """Merge two copies with the keyspace's conflict resolver. The result is never older than `ours`."""
        return self.resolver.merge(ours, theirs)

    def merge_in(self, now_ns: int, key: bytes, copy: Copy) -> bool:
        """Merge `copy` into the stored copy of `key`. Return True if that changed it."""
        stored_key = CLIENT + key
        held = decode_copy(self.cells.get(stored_key))
        merged = self.merge(held, copy)
        if merged.entries == held.entries:
            return False
        self.disk.put(stored_key, encode_copy(merged))
        self.update_trees(key, held, merged)
        self.track_tombstone(now_ns, key, merged)
        return True

    def drop_expired(self, now_ns: int, key: bytes, remainder: Callable[[bytes], bytes | None]) -> None:
        """Replace each value of `key` by `remainder(value)`: its unexpired part, or None for a tombstone.

        The tags stay the same, so neither the Merkle trees nor the outcome of conflicts change.
        """
        held = self.get(key)
        trimmed = Copy(
            tuple(
                (node, stamp, tuple(value and remainder(value) for value in values))
                for node, stamp, values in held.entries
            )
        )
        if trimmed.entries != held.entries:
            self.disk.put(CLIENT + key, encode_copy(trimmed))
            self.track_tombstone(now_ns, key, trimmed)

    def remove(self, key: bytes) -> None:
        """Erase a key from storage and the Merkle trees, leaving no tombstone."""
        held = self.get(key)
        self.disk.put(CLIENT + key, None)
        self.update_trees(key, held, EMPTY_COPY)
        self.tombstones.pop(key, None)

    def track_tombstone(self, now_ns: int, key: bytes, copy: Copy) -> None:
        """Update the tombstone index for a new copy of `key`, and schedule collection if it is a
        tombstone.
        """
        self.tombstones.pop(key, None)
        if copy.removed:
            self.tombstones[key] = now_ns
            if self.collect_deadline_ns == NEVER:
                self.collect_deadline_ns = now_ns + self.options.collect_ns

    def collect_tombstones(self, now_ns: int, synced_since: Callable[[bytes, int], bool]) -> None:
        """Examine up to `collect_keys` queued tombstones, and drop those that are no longer needed.

        A tombstone hides older copies of its key, so it must stay while any could exist. It is dropped when
        it is older than the grace period, which bounds the delay of messages and hints, and every other
        replica of the key has completed an anti-entropy round that began after the tombstone arrived here
        (`synced_since`). A replica that is down therefore blocks collection.

        During a backlog, a pass examines two more tombstones for each new one.
        """
        self.collect_deadline_ns = NEVER
        before = len(self.tombstones)
        extra = 2 * max(0, before - self._backlog) if self._backlog else 0
        for key, since_ns in list(islice(self.tombstones.items(), self.options.collect_keys + extra)):
            copy = self.get(key)
            young = self.within_grace(copy)
            if not copy.entries or not copy.removed:
                del self.tombstones[key]
            elif key not in self.stray_keys and not young and synced_since(key, since_ns):
                self.remove(key)
                self.report.count("tombstones_collected")
            else:
                # Requeue, so that it does not starve the rest.
                self.tombstones[key] = self.tombstones.pop(key)
        backlog = before - len(self.tombstones) >= BACKLOG_KEYS
        self._backlog = len(self.tombstones) if backlog else 0
        if self.tombstones:
            self.collect_deadline_ns = now_ns + self.options.collect_ns // (BACKLOG_SPEEDUP if backlog else 1)

    # -- copies from peers

    def decode_peer_copy(self, sender: NodeId, message: Any, cell: bytes | None) -> Copy | None:
        """Decode a copy from `sender`. Return None, and count the drop, if it is malformed or far in the
        future.

        An implausibly high timestamp would win every conflict, and push the hybrid clock of every node that
        sees it toward overflow.
        """
        try:
            copy = decode_copy(cell)
        except msgspec.DecodeError:
            self.report.drop(sender, message, "an unreadable copy")
            return None
        if copy.entries and sender != self.node:
            stamp = copy.tag[0]
            ahead_ns = stamp - self.stamps.wall_ms() * MILLISECOND_NS
            if ahead_ns > 0:
                if not self.stamps.plausible(stamp):
                    self.report.drop(sender, message, "a time ahead of this node's clock")
                    return None
                if ahead_ns > self.report.counts.get("clock_ahead_ns", 0):
                    self.report.counts["clock_ahead_ns"] = ahead_ns
        return copy

    def decode_for_store(self, sender: NodeId, message: Any, cell: bytes) -> Copy | None:
        """Decode a copy to be stored, like `decode_peer_copy`, and also check that it fits the conflict
        policy.
        """
        copy = self.decode_peer_copy(sender, message, cell)
        if copy is not None and not self.resolver.is_valid(copy):
            self.report.drop(sender, message, "a copy of another kind")
            return None
        return copy

    def accept(self, now_ns: int, sender: NodeId, message: Any, key: bytes, copy: Copy) -> bool | None:
        """Merge a peer's copy. Return whether the local copy changed, or None if we are not a replica of
        `key`.
        """
        if self.node not in self.placement.replicas(key):
            self.report.drop(sender, message, "not a key of this replica")
            return None
        # We may have collected this tombstone already. Storing it again would bounce it between replicas.
        if copy.removed and not self.within_grace(copy) and self.cells.get(CLIENT + key) is None:
            return False
        return self.merge_in(now_ns, key, copy)

    def within_grace(self, copy: Copy) -> bool:
        """Return True if the newest write in `copy` is younger than the tombstone grace period."""
        return copy.tag[0] + self.options.tombstone_grace_ns > self.stamps.wall_ms() * MILLISECOND_NS

    # -- Merkle trees

    def hash_of(self, key: bytes) -> int:
        """Return the hash of a client key, which is its position in `Cells.walk`."""
        return xxh3_64_intdigest(CLIENT + key)

    def update_trees(self, key: bytes, held: Copy, copy: Copy) -> None:
        """Replace the digest of the old copy `held` by that of `copy` in the key's Merkle tree."""
        position = self.hash_of(key)
        if position >= self.build_cursor:
            return  # The build in progress will add this key when it gets there.
        group = self.placement.replicas(key)
        if self.node not in group:
            return
        before = held.digest(key) if held.entries else 0
        after = copy.digest(key) if copy.entries else 0
        self.forest.toggle(group, position, before ^ after)

    @property
    def trees_built(self) -> bool:
        """Whether the Merkle trees cover all stored keys."""
        return self.build_cursor > MAX_KEY_HASH

    def begin_building_trees(self, now_ns: int) -> None:
        """Start rebuilding the Merkle trees and the index of keys that belong to other nodes, after a restart
        or a view change.
        """
        self.forest = Forest(self.options.merkle_depth)
        self.build_cursor = 0
        self.stray_keys = {}
        self.build_trees_step(now_ns)

    def build_trees_step(self, now_ns: int) -> None:
        """Add the next slice of stored keys to the trees. Keys with equal hashes stay in one slice."""
        self.build_deadline_ns = NEVER
        before = -1
        for count, (position, cell_key, cell) in enumerate(walk_with_pauses(self.cells, self.build_cursor)):
            is_full = count >= self.options.build_keys or (count and self.cells.full)
            if (is_full or cell_key == PAUSE) and position > before:
                self.build_cursor = position
                self.build_deadline_ns = now_ns + BUILD_PAUSE_NS
                return
            before = position
            if cell_key[:1] == CLIENT:
                key, copy = cell_key[1:], decode_copy(cell)
                if position != self.hash_of(key):
                    raise self.report.broken(
                        f"the stored keys are not in xxh3_64 order at position {position}"
                    )
                replicas = self.placement.replicas(key)
                if self.node in replicas:
                    self.forest.toggle(replicas, position, copy.digest(key))
                    if copy.removed and key not in self.tombstones:
                        self.track_tombstone(now_ns, key, copy)
                elif replicas:
                    self.stray_keys[key] = dict.fromkeys(replicas)
        self.build_cursor = MAX_KEY_HASH + 1

    # -- introspection

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        if self.tombstones and self.collect_deadline_ns == NEVER:
            return "there are tombstones, but no collection is scheduled"
        return ""

    def find_storage_violation(self) -> str:
        """Scan the store and describe any mismatch with the Merkle trees or indexes, or return ""."""
        forest = Forest(self.options.merkle_depth)
        for position, cell_key, cell in self.cells.walk():
            if cell_key[:1] != CLIENT or position >= self.build_cursor:
                continue
            key, copy = cell_key[1:], decode_copy(cell)
            replicas = self.placement.replicas(key)
            if not self.resolver.is_valid(copy):
                return f"an illegal copy is stored at {key!r}"
            if self.node in replicas:
                forest.toggle(replicas, position, copy.digest(key))
                if copy.removed != (key in self.tombstones):
                    return f"the tombstone of {key!r} disagrees with the tombstone index"
            elif replicas and key not in self.stray_keys:
                return f"{key!r} belongs to other replicas, but is not marked for handoff"
        if self.forest.content() != forest.content():
            return "the Merkle trees do not match the stored keys"
        return ""
