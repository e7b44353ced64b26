"""COMITY.ROUTES: the routing table with which a client chooses a node for each request."""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.control.topology import NodeLocator
from comity.node.dispatch.local import Commands, Handler
from comity.placement import UNLABELLED

ZONE = "zone"


@dataclass(eq=False)
class RouteCommands(Commands):
    """The handler of COMITY.ROUTES, which reports the nodes, the shards' leaders and this node's latency."""

    locator: NodeLocator

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {"comity.routes": self._routes}

    def _routes(self, connection: Connection, args: list[bytes]) -> bytes:
        """Return three arrays: the nodes, the keyspaces, and this node's latency totals.

        The totals are the node ID, the number of non-blocking commands, and their total time in microseconds.
        """
        by_name = self.admission.command_index.by_name
        histograms = [
            each
            for name, each in self.context.metrics.latency.items()
            if (info := by_name.get(name.upper().encode())) is not None and not info.command.timeout_at
        ]
        count, took_ns = sum(each.count for each in histograms), sum(each.sum_ns for each in histograms)
        return resp.array(
            [
                resp.array([self._encode_node(node) for node in self.locator.voters()]),
                resp.array([self._encode_keyspace(name) for name in self.locator.keyspace_names()]),
                resp.array([*map(resp.integer, (self.context.node, count, took_ns // 1000))]),
            ]
        )

    def _encode_node(self, node: int) -> bytes:
        host, port = self.locator.address_of(node)
        machine = self.locator.metadata.catalogue.machines.get(node, UNLABELLED)
        words = (host, port, machine.labels.get(ZONE, ""))
        up = resp.integer(self.locator.is_up(node))
        return resp.array([resp.integer(node), *(resp.bulk(word.encode()) for word in words), up])

    def _encode_keyspace(self, name: str) -> bytes:
        shards = self.locator.shards(name)
        first = self.router.serving_handle(shards.groups[0])
        parts = [
            self._encode_shard(start, group)
            for start, group in zip(shards.starts, shards.groups, strict=True)
        ]
        words = (name, first.level, shards.partition)
        logged = resp.integer(first.has_log)
        return resp.array([*(resp.bulk(word.encode()) for word in words), logged, resp.array(parts)])

    def _encode_shard(self, start: bytes, group: int) -> bytes:
        leader = resp.integer(self.locator.leader_of(group))
        replicas = resp.array([resp.integer(node) for node in self.locator.nodes_of(group)])
        return resp.array([resp.bulk(start), resp.integer(group), leader, replicas])
