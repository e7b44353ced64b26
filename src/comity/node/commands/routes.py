"""COMITY.ROUTES: the routing table with which a client chooses a node for each request."""

from dataclasses import dataclass

from comity.formats import resp
from comity.formats.keyspace_names import is_database_keyspace
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DEFAULT
from comity.node.clients.connection import Connection
from comity.node.control.topology import NodeLocator
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, NodeCommand
from comity.placement import UNLABELLED, WHOLE, Shards
from comity.replica import LINEARIZABLE
from comity.security.visibility import visible_shards

ZONE = "zone"
"""The machine label that names a node's availability zone."""


@dataclass(eq=False)
class RouteCommands(Commands):
    """The handler of COMITY.ROUTES, which reports the nodes, the shards' leaders and this node's latency."""

    locator: NodeLocator

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.ROUTES", 1, f"{CLIENT_FLAGS} fast", self._routes, "comity", "7.0.0",
                "Return the routing table for clients: nodes, leaders and this node's latency",
                complexity="O(N) in the number of keyspaces"),
        )  # fmt: skip

    def _routes(self, connection: Connection, args: list[bytes]) -> bytes:
        """Return three arrays: the nodes, the keyspaces, and this node's latency totals.

        The keyspaces are those of the selected database, and the one that stores keys without a keyspace
        prefix is always called `default`. The totals are the node ID, the number of non-blocking commands,
        and their total time in microseconds.
        """
        by_name = self.admission.command_index.by_name
        histograms = [
            each
            for name, each in self.clients.stats.data_latency().items()
            if (info := by_name.get(name.upper().encode())) is not None and not info.command.timeout_at
        ]
        count, took_ns = sum(each.count for each in histograms), sum(each.sum_ns for each in histograms)
        return resp.array(
            [
                resp.array([self._encode_node(node) for node in self.locator.voters()]),
                resp.array(self._encode_keyspaces(connection)),
                resp.array([*map(resp.integer, (self.context.node, count, took_ns // 1000))]),
            ]
        )

    def _encode_node(self, node: int) -> bytes:
        host, port = self.locator.address_of(node)
        machine = self.locator.metadata.catalogue.machines.get(node, UNLABELLED)
        words = (host, port, machine.labels.get(ZONE, ""))
        up = resp.integer(self.locator.is_up(node))
        return resp.array([resp.integer(node), *(resp.bulk(word.encode()) for word in words), up])

    def _encode_keyspaces(self, connection: Connection) -> list[bytes]:
        locator, database = self.locator, connection.database
        main = databases.keyspace_of(locator.metadata.catalogue, database)
        named = [] if database else locator.keyspace_names()[1:]
        return [
            self._encode_keyspace(connection, main, DEFAULT)
            if locator.has_keyspace(main)
            else self._encode_unwritten(),
            *(
                self._encode_keyspace(connection, name, name)
                for name in named
                if not is_database_keyspace(name)
            ),
        ]

    def _encode_unwritten(self) -> bytes:
        """Describe a database that its first write will create: one Raft group, without replicas so far."""
        leader = resp.integer(self.locator.leader_of(0))
        shard = resp.array([resp.bulk(b""), resp.integer(0), leader, resp.array([])])
        words = (DEFAULT, LINEARIZABLE, WHOLE)
        return resp.array(
            [*(resp.bulk(word.encode()) for word in words), resp.integer(1), resp.array([shard])]
        )

    def _encode_keyspace(self, connection: Connection, name: str, shown_name: str) -> bytes:
        """Describe a keyspace. If its boundaries must be hidden, describe one shard without a log: a client
        then keeps no state per shard, and the node that it picks forwards its requests.
        """
        actual = self.locator.shards(name)
        first = self.router.serving_handle(actual.groups[0])
        visible = visible_shards(connection.login.permissions, actual, connection.database)
        shards = visible or Shards(actual.partition, actual.starts[:1], actual.groups[:1])
        parts = [
            self._encode_shard(start, group)
            for start, group in zip(shards.starts, shards.groups, strict=True)
        ]
        words = (shown_name, first.level, shards.partition)
        logged = resp.integer(first.has_log and visible is not None)
        return resp.array([*(resp.bulk(word.encode()) for word in words), logged, resp.array(parts)])

    def _encode_shard(self, start: bytes, group: int) -> bytes:
        leader = resp.integer(self.locator.leader_of(group))
        replicas = resp.array([resp.integer(node) for node in self.locator.nodes_of(group)])
        return resp.array([resp.bulk(start), resp.integer(group), leader, replicas])
