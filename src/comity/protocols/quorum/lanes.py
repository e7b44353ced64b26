"""Lets one node coordinate concurrent writes to a key, for `conflicts=siblings`.

A write supersedes all earlier writes to its key under the same ID. So a node has `max_siblings` more IDs, its
lanes, and takes one whose last write is superseded anyway. A write without a context has the node's own ID. A
counter for each key, as in the papers, would work only at a replica, and an ID for each client would grow
without bound.

The node must know the last write of each lane. A replica has it in its own copy. Another node, whose read
quorum may lack that write, has a second set of lanes, and records them on disk; see `lane_records.py`.
"""

from collections.abc import Sequence

from comity.protocols.quorum.lane_records import LaneRecords
from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.outbox import MessageOutbox
from comity.protocols.quorum.versions import Copy, Siblings

LANE_STEP = 1 << 48
"""The distance between the IDs of a node's lanes, which exceeds every node ID."""
MAX_LANES = 1024


class Lanes:
    """Builds the copies for this node's writes."""

    def __init__(self, copies: LocalStore, resolver: Siblings, outbox: MessageOutbox) -> None:
        self.copies, self.resolver = copies, resolver
        self.records = LaneRecords(copies, outbox)
        self.replica_ids = [
            copies.node + (1 + at) * LANE_STEP for at in range(min(resolver.limit, MAX_LANES))
        ]
        self.recorded_ids = [lane + MAX_LANES * LANE_STEP for lane in self.replica_ids]

    def is_replica(self, key: bytes) -> bool:
        """Return whether this node holds `key` in each membership."""
        return all(self.copies.node in nodes for nodes, _ in self.copies.placement.preference_lists(key))

    def replace(self, key: bytes, held: Copy, stamp: int, values: Sequence[bytes | None]) -> Copy:
        """Return a copy in which `values`, newest first, supersede `held` and this node's earlier writes."""
        ids, recorded = self._lanes_of(key)
        earlier = Copy(tuple((lane, last, ()) for lane, last in sorted(recorded.items())))
        oldest, *newer = reversed(values[: len(ids)])
        copy = self.resolver.write(self.resolver.merge(held, earlier), self.copies.node, stamp, oldest)
        for lane, value in zip(ids, newer, strict=False):
            recorded[lane] = self.copies.stamps.next()
            copy = self.resolver.merge(copy, Copy(((lane, recorded[lane], (value,)),)))
        if newer and ids is self.recorded_ids:
            self.records.put(key, recorded)
        return copy

    def add(
        self, key: bytes, held: Copy, context: Copy, stamp: int, value: bytes | None
    ) -> tuple[Copy, Copy]:
        """Return a copy in which `value` supersedes only `context`, and the context that includes it.

        The copy has the other siblings of `held` too, because one of them may have freed the lane.
        """
        ids, recorded = self._lanes_of(key)
        taken, held = recorded.copy(), self.resolver.merge(held, context)
        for lane, last, values in held.entries:
            if last >= taken.get(lane, 0):
                taken[lane] = last if values else 0
        lane = min(ids, key=lambda lane: taken.get(lane, 0))
        if taken.get(lane):
            self.resolver.dropped_sibling_count += 1
        if ids is self.recorded_ids:
            self.records.put(key, recorded | {lane: stamp})
        written = self.resolver.write(context, lane, stamp, value)
        return self.resolver.merge(held, written), written.without_values()

    def _lanes_of(self, key: bytes) -> tuple[list[int], dict[int, int]]:
        """Return the lanes to use for a key, and their recorded timestamps."""
        return (self.replica_ids, {}) if self.is_replica(key) else (self.recorded_ids, self.records.get(key))
