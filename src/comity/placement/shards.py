"""The map of a keyspace: which group has which of its keys."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence

import msgspec

from comity.placement.slots import SLOTS, slot_of

WHOLE = "whole"
HASH = "hash"
RANGE = "range"
SLOT_BYTES = 2


def _nowhere(key: bytes) -> bytes:
    return b""


def _slot(key: bytes) -> bytes:
    return slot_of(key).to_bytes(SLOT_BYTES, "big")


def _itself(key: bytes) -> bytes:
    return key


PARTITIONS: dict[str, Callable[[bytes], bytes]] = {WHOLE: _nowhere, HASH: _slot, RANGE: _itself}
"""By name, the point of a key; points are ordered as bytes."""


class Shards(msgspec.Struct, frozen=True, array_like=True):
    """Who has the keys of a keyspace. groups: the number of each shard's group. starts: where each begins; it
    has every point from there up to where the next begins."""

    partition: str
    starts: tuple[bytes, ...]
    groups: tuple[int, ...]

    def group_of(self, key: bytes) -> int:
        """The number of the group that has a key."""
        return self.groups[bisect_right(self.starts, PARTITIONS[self.partition](key)) - 1]

    def between(self, start: bytes, end: bytes) -> list[tuple[int, bytes, bytes]]:
        """(group, from where, up to where) of each shard that may have keys from one up to another, which is
        not among them; of a keyspace that is partitioned by range. One at least."""
        first = bisect_right(self.starts, start) - 1
        last = max(first + 1, bisect_left(self.starts, end))
        ends = [*self.starts[first + 1 : last], end]
        return list(zip(self.groups[first:last], [start, *ends], ends, strict=False))

    def slots(self) -> list[tuple[int, int, int]]:
        """(first slot, last slot, group) of each shard of a keyspace that is partitioned by hash."""
        firsts = [int.from_bytes(start, "big") for start in self.starts]
        lasts = [first - 1 for first in firsts[1:]] + [SLOTS - 1]
        return list(zip(firsts, lasts, self.groups, strict=True))

    def replaced(self, old: Sequence[int], starts: Sequence[bytes], new: Sequence[int]) -> Shards:
        """The same with other groups in the place of some neighbours. starts: where those behind the first
        begin."""
        first = self.groups.index(old[0])
        last = first + len(old)
        if self.groups[first:last] != tuple(old):
            raise ValueError(f"shards {old} are not adjacent")
        return Shards(
            self.partition,
            (*self.starts[: first + 1], *starts, *self.starts[last:]),
            (*self.groups[:first], *new, *self.groups[last:]),
        )

    def middle_of(self, group: int) -> bytes | None:
        """Where a shard of slots can be parted into two halves; None where it has one slot."""
        first, last = next((first, last) for first, last, number in self.slots() if number == group)
        return ((first + last + 1) // 2).to_bytes(SLOT_BYTES, "big") if last > first else None


def divided(partition: str, groups: Sequence[int], starts: Sequence[bytes] = ()) -> Shards:
    """A map with a shard for each of these groups. Slots are divided evenly. starts: where those behind the
    first begin, in a keyspace that is partitioned by range; it begins as one, for nobody knows which keys
    will come."""
    if partition == HASH:
        firsts = [at * SLOTS // len(groups) for at in range(len(groups))]
        starts = (b"", *(first.to_bytes(SLOT_BYTES, "big") for first in firsts[1:]))
        return Shards(partition, starts, tuple(groups))
    if len(groups) != len(starts) + 1:
        raise ValueError(f"{len(groups)} shards of {partition} need as many places, not {len(starts) + 1}")
    return Shards(partition, (b"", *starts), tuple(groups))
