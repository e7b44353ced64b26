"""The copies that a replica holds, the hash trees over them, and what it takes from peers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from xxhash import xxh3_64_intdigest

from comity.protocols.quorum.merkle import Forest
from comity.protocols.quorum.options import QuorumOptions
from comity.protocols.quorum.placement import Placement
from comity.protocols.quorum.timestamps import MILLISECOND_NS, TimestampAllocator
from comity.protocols.quorum.versions import NOTHING, Copy, decode_copy, encode_copy, resolver_of
from comity.replica import NEVER, NodeId
from comity.replica.registers import CLIENT, DurabilityTracker, Report

LAST_POSITION = (1 << 64) - 1
BUILD_PAUSE_NS = 1_000_000


class LocalStore:
    """What this replica holds of each key, with an index of removals, and of keys that belong elsewhere."""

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
        self.placement = placement
        self.stamps = stamps
        self.report = report
        self.resolver = resolver_of(options.conflicts, options.max_siblings)
        self.forest = Forest(options.merkle_depth)
        self.built = 0
        """Keys with a hash below it are in the trees; above `LAST_POSITION` all are."""
        self.build_due_ns = NEVER
        self.strays: dict[bytes, dict[NodeId, None]] = {}
        """Keys held here that belong to others now, and which of these have not confirmed to have them."""
        self.tombstones: dict[bytes, int] = {}
        """Removed keys, and since when this life of the replica holds the removal."""
        self.collect_due_ns = NEVER

    # -- one copy

    def of(self, key: bytes) -> Copy:
        """What this replica holds of a client's key."""
        return decode_copy(self.cells.get(CLIENT + key))

    def merge(self, ours: Copy, theirs: Copy) -> Copy:
        """A replica never goes back: what it knows and what it is told, together."""
        return self.resolver.merge(ours, theirs)

    def take_in(self, now_ns: int, key: bytes, copy: Copy) -> bool:
        """Merge a copy into this replica's; whether that changed it."""
        held = self.of(key)
        merged = self.merge(held, copy)
        if merged.entries == held.entries:
            return False
        self.disk.put(CLIENT + key, encode_copy(merged))
        self.update_trees(key, held, merged)
        self.index(now_ns, key, merged)
        return True

    def trim(self, now_ns: int, key: bytes, remainder: Callable[[bytes], bytes | None]) -> None:
        """Replace each value by its unexpired remainder, None being a tombstone. The tags stay, so the hash
        trees do not change, and the copy wins and loses against the same writes as before."""
        held = self.of(key)
        trimmed = Copy(
            tuple(
                (node, stamp, tuple(value and remainder(value) for value in values))
                for node, stamp, values in held.entries
            )
        )
        if trimmed.entries != held.entries:
            self.disk.put(CLIENT + key, encode_copy(trimmed))
            self.index(now_ns, key, trimmed)

    def remove(self, key: bytes) -> None:
        """Forget a key, whatever was in it."""
        held = self.of(key)
        self.disk.put(CLIENT + key, None)
        self.update_trees(key, held, NOTHING)
        self.tombstones.pop(key, None)

    def index(self, now_ns: int, key: bytes, copy: Copy) -> None:
        """Remember a removal, so that it is forgotten one day."""
        self.tombstones.pop(key, None)
        if copy.removed:
            self.tombstones[key] = now_ns
            if self.collect_due_ns == NEVER:
                self.collect_due_ns = now_ns + self.options.collect_ns

    # -- from peers

    def read(self, sender: NodeId, message: Any, cell: bytes | None) -> Copy | None:
        """The copy in bytes of a peer; None for what no replica can hold. A copy of a time that no clock has
        shown would win for ever, and move the times of all that see it to where none is left."""
        try:
            copy = decode_copy(cell)
        except msgspec.DecodeError:
            self.report.drop(sender, message, "an unreadable copy")
            return None
        if copy.entries and sender != self.node:
            stamp, counts = copy.tag[0], self.report.counts
            if not self.stamps.plausible(stamp):
                self.report.drop(sender, message, "a time ahead of this node's clock")
                return None
            ahead_ns = stamp - self.stamps.wall_ms() * MILLISECOND_NS
            if ahead_ns > counts.get("clock_ahead_ns", 0):
                counts["clock_ahead_ns"] = ahead_ns
        return copy

    def legal(self, sender: NodeId, message: Any, cell: bytes) -> Copy | None:
        """The same of a copy that is to be stored, so it has to be of the keyspace's kind."""
        copy = self.read(sender, message, cell)
        if copy is not None and not self.resolver.legal(copy):
            self.report.drop(sender, message, "a copy of another kind")
            return None
        return copy

    def accept(self, now_ns: int, sender: NodeId, message: Any, key: bytes, copy: Copy) -> bool | None:
        """Merge a peer's copy into this replica's. Whether that changed it; None where the key is not its to
        hold. A tombstone beyond its grace hides nothing where there is no copy: it was collected."""
        if self.node not in self.placement.holders(key):
            self.report.drop(sender, message, "not a key of this replica")
            return None
        if copy.removed and not self.within_grace(copy) and self.cells.get(CLIENT + key) is None:
            return False
        return self.take_in(now_ns, key, copy)

    def within_grace(self, copy: Copy) -> bool:
        """Whether the last write was less than the grace time ago, by the wall clock."""
        return copy.tag[0] + self.options.tombstone_grace_ns > self.stamps.wall_ms() * MILLISECOND_NS

    # -- hash trees

    def position_of(self, key: bytes) -> int:
        """Where the cell of a key lies in `Cells.walk`."""
        return xxh3_64_intdigest(CLIENT + key)

    def update_trees(self, key: bytes, held: Copy, copy: Copy) -> None:
        """Take the old digest out, and the new one in."""
        position = self.position_of(key)
        if position >= self.built:
            return  # the walk that builds the trees has yet to come there
        group = self.placement.holders(key)
        if self.node not in group:
            return
        before = held.digest(key) if held.entries else 0
        after = copy.digest(key) if copy.entries else 0
        self.forest.change(group, position, before ^ after)

    @property
    def trees_built(self) -> bool:
        """Whether all that is held is in the trees."""
        return self.built > LAST_POSITION

    def begin_building(self, now_ns: int) -> None:
        """Walk all cells, a slice at a time, and put them into new trees: keys have other holders now."""
        self.forest = Forest(self.options.merkle_depth)
        self.built = 0
        self.strays = {}
        self.build(now_ns)

    def build(self, now_ns: int) -> None:
        """Walk one slice. It ends between two hashes, so that none is taken twice or left out."""
        self.build_due_ns = NEVER
        before = -1
        for count, (position, cell_key, cell) in enumerate(self.cells.walk(self.built)):
            if (count >= self.options.build_keys or (count and self.cells.full)) and position > before:
                self.built = position
                self.build_due_ns = now_ns + BUILD_PAUSE_NS
                return
            before = position
            if cell_key[:1] == CLIENT:
                key, copy = cell_key[1:], decode_copy(cell)
                if position != self.position_of(key):
                    raise self.report.broken(
                        f"cells are walked in another order than that of xxh3_64: {position}"
                    )
                holders = self.placement.holders(key)
                if self.node in holders:
                    self.forest.change(holders, position, copy.digest(key))
                    if copy.removed and key not in self.tombstones:
                        self.index(now_ns, key, copy)
                elif holders:
                    self.strays[key] = dict.fromkeys(holders)
        self.built = LAST_POSITION + 1

    # -- looking inside

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if self.tombstones and self.collect_due_ns == NEVER:
            return "nobody looks at the tombstones"
        return ""

    def flaw_within(self) -> str:
        """Where trees or books are not those of what is stored; walks all cells."""
        forest = Forest(self.options.merkle_depth)
        for position, cell_key, cell in self.cells.walk():
            if cell_key[:1] != CLIENT or position >= self.built:
                continue
            key, copy = cell_key[1:], decode_copy(cell)
            holders = self.placement.holders(key)
            if not self.resolver.legal(copy):
                return f"an illegal copy is stored at {key!r}"
            if self.node in holders:
                forest.change(holders, position, copy.digest(key))
                if copy.removed != (key in self.tombstones):
                    return f"the tombstone of {key!r} is not in the books"
            elif holders and key not in self.strays:
                return f"{key!r} belongs elsewhere and is not among the strays"
        if self.forest.content() != forest.content():
            return "the trees are not those of the cells"
        return ""
