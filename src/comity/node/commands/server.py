"""Redis commands about replication and persistence, for compatibility: ROLE, WAIT and others."""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.commands.roles import PortRoles
from comity.node.dispatch.local import Commands, Handler, ignoring_arguments
from comity.node.groups.peers import Peers
from comity.store.commands.arguments import integer
from comity.store.errors import CommandError
from comity.values.addresses import host_in


@dataclass(eq=False)
class ServerCommands(Commands):
    """Compatibility handlers that reply as a Redis master would, because every node accepts every command.
    Only ROLE differs, on the replica and sentinel ports. None of them saves anything or waits.
    """

    peers: Peers
    roles: PortRoles

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {
            "role": self._role,
            "bgrewriteaof": ignoring_arguments(lambda: b"+Background append only file rewriting started\r\n"),
            "wait": self._wait,
            "waitaof": self._waitaof,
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

    def _acknowledged_replicas(self) -> int:
        """Return the replica count that WAIT and WAITAOF report: the size of a majority of the metadata
        group's voters, not counting the leader.
        """
        return len(self.router.default.core.members.voters) // 2

    def _wait(self, connection: Connection, args: list[bytes]) -> bytes:
        integer(args[1])
        if integer(args[2]) < 0:
            raise CommandError(b"ERR timeout is negative")
        return resp.integer(self._acknowledged_replicas())

    def _waitaof(self, connection: Connection, args: list[bytes]) -> bytes:
        if min(integer(word) for word in args[1:]) < 0:
            raise CommandError(b"ERR value is out of range, must be positive")
        if integer(args[1]) > 1:
            raise CommandError(b"ERR value is out of range, value must between 0 and 1")
        return resp.array([resp.integer(1), resp.integer(self._acknowledged_replicas())])
