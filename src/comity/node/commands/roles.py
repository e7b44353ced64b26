"""What ROLE and INFO report on the ports where a node is not a standalone master."""

from dataclasses import dataclass

from comity.formats import resp
from comity.keyspaces.catalogue import DEFAULT
from comity.node.clients.connection import REPLICA, SENTINEL, Connection
from comity.node.commands.sentinel.handlers import SentinelCommands
from comity.node.control.topology import HostPort, NodeLocator

REPLICA_PRIORITY = 100


@dataclass(eq=False)
class PortRoles:
    """The replies that differ on the replica port and on the sentinel port."""

    locator: NodeLocator
    sentinel: SentinelCommands

    def role_reply(self, connection: Connection) -> bytes | None:
        """Return the reply to ROLE, or None on a port where the node is a master."""
        if connection.role == SENTINEL:
            names = resp.array([resp.bulk(name.encode()) for name in self.sentinel.master_names(connection)])
            return resp.array([resp.bulk(b"sentinel"), names])
        if connection.role != REPLICA:
            return None
        host, port = self._master_address()
        state = b"connected" if self._has_leader() else b"connect"
        return resp.array(
            [
                resp.bulk(b"slave"),
                resp.bulk(host.encode()),
                resp.integer(int(port or 0)),
                resp.bulk(state),
                resp.integer(self.locator.router.default.machine.applied),
            ]
        )

    def info_fields(self, connection: Connection) -> dict[str, dict[str, object]]:
        """Return the INFO fields that differ on a connection's port, by section."""
        if connection.role == SENTINEL:
            return {"server": {"redis_mode": "sentinel"}}
        if connection.role != REPLICA:
            return {}
        host, port = self._master_address()
        return {
            "replication": {
                "role": "slave",
                "master_host": host,
                "master_port": port,
                "master_link_status": "up" if self._has_leader() else "down",
                "master_sync_in_progress": 0,
                "slave_repl_offset": self.locator.router.default.machine.applied,
                "slave_priority": REPLICA_PRIORITY,
                "slave_read_only": 0,
            }
        }

    def _master_address(self) -> HostPort:
        return self.locator.address_of(self.sentinel.masters.shown_master(DEFAULT))

    def _has_leader(self) -> bool:
        return bool(self.locator.router.default.core.leader and self.sentinel.masters.master(DEFAULT))
