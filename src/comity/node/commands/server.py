"""Redis commands about replication and persistence, for compatibility: ROLE and others."""

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.commands.modules import module_list
from comity.node.commands.roles import PortRoles
from comity.node.dispatch.local import (
    CLIENT_FLAGS,
    PER_SUBCOMMAND,
    Commands,
    NodeCommand,
    ignoring_arguments,
    subcommand,
)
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
        self.declare(
            NodeCommand("ROLE", 1, f"{CLIENT_FLAGS} fast dangerous", self._role, "server", "2.8.12",
                "Return the role, which is always master: every node accepts writes"),
            NodeCommand("BGREWRITEAOF", 1, "admin noscript dangerous",
                ignoring_arguments(lambda: b"+Background append only file rewriting started\r\n"), "server",
                "1.0.0", "No effect: the log is compacted automatically"),
            NodeCommand("MODULE", -2, "", None, "server", "4.0.0", "List modules; none can be loaded",
                complexity=PER_SUBCOMMAND),
            subcommand("MODULE LIST", 2, "admin noscript dangerous", self._modules, "4.0.0",
                "List the modules whose commands are built in"),
            subcommand("MODULE HELP", 2, "loading stale", None, "5.0.0", "List the subcommands"),
        )  # fmt: skip

    def _modules(self, connection: Connection, args: list[bytes]) -> bytes:
        return module_list(connection.protocol)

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
