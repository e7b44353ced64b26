"""SENTINEL: node discovery and failover notifications for Redis Sentinel clients.

Every node acts as a sentinel, on its ordinary port and on its sentinel port if it has one. A Sentinel
"master" is a keyspace, and its address is that of the keyspace's leader. Any live node would work, but the
leader needs the fewest messages. Where nodes have dedicated replica or sentinel ports, replies can name
those, see `SentinelPortDirectory`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.formats import resp
from comity.keyspaces.catalogue import DEFAULT
from comity.node.clients.connection import REPLICA, SENTINEL, Connection
from comity.node.commands.pubsub import SWITCH_MASTER_CHANNEL, PubSub
from comity.node.control.cluster_slots import SlotMap
from comity.node.control.sentinel_ports import SentinelPortDirectory
from comity.node.control.topology import HostPort, NodeLocator
from comity.node.dispatch.local import (
    PER_SUBCOMMAND,
    Commands,
    NodeCommand,
    ignoring_arguments,
    subcommand,
)
from comity.node.runtime.timers import TimerId
from comity.parsing.addresses import join_address
from comity.replica import NEVER
from comity.store.command import NONDETERMINISTIC_TIP
from comity.store.errors import CommandError
from comity.units import MILLISECOND_NS

USUAL_MASTER_NAME = "mymaster"
"""Another name for `default`, unless a keyspace has this name."""
POLL_INTERVAL_NS = 50 * MILLISECOND_NS
"""The interval between checks for leader changes, while a client subscribes to them."""
GROUPS_PER_INTERVAL = 50
"""The polling interval grows by `POLL_INTERVAL_NS` per this many groups, to bound the cost of polling."""
DOWN_AFTER_MS = 1000
"""The failure detection and failover timeouts that replies report. The value affects nothing else."""


@dataclass(eq=False)
class SentinelCommands(Commands):
    """The SENTINEL subcommands, and the publisher of `+switch-master` notifications."""

    locator: NodeLocator
    slots: SlotMap
    pubsub: PubSub
    ports: SentinelPortDirectory
    _next_poll_ns: int = POLL_INTERVAL_NS
    _leader_addresses: dict[str, HostPort] = field(default_factory=dict)
    """The address of each master at the last poll."""

    def __post_init__(self) -> None:
        self.context.timers.register_computed(TimerId.SENTINEL, self.on_timer, self._deadline_ns)
        self.declare(
            NodeCommand("SENTINEL", -2, "", None, "server", "2.8.4",
                "Discover keyspace leaders through the Redis Sentinel protocol, on any node",
                complexity=PER_SUBCOMMAND),
            subcommand("SENTINEL GET-MASTER-ADDR-BY-NAME name", 3, "loading stale", self._address, "2.8.4",
                "Return the host and port of a keyspace's leader"),
            subcommand("SENTINEL MASTER name", 3, "loading stale", self._named_master, "2.8.4",
                "Describe a keyspace's leader", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL MASTERS", 2, "loading stale", self._masters, "2.8.4",
                "Describe the leaders of all keyspaces", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL REPLICAS name", 3, "loading stale", self._replicas, "5.0.0",
                "Describe a keyspace's other replicas", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL SLAVES name", 3, "loading stale", self._replicas, "2.8.0",
                "Alias of SENTINEL REPLICAS", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL SENTINELS name", 3, "loading stale", self._sentinels, "2.8.4",
                "Describe the other nodes", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL CKQUORUM name", 3, "loading stale", self._check_quorum, "2.8.4",
                "Check whether a majority of the nodes is reachable"),
            subcommand("SENTINEL MYID", 2, "loading stale",
                ignoring_arguments(lambda: resp.bulk(self.slots.redis_node_id(self.context.node))), "6.2.0",
                "Return the Sentinel ID of this node"),
            subcommand("SENTINEL GET-PRIMARY-ADDR-BY-NAME name", 3, "loading stale", self._address, "8.0.0",
                "Alias of SENTINEL GET-MASTER-ADDR-BY-NAME"),
            subcommand("SENTINEL PRIMARY name", 3, "loading stale", self._named_master, "8.0.0",
                "Alias of SENTINEL MASTER", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL PRIMARIES", 2, "loading stale", self._masters, "8.0.0",
                "Alias of SENTINEL MASTERS", tips=NONDETERMINISTIC_TIP),
            subcommand("SENTINEL HELP", 2, "loading stale", None, "6.2.0", "List the subcommands"),
        )  # fmt: skip

    # -- names and addresses

    def master_names(self) -> list[str]:
        """Return the names of all masters, with `default` first."""
        return list(dict.fromkeys([*self.locator.keyspace_names(), USUAL_MASTER_NAME]))

    def _is_master_name(self, name: str) -> bool:
        return name == USUAL_MASTER_NAME or self.locator.has_keyspace(name)

    def _master_name(self, name: bytes) -> str:
        """Decode a master name and return it. Raises `CommandError` if no master has that name."""
        found = name.decode("utf-8", "replace")
        if not self._is_master_name(found):
            raise CommandError(b"ERR No such master with that name")
        return found

    def _nodes(self, name: str) -> list[int]:
        """Return the nodes of a master's keyspace, with the leader first."""
        return self.locator.replica_nodes(name if self.locator.has_keyspace(name) else DEFAULT)

    def _master_address(self, name: str) -> HostPort:
        return self.locator.address_of(self._nodes(name)[0])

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
        nodes = self._nodes(name)
        found = self._addresses_in_role(nodes, REPLICA)
        if not found and connection.role != SENTINEL and self.locator.has_keyspace(name):
            return {node: self.locator.address_of(node) for node in nodes[1:]}
        found.pop(nodes[0], None)
        return found

    def _sentinel_addresses(self, connection: Connection) -> dict[int, HostPort]:
        """Return the address of each other sentinel, on the kind of port that the client uses."""
        others = [node for node in self.locator.voters() if node != self.context.node]
        if connection.role == SENTINEL:
            return self._addresses_in_role(others, SENTINEL)
        return {node: self.locator.address_of(node) for node in others}

    # -- queries

    def _address(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle SENTINEL GET-MASTER-ADDR-BY-NAME."""
        name = args[2].decode("utf-8", "replace")
        if not self._is_master_name(name):
            return resp.null_array(connection.protocol)
        return resp.array([resp.bulk(part.encode()) for part in self._master_address(name)])

    def _named_master(self, connection: Connection, args: list[bytes]) -> bytes:
        return self._master(self._master_name(args[2]), connection)

    def _masters(self, connection: Connection, args: list[bytes]) -> bytes:
        return resp.array([self._master(name, connection) for name in self.master_names()])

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
        leader = self._nodes(name)[0]
        return self._describe_instance(name, leader, self._master_address(name), "master", connection, more)

    def _replicas(self, connection: Connection, args: list[bytes]) -> bytes:
        name = self._master_name(args[2])
        host, port = self._master_address(name)
        more = {"master-link-status": "ok", "master-host": host, "master-port": port, "slave-priority": 100}
        return resp.array(
            [
                self._describe_instance("", node, address, "slave", connection, more)
                for node, address in self._replica_addresses(name, connection).items()
            ]
        )

    def _sentinels(self, connection: Connection, args: list[bytes]) -> bytes:
        self._master_name(args[2])
        return resp.array(
            [
                self._describe_instance("", node, address, "sentinel", connection, {})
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
        up = self.locator.is_up(node)
        fields: dict[str, object] = {
            "name": name or join_address(host, port),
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
        self._master_name(args[2])
        members = self.locator.voters()
        usable = sum(map(self.locator.is_up, members))
        if usable <= len(members) // 2:
            return resp.error(f"NOQUORUM {usable} usable nodes of {len(members)}: a majority is required")
        return resp.simple(f"OK {usable} usable Sentinels. Quorum and failover authorization can be reached")

    # -- failover notifications

    def _deadline_ns(self) -> int:
        """Return when to check for new leaders, or `NEVER` if no client can be waiting for them."""
        return self._next_poll_ns if self.pubsub.switch_master_names else NEVER

    def on_timer(self) -> None:
        """Publish `+switch-master` for each keyspace whose leader has changed since the last poll."""
        intervals = 1 + self.locator.group_count // GROUPS_PER_INTERVAL
        self._next_poll_ns = self.context.now_ns + intervals * POLL_INTERVAL_NS
        before = self._leader_addresses
        self._leader_addresses = {name: self._master_address(name) for name in self.master_names()}
        for name, address in self._leader_addresses.items():
            if (previous := before.get(name, address)) != address:
                self.pubsub.deliver(SWITCH_MASTER_CHANNEL, " ".join((name, *previous, *address)).encode())
