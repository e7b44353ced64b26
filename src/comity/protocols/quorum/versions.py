"""Versioned values (copies) and conflict resolution: last-writer-wins, or siblings with a causal context.

A tag is (hybrid timestamp, node) and is unique to one write. Both policies use the layout of
`clocks.VersionSet`: entries (node, timestamp, values) sorted by node. The timestamp is that of the last write
that the node coordinated, and `values` holds its value unless a later write superseded it. A value of None is
a tombstone.

Tags serve as the dots of a dotted version vector, so a node's dots have gaps. That is sound because a
coordinator's write supersedes all its earlier writes to the key, so only its last dot matters. Where it must
not, the coordinator writes under another ID; see `lanes.py`.
"""

import abc
import struct
from collections.abc import Callable
from itertools import pairwise
from typing import Annotated

import msgspec
from xxhash import xxh3_64_intdigest

from comity.clocks import VectorClock, VersionSet
from comity.protocols.quorum.arithmetic import LAST_WRITER_WINS

Tag = tuple[int, int]
"""A write's version, (packed hybrid timestamp, node). Tags are totally ordered."""

ZERO_TAG: Tag = (0, 0)
MAX_STAMP = 1 << 62
"""Upper bound on timestamps, which a correct clock reaches in 2116."""
MAX_ENTRIES = 1 << 20
"""Limit on the entries of a decoded copy, which has at most one per lane of each coordinating node."""
MAX_TOTAL_SIBLING_BYTES = 32 << 20
"""Limit on a key's total sibling size, because a copy is sent whole. The newest sibling is always kept."""

_Positive = Annotated[int, msgspec.Meta(gt=0, le=MAX_STAMP)]
Entry = tuple[_Positive, _Positive, Annotated[tuple[bytes | None, ...], msgspec.Meta(max_length=1)]]
"""(node, timestamp of its last write, that write's value as a 1-tuple, or () if it was superseded)."""

_DIGEST = struct.Struct(">QQB")
"""The layout in which an entry is hashed: node, timestamp and number of values."""


class Copy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One replica's versioned state of a key: its values or tombstones, with their tags."""

    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=MAX_ENTRIES)] = ()

    @property
    def tag(self) -> Tag:
        """The highest tag. Its write is never superseded, since a superseding write has a higher tag."""
        if len(self.entries) == 1:
            node, stamp, _ = self.entries[0]
            return stamp, node
        return max(((stamp, node) for node, stamp, _ in self.entries), default=ZERO_TAG)

    @property
    def value(self) -> bytes | None:
        """The value with the highest tag, or None for a tombstone or an empty copy."""
        if len(self.entries) == 1:
            values = self.entries[0][2]
            return values[0] if values else None
        best, found = ZERO_TAG, None
        for node, stamp, values in self.entries:
            if values and (stamp, node) > best:
                best, found = (stamp, node), values[0]
        return found

    @property
    def values(self) -> tuple[bytes | None, ...]:
        """All siblings, newest first, with None for a tombstone."""
        live = [(stamp, node, values[0]) for node, stamp, values in self.entries if values]
        return tuple(value for _, _, value in sorted(live, key=lambda version: version[:2], reverse=True))

    @property
    def removed(self) -> bool:
        """Whether the copy holds nothing but tombstones."""
        if len(self.entries) == 1:
            values = self.entries[0][2]
            return not values or values[0] is None
        return all(value is None for _, _, values in self.entries for value in values)

    @property
    def size_bytes(self) -> int:
        """The total size of all sibling values."""
        if len(self.entries) == 1:
            return len(self.value or b"")
        return sum([len(value) for _, _, values in self.entries for value in values if value is not None])

    def without_values(self) -> Copy:
        """Return the copy with only its tags, which is all that a writer needs."""
        return Copy(tuple((node, stamp, ()) for node, stamp, _ in self.entries))

    def without_hidden_siblings(self) -> Copy:
        """Return the copy without the entries of the values that a reader of `value` does not see."""
        tag = self.tag
        return Copy(
            tuple(
                (node, stamp, values)
                for node, stamp, values in self.entries
                if values in ((), (None,)) or (stamp, node) == tag
            )
        )

    def digest(self, key: bytes) -> int:
        """Return a 64-bit digest for the Merkle tree. Tags are unique, so the values need not be hashed."""
        if len(self.entries) == 1:
            node, stamp, values = self.entries[0]
            return xxh3_64_intdigest(key + _DIGEST.pack(node, stamp, len(values)))
        return xxh3_64_intdigest(
            key + b"".join(_DIGEST.pack(node, stamp, len(values)) for node, stamp, values in self.entries)
        )

    def context(self) -> VectorClock:
        """Return the causal context of this copy as a vector clock."""
        return VectorClock(tuple((node, stamp) for node, stamp, _ in self.entries))


EMPTY_COPY = Copy()

_decode = msgspec.msgpack.Decoder(Copy).decode
encode_copy: Callable[[Copy], bytes] = msgspec.msgpack.Encoder().encode
"""Encodes a copy for storage and for the wire. Equal copies have equal encodings."""


def decode_copy(cell: bytes | None) -> Copy:
    """Decode a copy; None gives `EMPTY_COPY`. Raises `msgspec.DecodeError` for malformed or
    out-of-range input.
    """
    if cell is None:
        return EMPTY_COPY
    copy = _decode(cell)
    if len(copy.entries) > 1:
        for previous, entry in pairwise(copy.entries):
            if entry[0] <= previous[0]:
                raise msgspec.ValidationError(f"node {entry[0]} after {previous[0]}")
    return copy


class Resolver(abc.ABC):
    """A conflict resolution policy.

    `merge` is commutative, associative and idempotent. Dropping excess siblings breaks associativity, but
    copies still only grow, so replicas converge.
    """

    @abc.abstractmethod
    def merge(self, ours: Copy, theirs: Copy) -> Copy:
        """Return the least upper bound of two copies."""

    @abc.abstractmethod
    def write(self, seen: Copy, node: int, stamp: int, value: bytes | None) -> Copy:
        """Return the copy for a write that supersedes `seen`. `stamp` must exceed every timestamp
        in `seen`.
        """

    def is_valid(self, copy: Copy) -> bool:
        """Return True if a copy from a peer has a shape that this policy may store."""
        return bool(copy.entries) and any(values for _, _, values in copy.entries)


class LastWriterWins(Resolver):
    """The policy that keeps only the value with the highest tag."""

    def merge(self, ours: Copy, theirs: Copy) -> Copy:
        if ours.entries == theirs.entries:
            return ours
        if not ours.entries:
            return theirs
        return theirs if theirs.tag > ours.tag else ours

    def write(self, seen: Copy, node: int, stamp: int, value: bytes | None) -> Copy:
        return Copy(((node, stamp, (value,)),))

    def is_valid(self, copy: Copy) -> bool:
        """Return True if `copy` has exactly one entry, with one value."""
        return len(copy.entries) == 1 and len(copy.entries[0][2]) == 1


class Siblings(Resolver):
    """The policy that keeps concurrent writes as multiple values (siblings).

    It uses dotted version vector sets (Preguica and others 2012; Almeida and others 2014).
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        """The maximum number of siblings per key."""
        self.dropped_sibling_count = 0

    def merge(self, ours: Copy, theirs: Copy) -> Copy:
        """Keep the values that neither copy supersedes, dropping the oldest beyond the limits."""
        if not ours.entries or ours.entries == theirs.entries:
            return theirs
        if not theirs.entries:
            return ours
        mine: VersionSet[bytes | None] = VersionSet(ours.entries)
        return self.drop_excess_siblings(Copy(mine.sync(VersionSet(theirs.entries)).entries))

    def drop_excess_siblings(self, copy: Copy) -> Copy:
        """Drop the oldest siblings that exceed the limit on their number or `MAX_TOTAL_SIBLING_BYTES`.

        Their tags stay in the causal context, so other replicas drop them too.
        """
        tags = sorted((stamp, node, len(values[0] or b"")) for node, stamp, values in copy.entries if values)
        size = sum(length for _, _, length in tags)
        dropped: set[Tag] = set()
        for stamp, node, length in tags[:-1]:
            if len(tags) - len(dropped) <= self.limit and size <= MAX_TOTAL_SIBLING_BYTES:
                break
            dropped.add((stamp, node))
            size -= length
        if not dropped:
            return copy
        self.dropped_sibling_count += len(dropped)
        return Copy(
            tuple(
                (node, stamp, () if (stamp, node) in dropped else values)
                for node, stamp, values in copy.entries
            )
        )

    def write(self, seen: Copy, node: int, stamp: int, value: bytes | None) -> Copy:
        """Return a copy with the new value only, and the dots of `seen` as its causal context."""
        entries: dict[int, Entry] = {other: (other, count, ()) for other, count, _ in seen.entries}
        entries[node] = (node, stamp, (value,))
        return Copy(tuple(entries[other] for other in sorted(entries)))


def resolver_of(conflicts: str, max_siblings: int) -> Resolver:
    """Return the resolver for a keyspace's `conflicts` option."""
    return LastWriterWins() if conflicts == LAST_WRITER_WINS else Siblings(max_siblings)
