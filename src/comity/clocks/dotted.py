"""Dotted version vectors, which track exactly which concurrent writes to a value survive.

Nuno Preguica, Carlos Baquero, Paulo Sergio Almeida, Victor Fonte, Ricardo Goncalves, "Efficient Causality
Tracking in Distributed Storage Systems with Dotted Version Vectors", PODC 2012: a version stores its dot (the
write event) separately from its causal past. Two clients that write through the same replica without seeing
each other are then recognized as concurrent.

Paulo Sergio Almeida, Carlos Baquero, Ricardo Goncalves, Nuno Preguica, Victor Fonte, "Scalable and Accurate
Causality Tracking for Eventually Consistent Stores", DAIS 2014: all siblings on a replica fit in the space of
one version vector (`VersionSet`).

The two forms are equivalent; store and send `VersionSet`. A read returns the siblings and their context. A
write passes that context back, supersedes every version in it, and becomes a sibling of all others.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import force_setattr

from comity.clocks.fields import canonical_entries, canonical_id, id_order, is_canonical, whole_number
from comity.clocks.vector import VectorClock


class Dot(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The ID of a write: the `counter`-th, counting from 1, that `node` coordinated for this value."""

    node: int
    counter: int

    def __post_init__(self) -> None:
        if whole_number("a dot's counter", self.counter) < 0:
            raise ValueError(f"a dot's counter must not be negative: {self.counter}")
        force_setattr(self, "node", canonical_id(self.node))


class DottedVersion(msgspec.Struct, frozen=True):
    """A version of a value: the write that created it, and that write's causal past, excluding the dot."""

    dot: Dot
    past: VectorClock

    def __post_init__(self) -> None:
        if not isinstance(self.dot, Dot) or not isinstance(self.past, VectorClock):
            raise TypeError(f"a version takes a Dot and a VectorClock, not {self.dot!r} and {self.past!r}")

    def precedes(self, other: DottedVersion) -> bool:
        """Return True if this version is in the causal past of `other`. This takes a single lookup."""
        return self.dot.counter <= other.past.count(self.dot.node)


def context_of(versions: Iterable[DottedVersion]) -> VectorClock:
    """Return the causal context of a read of these versions: the union of their dots and pasts."""
    counts: dict[int, int] = {}
    for version in versions:
        for node, count in (*version.past.entries, (version.dot.node, version.dot.counter)):
            counts[node] = max(counts.get(node, 0), count)
    return VectorClock.of(counts)


def sync(ours: Iterable[DottedVersion], theirs: Iterable[DottedVersion]) -> tuple[DottedVersion, ...]:
    """Merge two replicas' versions, dropping those that the other side supersedes. The result is sorted by
    dot.
    """
    mine, yours = list(ours), list(theirs)
    kept = {version.dot: version for version in mine if not any(version.precedes(other) for other in yours)}
    kept.update(
        {version.dot: version for version in yours if not any(version.precedes(other) for other in mine)}
    )
    return tuple(kept[dot] for dot in sorted(kept, key=lambda dot: (id_order(dot.node), dot.counter)))


def update(context: VectorClock, versions: Iterable[DottedVersion], node: int) -> DottedVersion:
    """Return the version that a write with `context` creates at replica `node`, which stores `versions`.

    The replica's new state is `sync(versions, [update(...)])`.
    """
    seen = context_of(versions).merge(context).count(node)
    return DottedVersion(Dot(node, seen + 1), context)


class VersionSet[V](msgspec.Struct, frozen=True):
    """The siblings of one value on a replica and their causal context, in one compact structure.

    `entries` has (node, count, values), sorted by node. The context includes the first `count` writes that
    `node` coordinated. `values` are those of the most recent of these writes, newest first; the earlier ones
    have been superseded.

    Dots must never be reused: replicas need distinct node IDs, and one that loses its disk needs a new ID.
    """

    entries: tuple[tuple[int, int, tuple[V, ...]], ...] = ()

    def __post_init__(self) -> None:
        if not is_canonical(self.entries, 3):
            rows = canonical_entries(self.entries, 3, "entries must be (node, count, values) triples")
            force_setattr(self, "entries", tuple((*row[:2], tuple(row[2])) for row in rows))
        for node, count, values in self.entries:
            if count < 1 or count < len(values):
                raise ValueError(f"node {node} has {len(values)} values but a count of {count} writes")

    def context(self) -> VectorClock:
        """Return the causal context that a reader must pass back with its next write."""
        return VectorClock(tuple((node, count) for node, count, _ in self.entries))

    def siblings(self) -> tuple[tuple[Dot, V], ...]:
        """Return the concurrent values with their dots, sorted by node and then newest first."""
        return tuple(
            (Dot(node, count - age), value)
            for node, count, values in self.entries
            for age, value in enumerate(values)
        )

    def values(self) -> tuple[V, ...]:
        """Return the concurrent values: one if there is no conflict, and none if all were discarded."""
        return tuple(value for _, _, values in self.entries for value in values)

    def sync(self, other: VersionSet[V]) -> VersionSet[V]:
        """Merge with another replica's set. This is commutative, associative and idempotent."""
        theirs = {node: (count, values) for node, count, values in other.entries}
        merged: list[tuple[int, int, tuple[V, ...]]] = []
        for node, count, values in self.entries:
            if node in theirs:
                merged.append((node, *_merge_node_entries(count, values, *theirs.pop(node))))
            else:
                merged.append((node, count, values))
        merged.extend((node, count, values) for node, (count, values) in theirs.items())
        return VersionSet(tuple(sorted(merged, key=_node_of)))

    def discard(self, context: VectorClock) -> VersionSet[V]:
        """Return the set without the values that `context` covers. Their writes stay in the causal
        context.
        """
        return VersionSet(
            tuple(
                (node, count, values[: max(0, count - context.count(node))])
                for node, count, values in self.entries
            )
        )

    def update(self, context: VectorClock, node: int, value: V) -> VersionSet[V]:
        """Return the set after replica `node` coordinates a write of `value` by a client that read
        `context`.
        """
        held = {entry[0]: (entry[1], entry[2]) for entry in self.discard(context).entries}
        for other, seen in context.entries:
            count, values = held.get(other, (0, ()))
            held[other] = (max(count, seen), values)
        node = canonical_id(node)
        count, values = held.get(node, (0, ()))
        held[node] = (count + 1, (value, *values))
        return VersionSet(tuple((other, *held[other]) for other in sorted(held, key=id_order)))


def _node_of[V](entry: tuple[int, int, tuple[V, ...]]) -> tuple[bool, int]:
    return id_order(entry[0])


def _merge_node_entries[V](
    count: int, values: tuple[V, ...], other_count: int, other_values: tuple[V, ...]
) -> tuple[int, tuple[V, ...]]:
    if count < other_count:
        count, values, other_count, other_values = other_count, other_values, count, values
    # A value older than the other side's oldest remaining one has been superseded there.
    floor = max(count - len(values), other_count - len(other_values))
    return count, values[: max(0, count - floor)]
