"""A keyspace whose keys several groups have."""

from __future__ import annotations

from collections.abc import Sequence

from comity.node.clients.connection import CommandGroup
from comity.node.groups.base import GroupHandle
from comity.node.runtime.context import NodeContext
from comity.placement import HASH, RANGE, Shards, slot_of


class ShardedKeyspace(GroupHandle):
    """Stands for a keyspace in the directory, and knows which group has which of its keys."""

    def __init__(
        self, context: NodeContext, name: str, shards: Shards, groups: Sequence[GroupHandle]
    ) -> None:
        super().__init__(context, groups[0].number, name, groups[0].protocol)
        self.parts = (shards, groups)
        """The map, and the groups in its order."""
        self.shards = shards
        self._by_number = dict(zip(shards.groups, groups, strict=True))
        self._by_slot: list[GroupHandle] = []
        if shards.partition == HASH:
            for first, last, number in shards.slots():
                self._by_slot += [self._by_number[number]] * (last + 1 - first)

    def of(self, key: bytes) -> GroupHandle:
        """The group that has a key."""
        if self._by_slot:
            return self._by_slot[slot_of(key)]
        return self._by_number[self.shards.group_of(key)]

    def between(self, start: bytes, end: bytes) -> Sequence[tuple[GroupHandle, bytes, bytes]]:
        """Who has the keys from one up to another; of those in no order whoever has the first."""
        if self.shards.partition != RANGE:
            return ((self.of(start), start, end),)
        return [
            (self._by_number[number], first, last) for number, first, last in self.shards.between(start, end)
        ]

    @property
    def groups(self) -> Sequence[GroupHandle]:
        """All of them."""
        return list(self._by_number.values())

    def take(self, run: CommandGroup) -> None:
        """Commands go to the groups."""
        raise AssertionError(f"a command was admitted to keyspace {self.name}, not to one of its shards")
