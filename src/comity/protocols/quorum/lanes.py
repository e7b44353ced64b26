"""Lets one node coordinate concurrent writes to a key, for `conflicts=siblings`.

A write supersedes all earlier writes to its key under the same ID. So a node has `max_siblings` IDs, its
lanes, and takes one whose last write is superseded anyway. The first lane is the node's own ID. A counter for
each key, as in the papers, would work only at a replica, and an ID for each client would grow without bound.

The node must know the last write of each lane. A replica has it in its own copy. Another node learns it from
a read quorum, and remembers its recent writes, which that quorum may lack.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence

from xxhash import xxh3_128_intdigest

from comity.protocols.quorum.versions import Copy, Siblings
from comity.replica import NodeId

LANE_STEP = 1 << 48
"""The distance between the IDs of a node's lanes, which exceeds every node ID."""
MAX_LANES = 1024
MAX_RECENT_KEYS = 10_000


class Lanes:
    """Builds the copies for this node's writes."""

    def __init__(self, node: NodeId, resolver: Siblings, next_stamp: Callable[[], int]) -> None:
        self.resolver, self.next_stamp = resolver, next_stamp
        self.ids = range(node, node + min(resolver.limit, MAX_LANES) * LANE_STEP, LANE_STEP)
        self.recent: OrderedDict[int, dict[int, int]] = OrderedDict()
        """The last timestamp of each lane, by the hash of the key. The latest write comes last."""

    def replace(self, key: bytes, held: Copy, stamp: int, values: Sequence[bytes | None]) -> Copy:
        """Return a copy in which `values`, newest first, supersede `held` and this node's earlier writes."""
        recent = self._recent_writes(key)
        earlier = Copy(tuple((lane, last, ()) for lane, last in sorted(recent.items())))
        copy = self.resolver.merge(held.without_values(), earlier)
        for lane, value in zip(self.ids, reversed(values[: len(self.ids)]), strict=False):
            recent[lane] = stamp if lane == self.ids[0] else self.next_stamp()
            copy = self.resolver.merge(copy, Copy(((lane, recent[lane], (value,)),)))
        return copy

    def add(
        self, key: bytes, held: Copy, context: Copy, stamp: int, value: bytes | None
    ) -> tuple[Copy, Copy]:
        """Return a copy in which `value` supersedes only `context`, and the context that includes it.

        The copy has the other siblings of `held` too, because one of them may have freed the lane.
        """
        recent, held = self._recent_writes(key), self.resolver.merge(held, context)
        taken = recent.copy()
        for lane, last, values in held.entries:
            if last >= taken.get(lane, 0):
                taken[lane] = last if values else 0
        lane = min(self.ids, key=lambda lane: taken.get(lane, 0))
        if taken.get(lane):
            self.resolver.dropped_sibling_count += 1
        recent[lane] = stamp
        written = self.resolver.write(context, lane, stamp, value)
        return self.resolver.merge(held, written), written.without_values()

    def _recent_writes(self, key: bytes) -> dict[int, int]:
        digest = xxh3_128_intdigest(key)
        found = self.recent[digest] = self.recent.pop(digest, {})
        if len(self.recent) > MAX_RECENT_KEYS:
            self.recent.popitem(last=False)
        return found
