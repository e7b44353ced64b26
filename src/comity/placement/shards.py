"""The shard map of a keyspace, which assigns each key to a replication group."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from itertools import takewhile

import msgspec

from comity.placement.slots import SLOTS, slot_of, slot_of_prefix, slots_of

WHOLE = "whole"
"""The partitioning of a keyspace that has a single shard."""
HASH = "hash"
RANGE = "range"
SLOT_BYTES = 2
"""The length of a hash slot number when it is encoded as a shard boundary."""


def _constant_point(key: bytes) -> bytes:
    return b""


def _slot_point(key: bytes) -> bytes:
    return slot_of(key).to_bytes(SLOT_BYTES, "big")


def _key_point(key: bytes) -> bytes:
    return key


PARTITIONS: dict[str, Callable[[bytes], bytes]] = {
    WHOLE: _constant_point,
    HASH: _slot_point,
    RANGE: _key_point,
}
"""For each partitioning, the function that maps a key to its point (its position in the shard map),
as bytes.
"""


class Shards(msgspec.Struct, frozen=True, array_like=True):
    """A keyspace's shard map. Group `groups[i]` owns the points from `starts[i]` up to the next start.

    A key's point is its hash slot or the key itself, depending on `partition`; see `PARTITIONS`.
    """

    partition: str
    starts: tuple[bytes, ...]
    groups: tuple[int, ...]

    def group_of(self, key: bytes) -> int:
        """Return the ID of the group that owns a key."""
        return self.groups[bisect_right(self.starts, PARTITIONS[self.partition](key)) - 1]

    def groups_of(self, keys: Collection[bytes]) -> list[int]:
        """Return `group_of` each key, faster for many keys."""
        if self.partition != HASH or len(keys) < len(self.groups):
            return list(map(self.group_of, keys))
        owners = _group_by_slot(tuple(self.slots()))
        return [owners[slot] for slot in slots_of(keys)]

    def split_key_range(self, start: bytes, end: bytes) -> list[tuple[int, bytes, bytes]]:
        """Split the key range [start, end) into (group, start, end) per shard. Only for range partitioning.

        The result has at least one element.
        """
        first = bisect_right(self.starts, start) - 1
        last = max(first + 1, bisect_left(self.starts, end))
        ends = [*self.starts[first + 1 : last], end]
        return list(zip(self.groups[first:last], [start, *ends], ends, strict=False))

    def groups_of_prefix(self, prefix: bytes) -> Sequence[int]:
        """Return the groups that can own a key which starts with `prefix`."""
        if self.partition == RANGE:
            first = bisect_right(self.starts, prefix)
            inside = takewhile(lambda start: start.startswith(prefix), self.starts[first:])
            return self.groups[first - 1 : first + sum(1 for _ in inside)]
        return self.groups if slot_of_prefix(prefix) is None else (self.group_of(prefix),)

    def slots(self) -> list[tuple[int, int, int]]:
        """Return (first slot, last slot, group) for each shard. Only for hash partitioning."""
        firsts = [int.from_bytes(start, "big") for start in self.starts]
        lasts = [first - 1 for first in firsts[1:]] + [SLOTS - 1]
        return list(zip(firsts, lasts, self.groups, strict=True))

    def with_shards_replaced(self, old: Sequence[int], starts: Sequence[bytes], new: Sequence[int]) -> Shards:
        """Return the map with the adjacent shards of the groups `old` replaced by those of `new`. `starts`
        has the lower bound of each new shard after the first.
        """
        first = self.groups.index(old[0])
        last = first + len(old)
        if self.groups[first:last] != tuple(old):
            raise ValueError(f"shards {old} are not adjacent")
        return Shards(
            self.partition,
            (*self.starts[: first + 1], *starts, *self.starts[last:]),
            (*self.groups[:first], *new, *self.groups[last:]),
        )

    def middle_slot_of(self, group: int) -> bytes | None:
        """Return the middle slot of a group's hash shard, encoded as a shard boundary, or None if the shard
        has only one slot.
        """
        first, last = next((first, last) for first, last, number in self.slots() if number == group)
        return ((first + last + 1) // 2).to_bytes(SLOT_BYTES, "big") if last > first else None


def initial_shards(partition: str, groups: Sequence[int], starts: Sequence[bytes] = ()) -> Shards:
    """Return a shard map with one shard per group.

    Hash slots are divided evenly. Range partitioning uses the boundaries in `starts`; a new keyspace has
    none, because its keys are not known yet.
    """
    if partition == HASH:
        firsts = [at * SLOTS // len(groups) for at in range(len(groups))]
        starts = (b"", *(first.to_bytes(SLOT_BYTES, "big") for first in firsts[1:]))
        return Shards(partition, starts, tuple(groups))
    if len(groups) != len(starts) + 1:
        raise ValueError(f"{len(groups)} {partition} shards do not match {len(starts) + 1} ranges")
    return Shards(partition, (b"", *starts), tuple(groups))


@lru_cache(maxsize=8)
def _group_by_slot(ranges: tuple[tuple[int, int, int], ...]) -> list[int]:
    owners: list[int] = []
    for first, last, group in ranges:
        owners += [group] * (last + 1 - first)
    return owners
