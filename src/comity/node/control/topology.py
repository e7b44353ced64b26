"""Where the nodes are, and which of them has what: as clients are told that look for one to speak to."""

from __future__ import annotations

from dataclasses import dataclass

from comity.keyspaces.catalogue import DEFAULT
from comity.keyspaces.migrations import METADATA_SHARDS
from comity.node.control.metadata_group import ControlGroup
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.placement import Shards

Place = tuple[str, str]
"""Host and port, as clients have them."""


@dataclass(eq=False)
class NodeLocator:
    """As far as this node knows."""

    context: NodeContext
    directory: KeyRouter
    peers: Peers
    control: ControlGroup

    @property
    def groups(self) -> int:
        """How many there are of keyspaces, and of their shards."""
        return len(self.control.catalogue.keyspaces)

    def names(self) -> list[str]:
        """All keyspaces, the default one first."""
        return [DEFAULT, *(name for name in self.control.catalogue.shard_maps() if name != DEFAULT)]

    def knows(self, name: str) -> bool:
        """Whether there is a keyspace of that name."""
        return name == DEFAULT or name in self.control.catalogue.shard_maps()

    def shards(self, name: str) -> Shards:
        """Which groups have the keys of a keyspace."""
        return self.control.catalogue.shard_maps().get(name, METADATA_SHARDS)

    def members(self) -> list[int]:
        """All nodes of the cluster."""
        return list(self.peers.addresses())

    def voters(self) -> list[int]:
        """The nodes that clients are sent to: no gateways, and none that are still joining."""
        return [node for node in self.members() if node in self.control.members.voters] or self.members()

    def is_up(self, node: int) -> bool:
        """Whether a node answers, as far as can be told at once."""
        return node == self.context.node or (node in self.peers.up and node not in self.peers.silent)

    def of(self, node: int) -> Place:
        """Where a node speaks to clients."""
        host, _, port = self.peers.addresses().get(node, {}).get("redis", "").rpartition(":")
        return host.strip("[]"), port

    def first(self, group: int) -> int:
        """The node that leads a group; of one that nobody leads, the first that has it."""
        if (remote := self.directory.remotes.get(group)) is not None:
            return remote.preferred_leader
        replica = self.directory.replicas.get(group)
        return 0 if replica is None else replica.leader

    def nodes_of(self, group: int) -> tuple[int, ...]:
        """The nodes that have the keys of a group."""
        keyspace = self.control.catalogue.keyspaces.get(self.directory.serving(group).name)
        return keyspace.view.nodes if keyspace is not None else self.control.members.voters

    def holders(self, name: str) -> list[int]:
        """The nodes that have a keyspace, or its first shard: who leads it first, who is down last."""
        group = self.shards(name).groups[0]
        first = self.first(group)
        return sorted(self.nodes_of(group), key=lambda node: (not self.is_up(node), node != first))
