"""Vector clocks over a membership that changes.

Colin Fidge, "Timestamps in Message-Passing Systems That Preserve the Partial Ordering", ACSC 1988;
Friedemann Mattern, "Virtual Time and Global States of Distributed Systems", 1989.
"""

import enum
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import force_setattr

from comity.clocks.fields import canonical_entries, canonical_id, id_order, is_canonical


class Causality(enum.Enum):
    """The causal relation between two vector clocks."""

    BEFORE = "before"
    AFTER = "after"
    EQUAL = "equal"
    CONCURRENT = "concurrent"


class DepartureNotSeen(ValueError):
    """A clock cannot forget a departed node, because it has not seen all of that node's events.

    Forgetting would make the clock appear later than it is. Merge first, then forget.
    """

    def __init__(self, node: int, seen: int, final: int) -> None:
        super().__init__(
            f"cannot forget node {node}: this clock has seen {seen} of its {final} events; "
            "merge a clock that has seen them all first"
        )
        self.node = node
        self.seen = seen
        self.final = final

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.node, self.seen, self.final)


class VectorClock(msgspec.Struct, frozen=True):
    """A vector clock: the number of each node's events in a causal past.

    `entries` has (node, count) pairs with positive counts, sorted by node. An absent node counts as 0, so a
    node joins simply by its first event. `of` builds a clock from a mapping. The IDs 1 and "1" name the same
    node, so a clock compares rightly after a trip through JSON.

    `a <= b` means that b has seen everything a has. This is a partial order, so `not a <= b` does not imply
    `b <= a`; `compare` distinguishes the four cases.

    `forget` can remove a departed node once every clock in use has seen its last event. Clocks that have
    forgotten a node must not be compared with clocks that have not, so forget it at an agreed point in the
    membership history. Node IDs are never reused.
    """

    entries: tuple[tuple[int, int], ...] = ()

    def __post_init__(self) -> None:
        if is_canonical(self.entries, 2):
            return
        expected = (
            "use VectorClock.of({node: count}) for counts, and comity.blocks.VectorClock(node_id) for a "
            "clock that keeps its own time: this class takes (node, count) pairs"
        )
        force_setattr(self, "entries", canonical_entries(self.entries, 2, expected))
        for node, count in self.entries:
            if count < 1:
                raise ValueError(f"the count of node {node} is {count}; omit the entry instead")

    @classmethod
    def of(cls, counts: Mapping[int, int]) -> VectorClock:
        """Build a clock from a node -> count mapping, omitting zeros. Raises `ValueError` for a negative
        count.
        """
        if not isinstance(counts, Mapping):
            raise TypeError(f"counts must be a mapping such as {{1: 3, 2: 1}}, not {counts!r}")
        nodes = sorted(counts, key=id_order)
        return cls(tuple((node, counts[node]) for node in nodes if counts[node] != 0))

    def count(self, node: int) -> int:
        """Return the number of events of `node` that this clock has seen."""
        node = canonical_id(node)
        for candidate, count in self.entries:
            if candidate == node:
                return count
        return 0

    def nodes(self) -> tuple[int, ...]:
        """Return the nodes with a nonzero count, in ascending order."""
        return tuple(node for node, _ in self.entries)

    def tick(self, node: int) -> VectorClock:
        """Return the timestamp of the next local or send event of `node`."""
        node, counts = canonical_id(node), dict(self.entries)
        counts[node] = counts.get(node, 0) + 1
        return VectorClock.of(counts)

    def receive(self, node: int, sent: VectorClock) -> VectorClock:
        """Return the timestamp for `node` receiving a message with the timestamp `sent`."""
        return self.merge(sent).tick(node)

    def merge(self, other: VectorClock) -> VectorClock:
        """Return the pointwise maximum of two clocks. This is commutative, associative and idempotent."""
        if not _checked(other).entries or self.entries == other.entries:
            return self
        counts = dict(self.entries)
        for node, count in other.entries:
            if counts.get(node, 0) < count:
                counts[node] = count
        return VectorClock.of(counts)

    def compare(self, other: VectorClock) -> Causality:
        """Return whether this clock is before, after, equal to or concurrent with `other`."""
        if self.entries == _checked(other).entries:
            return Causality.EQUAL
        if self <= other:
            return Causality.BEFORE
        if other <= self:
            return Causality.AFTER
        return Causality.CONCURRENT

    def __le__(self, other: VectorClock) -> bool:
        if not isinstance(other, VectorClock):
            return NotImplemented
        theirs = dict(other.entries)
        return all(count <= theirs.get(node, 0) for node, count in self.entries)

    def __lt__(self, other: VectorClock) -> bool:
        return self <= other and self != other

    def __ge__(self, other: VectorClock) -> bool:
        return other <= self if isinstance(other, VectorClock) else NotImplemented

    def __gt__(self, other: VectorClock) -> bool:
        return self >= other and self != other

    def forget(self, departed: VectorClock) -> VectorClock:
        """Return the clock without the nodes in `departed`, which has their final counts.

        Clocks compare the same before and after. Raises `DepartureNotSeen` if this clock has not seen all
        events of such a node.
        """
        final = dict(_checked(departed).entries)
        counts = dict(self.entries)
        for node, last in departed.entries:
            if counts.get(node, 0) < last:
                raise DepartureNotSeen(node, counts.get(node, 0), last)
        return VectorClock(tuple(entry for entry in self.entries if entry[0] not in final))


def _checked(clock: VectorClock) -> VectorClock:
    if not isinstance(clock, VectorClock):
        raise TypeError(f"expected a VectorClock, such as VectorClock.of(counts), not {clock!r}")
    return clock
