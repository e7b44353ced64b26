"""The handle of a group whose protocol is not installed on this node. Its stored data is kept."""

import msgspec

from comity.formats import phrases, resp
from comity.keyspaces.catalogue import GroupSpec
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.groups.peers import Peers
from comity.node.groups.proxy import GroupProxy
from comity.node.groups.relay_queues import RelayQueues
from comity.node.runtime.context import NodeContext
from comity.protocols.raft import PROTOCOL


class UnsupportedProtocolGroup(GroupProxy):
    """A placeholder that rejects all commands for a group whose protocol is not installed on this node. It
    cannot proxy them, because only the protocol knows which consistency levels and retries are safe.
    """

    takes_direct_commands = False

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        peers: Peers,
        keyspace: GroupSpec,
        queues: RelayQueues,
    ) -> None:
        named = msgspec.structs.replace(PROTOCOL, name=keyspace.replication, promise=None, members=False)
        super().__init__(context, clients, peers, keyspace.number, keyspace.name, named, queues)
        self.reason = (
            f"node {context.node} lacks the protocol {keyspace.replication} of keyspace "
            f"'{keyspace.keyspace}': start it with a --protocol that can be loaded"
        )
        self.close("")

    def close(self, reason: str) -> None:
        """Stay closed with the same error, whatever the reason."""
        super().close(f"CLUSTERDOWN {self.reason}; {phrases.NOTHING_DONE}")

    def check_command(self, request: ClientRequest, route: CommandInfo, args: list[bytes]) -> bytes:
        """Reject the command. This also stops internal requests, such as those of a migration."""
        return resp.error(self.closed_reason)
