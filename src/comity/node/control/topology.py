"""Cluster topology for client discovery: node addresses, and the replicas and leader of each keyspace."""

from dataclasses import dataclass

from comity.keyspaces.catalogue import DEFAULT
from comity.keyspaces.migrations import METADATA_SHARDS
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.placement import Shards

HostPort = tuple[str, str]
"""The host and port at which a node accepts clients."""


@dataclass(eq=False)
class NodeLocator:
    """Answers topology queries from this node's local knowledge, which may be stale."""

    context: NodeContext
    router: KeyRouter
    peers: Peers
    metadata: MetadataGroup

    @property
    def group_count(self) -> int:
        """The number of replication groups in the catalogue, not counting the metadata group."""
        return len(self.metadata.catalogue.keyspaces)

    def keyspace_names(self) -> list[str]:
        """Return the names of all keyspaces, with `default` first."""
        return [DEFAULT, *(name for name in self.metadata.catalogue.shard_maps() if name != DEFAULT)]

    def has_keyspace(self, name: str) -> bool:
        """Return whether a keyspace with this name exists."""
        return name == DEFAULT or name in self.metadata.catalogue.shard_maps()

    def shards(self, name: str) -> Shards:
        """Return the shard map of a keyspace."""
        return self.metadata.catalogue.shard_maps().get(name, METADATA_SHARDS)

    def members(self) -> list[int]:
        """Return the IDs of all cluster members."""
        return list(self.peers.addresses())

    def voters(self) -> list[int]:
        """Return the nodes to advertise to clients: the metadata group's voters, which excludes gateways and
        nodes that are still joining. If no voter is known, return all members.
        """
        return [node for node in self.members() if node in self.metadata.members.voters] or self.members()

    def is_up(self, node: int) -> bool:
        """Return whether a node is connected, has sent recent heartbeats, and has not withdrawn."""
        return self.peers.is_in_service(node)

    def address_of(self, node: int) -> HostPort:
        """Return the host and port at which a node accepts clients."""
        host, _, port = self.peers.addresses().get(node, {}).get("redis", "").rpartition(":")
        return host.strip("[]"), port

    def leader_of(self, group: int) -> int:
        """Return a group's leader, or for a leaderless group its first replica; 0 if unknown."""
        if (remote := self.router.proxies.get(group)) is not None:
            return remote.preferred_leader
        replica = self.router.replicas.get(group)
        return 0 if replica is None else replica.leader

    def nodes_of(self, group: int) -> tuple[int, ...]:
        """Return the nodes that replicate a group."""
        keyspace = self.metadata.catalogue.keyspaces.get(self.router.serving_handle(group).name)
        return keyspace.view.nodes if keyspace is not None else self.metadata.members.voters

    def replica_nodes(self, name: str) -> list[int]:
        """Return the replicas of a keyspace's first shard, with the leader first and unreachable
        nodes last.
        """
        group = self.shards(name).groups[0]
        leader = self.leader_of(group)
        return sorted(self.nodes_of(group), key=lambda node: (not self.is_up(node), node != leader))
