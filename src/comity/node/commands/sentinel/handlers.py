"""SENTINEL: node discovery for Redis Sentinel clients.

Every node acts as a sentinel, on its ordinary port and on its sentinel port if it has one. A Sentinel
"master" is a keyspace, and `SentinelMasters` chooses its node. Where nodes have dedicated replica or sentinel
ports, replies can name those, see `SentinelPortDirectory`.
"""

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import REPLICA, SENTINEL, Connection
from comity.node.commands.sentinel.masters import SentinelMasters
from comity.node.control.cluster_slots import SlotMap
from comity.node.control.sentinel_ports import SentinelPortDirectory
from comity.node.control.sentinel_probes import DOWN_AFTER_NS
from comity.node.control.topology import HostPort, NodeLocator
from comity.node.dispatch.local import (
    PER_SUBCOMMAND,
    Commands,
    NodeCommand,
    ignoring_arguments,
    subcommand,
)
from comity.node.groups.peer_input import PeerHandler, decoding_handler
from comity.node.runtime.messages import core as messages
from comity.parsing.addresses import join_address
from comity.store.command import NONDETERMINISTIC_TIP
from comity.store.errors import CommandError
from comity.units import MILLISECOND_NS

DOWN_AFTER_MS = DOWN_AFTER_NS // MILLISECOND_NS
FLAGS = "loading stale no_acl_lease"
"""A node that is cut off must say so at once, so that the client asks another sentinel."""


@dataclass(eq=False)
class SentinelCommands(Commands):
    """The SENTINEL subcommands."""

    locator: NodeLocator
    slots: SlotMap
    masters: SentinelMasters
    ports: SentinelPortDirectory

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("SENTINEL", -2, "", None, "server", "2.8.4",
                "Discover keyspace leaders through the Redis Sentinel protocol, on any node",
                complexity=PER_SUBCOMMAND),
            subcommand("SENTINEL GET-MASTER-ADDR-BY-NAME name", 3, FLAGS, self._address, "2.8.4",
                "Return the host and port of a keyspace's leader"),
            subcommand("SENTINEL MASTER name", 3, FLAGS, self._named_master, "2.8.4",
                "Describe a keyspace's leader", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL MASTERS", 2, FLAGS, self._masters, "2.8.4",
                "Describe the leaders of all keyspaces", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL REPLICAS name", 3, FLAGS, self._replicas, "5.0.0",
                "Describe a keyspace's other replicas", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL SLAVES name", 3, FLAGS, self._replicas, "2.8.0",
                "Alias of SENTINEL REPLICAS", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL SENTINELS name", 3, FLAGS, self._sentinels, "2.8.4",
                "Describe the other nodes", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL CKQUORUM name", 3, FLAGS, self._check_quorum, "2.8.4",
                "Check whether a majority of the nodes is reachable"),
            subcommand("SENTINEL MYID", 2, FLAGS,
                ignoring_arguments(lambda: resp.bulk(self.slots.redis_node_id(self.context.node))), "6.2.0",
                "Return the Sentinel ID of this node"),
            subcommand("SENTINEL GET-PRIMARY-ADDR-BY-NAME name", 3, FLAGS, self._address, "8.0.0",
                "Alias of SENTINEL GET-MASTER-ADDR-BY-NAME"),
            subcommand("SENTINEL PRIMARY name", 3, FLAGS, self._named_master, "8.0.0",
                "Alias of SENTINEL MASTER", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL PRIMARIES", 2, FLAGS, self._masters, "8.0.0",
                "Alias of SENTINEL MASTERS", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL HELP", 2, FLAGS, None, "6.2.0", "List the subcommands"),
        )  # fmt: skip

    def peer_handlers(self) -> dict[int, PeerHandler]:
        """Return the handlers of the messages that sentinels exchange."""
        probes = self.masters.probes
        return {
            messages.KIND_SENTINEL_PORTS: decoding_handler(messages.SentinelPorts, self.ports.on_ports),
            messages.KIND_SENTINEL_PROBE: self.masters.on_probe,
            messages.KIND_SENTINEL_ANSWER: decoding_handler(messages.ProbeAnswer, probes.on_answer),
        }

    # -- names and addresses

    def master_names(self, connection: Connection) -> list[str]:
        """Return the masters that a client may ask about. The names of keyspaces need a login."""
        return self.masters.aliases if connection.login.permissions is None else self.masters.names()

    def _begin_question(self, connection: Connection, args: list[bytes]) -> str:
        """Return the master name in a subcommand. Raises `CommandError` if no master has that name."""
        self.masters.on_question()
        name = args[2].decode("utf-8", "replace")
        if name not in self.master_names(connection):
            raise CommandError(b"ERR No such master with that name")
        return name

    def _addresses_in_role(self, nodes: list[int], role: str) -> dict[int, HostPort]:
        """Return the address at which each node reports a role, omitting the nodes that have none."""
        return {
            node: (self.locator.address_of(node)[0], str(port))
            for node in nodes
            if (port := self.ports.port_of(node, role))
        }

    def _replica_addresses(self, name: str, connection: Connection) -> dict[int, HostPort]:
        """Return the address of each replica of a master.

        These are the nodes' replica ports. If none of the nodes has one, return their ordinary ports, because
        clients that check no role rely on that. This fallback applies neither on the sentinel port nor to the
        alias `mymaster`.
        """
        nodes = self.masters.nodes(name)
        found = self._addresses_in_role(nodes, REPLICA)
        if not found and connection.role != SENTINEL and self.locator.has_keyspace(name):
            found = {node: self.locator.address_of(node) for node in nodes}
        found.pop(self.masters.shown_master(name), None)
        return found

    def _sentinel_addresses(self, connection: Connection) -> dict[int, HostPort]:
        """Return the address of each other sentinel, on the kind of port that the client uses."""
        others = [node for node in self.locator.voters() if node != self.context.node]
        if connection.role == SENTINEL:
            return self._addresses_in_role(others, SENTINEL)
        return {node: self.locator.address_of(node) for node in others}

    # -- queries

    def _address(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle SENTINEL GET-MASTER-ADDR-BY-NAME. A null makes clients ask their next sentinel."""
        self.masters.on_question()
        name = args[2].decode("utf-8", "replace")
        if name not in self.master_names(connection) or not (node := self.masters.master(name)):
            return resp.null_array(connection.protocol)
        return resp.array([resp.bulk(part.encode()) for part in self.locator.address_of(node)])

    def _named_master(self, connection: Connection, args: list[bytes]) -> bytes:
        return self._master(self._begin_question(connection, args), connection)

    def _masters(self, connection: Connection, args: list[bytes]) -> bytes:
        self.masters.on_question()
        return resp.array([self._master(name, connection) for name in self.master_names(connection)])

    def _master(self, name: str, connection: Connection) -> bytes:
        """Describe the master `name`, for SENTINEL MASTER and MASTERS."""
        more: dict[str, object] = {
            "config-epoch": self.context.catalogue_version,
            "num-slaves": len(self._replica_addresses(name, connection)),
            "num-other-sentinels": len(self._sentinel_addresses(connection)),
            "quorum": len(self.locator.voters()) // 2 + 1,
            "failover-timeout": DOWN_AFTER_MS,
            "parallel-syncs": 1,
        }
        node = self.masters.shown_master(name)
        return self._describe_instance(name, node, self.locator.address_of(node), "master", connection, more)

    def _replicas(self, connection: Connection, args: list[bytes]) -> bytes:
        name = self._begin_question(connection, args)
        host, port = self.locator.address_of(self.masters.shown_master(name))
        link = "ok" if self.masters.master(name) else "err"
        more = {"master-link-status": link, "master-host": host, "master-port": port, "slave-priority": 100}
        return resp.array(
            [
                self._describe_instance(name, node, address, "slave", connection, more)
                for node, address in self._replica_addresses(name, connection).items()
            ]
        )

    def _sentinels(self, connection: Connection, args: list[bytes]) -> bytes:
        name = self._begin_question(connection, args)
        self.masters.on_sentinels_listed(connection)
        return resp.array(
            [
                self._describe_instance(name, node, address, "sentinel", connection, {})
                for node, address in self._sentinel_addresses(connection).items()
            ]
        )

    def _describe_instance(
        self,
        name: str,
        node: int,
        address: HostPort,
        flags: str,
        connection: Connection,
        more: dict[str, object],
    ) -> bytes:
        """Describe a node in Redis Sentinel's format, with the fields that clients use."""
        host, port = address
        up = self.masters.probes.takes_clients(node) and (
            flags == "sentinel" or not self.masters.is_cut_off(name)
        )
        fields: dict[str, object] = {
            "name": name if flags == "master" else join_address(host, port),
            "ip": host,
            "port": port,
            "runid": self.slots.redis_node_id(node).decode(),
            "flags": flags if up else f"{flags},s_down,disconnected",
            "link-pending-commands": 0,
            "link-refcount": 1,
            "last-ping-sent": 0,
            "last-ok-ping-reply": 0,
            "last-ping-reply": 0,
            "down-after-milliseconds": DOWN_AFTER_MS,
            **({} if flags == "sentinel" else {"role-reported": flags}),
            **more,
        }
        pairs = [(resp.bulk(key.encode()), resp.bulk(str(value).encode())) for key, value in fields.items()]
        return resp.mapping(pairs, connection.protocol)

    def _check_quorum(self, connection: Connection, args: list[bytes]) -> bytes:
        self._begin_question(connection, args)
        members = self.locator.voters()
        usable = sum(map(self.masters.probes.is_reachable, members))
        if usable <= len(members) // 2:
            return resp.error(f"NOQUORUM {usable} usable nodes of {len(members)}: a majority is required")
        return resp.simple(f"OK {usable} usable Sentinels. Quorum and failover authorization can be reached")
