"""A keyspace whose protocol this node was not started with. It refuses the keys, and keeps what it has."""

from __future__ import annotations

import msgspec

from comity.formats import resp
from comity.keyspaces.catalogue import GroupSpec
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import CommandGroup
from comity.node.clients.manager import ClientManager
from comity.node.groups.peers import Peers
from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.context import NodeContext
from comity.protocols.raft import PROTOCOL


class UnsupportedProtocolGroup(GroupProxy):
    """It relays nothing either: what may be asked twice, and at which level, only the protocol knows."""

    def __init__(
        self, context: NodeContext, clients: ClientManager, peers: Peers, keyspace: GroupSpec
    ) -> None:
        named = msgspec.structs.replace(PROTOCOL, name=keyspace.replication, promise=None, members=False)
        super().__init__(context, clients, peers, keyspace.number, keyspace.name, named)
        self.reason = (
            f"node {context.node} lacks the protocol {keyspace.replication} of keyspace "
            f"'{keyspace.keyspace}': start it with a --protocol that can be loaded"
        )
        self.close("")

    def close(self, reason: str) -> None:
        """It never opens."""
        super().close(f"CLUSTERDOWN {self.reason}; nothing was done")

    def suits(self, run: CommandGroup, route: CommandInfo, args: list[bytes]) -> bytes:
        """Nor does this node bring it keys."""
        return resp.error(self.closed)
