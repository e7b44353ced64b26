"""Tells the nodes without a replica of a shard that it is at `maxmemory`, so that they report that too."""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.formats.versions import WITH_FULL_SHARD_NOTICES
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime import messages
from comity.node.runtime.context import NodeContext


@dataclass(eq=False)
class FullShardNotices:
    """Sends a `ShardFull` for the shards that this node leads."""

    context: NodeContext
    router: KeyRouter
    peers: Peers
    _announced: set[int] = field(default_factory=set)

    def tick(self) -> None:
        """Announce the shards that are full, and those that were so at the last call."""
        if self.context.format < WITH_FULL_SHARD_NOTICES:
            return
        before, self._announced = self._announced, set()
        for replica in self.router.log_replicas():
            if not replica.is_leader:
                continue
            if is_full := replica.is_full:
                self._announced.add(replica.number)
            if is_full or replica.number in before:
                body = messages.encode(messages.ShardFull(is_full))
                for peer in sorted(self.peers.up.difference(replica.core.members.everyone())):
                    self.context.send(peer, replica.number, messages.KIND_SHARD_FULL, body)
