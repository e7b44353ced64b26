"""The router's entry for a keyspace that is split over several groups."""

from collections.abc import Sequence

from comity.node.clients.request import ClientRequest
from comity.node.groups.base import GroupHandle
from comity.node.runtime.context import NodeContext
from comity.placement import HASH, RANGE, Shards, slot_of
from comity.placement.slots import slots_of


class ShardedKeyspace(GroupHandle):
    """Maps the keys of one keyspace to its shards. It executes no commands itself."""

    def __init__(
        self, context: NodeContext, name: str, shards: Shards, groups: Sequence[GroupHandle]
    ) -> None:
        super().__init__(context, groups[0].number, name, groups[0].protocol)
        self.parts = (shards, groups)
        """The shard map, and the groups in the order of the map."""
        self.shards = shards
        self._by_number = dict(zip(shards.groups, groups, strict=True))
        self._by_slot: list[GroupHandle] = []
        if shards.partition == HASH:
            for first, last, number in shards.slots():
                self._by_slot += [self._by_number[number]] * (last + 1 - first)

    def shard_for(self, key: bytes) -> GroupHandle:
        if self._by_slot:
            return self._by_slot[slot_of(key)]
        return self._by_number[self.shards.group_of(key)]

    def shards_for(self, keys: Sequence[bytes]) -> list[GroupHandle]:
        if self._by_slot:
            return list(map(self._by_slot.__getitem__, slots_of(keys)))
        return list(map(self.shard_for, keys))

    def groups_of_prefix(self, prefix: bytes) -> Sequence[GroupHandle]:
        has_hash_tag = prefix.partition(b"{")[2].find(b"}") > 0
        return (self.shard_for(prefix),) if self._by_slot and has_hash_tag else self.groups

    def split_range(self, start: bytes, end: bytes) -> Sequence[tuple[GroupHandle, bytes, bytes]]:
        """Split a key range by shard. Without range partitioning, the owner of `start` gets the
        whole range.
        """
        if self.shards.partition != RANGE:
            return ((self.shard_for(start), start, end),)
        return [
            (self._by_number[number], first, last)
            for number, first, last in self.shards.split_key_range(start, end)
        ]

    @property
    def groups(self) -> Sequence[GroupHandle]:
        return list(self._by_number.values())

    def submit(self, request: ClientRequest) -> None:
        """Fail an assertion: the router resolves every command to a shard."""
        raise AssertionError(f"a command was admitted to keyspace {self.name}, not to one of its shards")
