"""Whether a load balancer should send clients to this node.

`LocalStatus.health` fails as soon as one keyspace has no leader. That suits an operator, but behind a load
balancer it would also take down the keyspaces that need no leader. The checks here use only what the node
already knows, and send no message.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from comity.formats.keyspace_names import number_in_name
from comity.node.auth.acl import AccessControl
from comity.node.clients.audit import AuditTrail
from comity.node.control.disk_stalls import DiskStalls
from comity.node.control.reconciler import CatalogueReconciler
from comity.node.groups.base import GroupHandle
from comity.node.groups.local import LocalReplica
from comity.node.groups.peers import Peers
from comity.node.groups.proxy import GroupProxy
from comity.node.groups.router import KeyRouter
from comity.node.runtime.config import HostConfig
from comity.node.runtime.context import NodeContext


@dataclass(eq=False)
class Readiness:
    """Decides whether this node can serve clients, in general or for one keyspace."""

    context: NodeContext
    config: HostConfig
    router: KeyRouter
    peers: Peers
    access: AccessControl
    audit: AuditTrail
    reconciler: CatalogueReconciler
    stalls: DiskStalls

    def can_serve(self) -> bool:
        """Return whether this node can serve at least one shard of one keyspace."""
        return self._accepts_clients() and any(
            self._can_serve_group(group) for group in self.router.groups() if not group.frozen
        )

    def can_serve_keyspace(self, name: str) -> bool:
        """Return whether this node can serve every shard of a keyspace, or of database N for `:dbN`.

        An unknown name gets the answer for `default`, which owns the keys with that prefix. The result
        therefore does not tell the caller whether the name exists.
        """
        # A migration freezes a shard only briefly, and its commands wait instead of failing.
        return self._accepts_clients() and all(
            group.frozen or self._can_serve_group(group) for group in self._shards_of(name)
        )

    def can_serve_shard(self, group: GroupHandle) -> bool:
        """Return whether this node can serve one group."""
        return self._accepts_clients() and self._can_serve_group(group)

    def _accepts_clients(self) -> bool:
        context = self.context
        return (
            context.serving
            and not (context.fatal_error or context.bootstrapping or context.stopping)
            and not (self.config.is_dormant or self.peers.removed)
            and not (self.audit.write_error and self.audit.rejects_commands)
            and not self.stalls.unready_reason
            and self.reconciler.metadata.ready
            and self.reconciler.cluster_version.is_negotiated()
        )

    def _shards_of(self, name: str) -> Sequence[GroupHandle]:
        database = number_in_name(name)
        table = self.router.tables[database if database in self.router.tables else 0]
        prefix = name.encode()
        if prefix in table.owners:
            return table.owners[prefix].groups
        if table.route_key(prefix + b":") is table.unknown_placeholder:
            return (table.unknown_placeholder,)  # The keyspace is configured, but not created yet.
        return table.default_owner.groups

    def _can_serve_group(self, group: GroupHandle) -> bool:
        if group.closed_reason or (self.access.lease_expired and not group.guarantees.partition_available):
            return False
        if isinstance(group, GroupProxy):
            return self._reaches_write_quorum(group, group.replica_nodes)
        if not isinstance(group, LocalReplica) or group.health():
            return False
        # A group that elects its leader loses it with the quorum. One that follows views keeps a dead leader
        # until the metadata group replaces it, and a leaderless one has none to lose.
        if group.view is None:
            return True
        has_leader = not group.leader or self.peers.is_in_service(group.leader)
        return has_leader and self._reaches_write_quorum(group, group.view.nodes)

    def _reaches_write_quorum(self, group: GroupHandle, nodes: Sequence[int]) -> bool:
        needed = max(1, min(group.guarantees.write_quorum, len(nodes)))
        return sum(map(self.peers.is_in_service, nodes)) >= needed
