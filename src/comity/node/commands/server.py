"""Redis commands about replication and persistence, for compatibility: ROLE and others."""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.commands.roles import PortRoles
from comity.node.dispatch.local import Commands, Handler, ignoring_arguments
from comity.node.groups.peers import Peers
from comity.parsing.addresses import host_in


@dataclass(eq=False)
class ServerCommands(Commands):
    """Compatibility handlers that reply as a Redis master would, because every node accepts every command.
    Only ROLE differs, on the replica and sentinel ports. None of them saves anything.
    """

    peers: Peers
    roles: PortRoles

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {
            "role": self._role,
            "bgrewriteaof": ignoring_arguments(lambda: b"+Background append only file rewriting started\r\n"),
            "module|list": ignoring_arguments(lambda: resp.array([])),
        }

    def _role(self, connection: Connection, args: list[bytes]) -> bytes:
        if (reply := self.roles.role_reply(connection)) is not None:
            return reply
        applied = self.router.default.machine.applied
        others = []
        for node, found in self.peers.addresses().items():
            if node != self.context.node:
                host, port = host_in(found["redis"]), found["redis"].rpartition(":")[2]
                others.append(
                    resp.array([resp.bulk(word) for word in (host.encode(), port.encode(), b"%d" % applied)])
                )
        return resp.array([resp.bulk(b"master"), resp.integer(applied), resp.array(others)])
