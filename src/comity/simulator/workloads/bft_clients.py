"""Simulated BFT clients, which send each signed request to all replicas and wait for matching replies."""

from collections.abc import Callable

import hiredis

from comity.formats import resp
from comity.protocols.byzantine.client import BftClient
from comity.simulator.byzantine.charters import charter_of, signing_key_of
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Client
from comity.simulator.workloads.clients import TIMEOUT_NS, Request, SimulatedClient
from comity.simulator.workloads.collections import CollectionChecker
from comity.simulator.workloads.connection import RespConnection
from comity.units import MILLISECOND_NS

RETRY_NS = 300 * MILLISECOND_NS
UNKNOWN = b"-INDETERMINATE too few replicas agree\r\n"
"""The reply that stands in for an outcome that the client could not establish."""


class ReplicaConnection(RespConnection):
    """A BFT client's connection to one replica, with at most one request in flight."""

    def __init__(
        self, cluster: Cluster, node: int, on_reply: Callable[[ReplicaConnection, bytes], None]
    ) -> None:
        super().__init__(cluster, node)
        self.on_reply = on_reply
        self.last_sent = b""
        self.busy = False
        """True while a request is unanswered."""

    def send(self, order: bytes) -> None:
        """Send a signed request, unless it was sent already, the previous one is unanswered, or the node is
        down.
        """
        process = self.cluster.processes[self.node]
        if self.busy or order in (b"", self.last_sent) or process.host is None:
            return
        if not self.connection:
            self.open("doubter")
        self.last_sent, self.busy = order, True
        self.write(order)

    def received(self, connection: int, data: bytes) -> None:
        """Pass signed replies to `on_reply`. After an error reply, allow the request to be resent."""
        self.busy = False
        reader = hiredis.Reader()  # Signed replies are binary, and `parse_replies` would decode them.
        reader.feed(data)
        while (reply := reader.gets()) is not False:
            if isinstance(reply, bytes):
                self.on_reply(self, reply)
            else:
                self.last_sent = b""

    def disconnected(self) -> None:
        """Reset the connection, so that the next request reconnects."""
        self.connection, self.last_sent, self.busy = 0, b"", False


class SimulatedBftClient(SimulatedClient):
    """A BFT client with one operation in flight at a time."""

    def __init__(self, cluster: Cluster, plan: Client, checker: CollectionChecker) -> None:
        super().__init__(cluster, plan, checker)
        self.bft_client = BftClient(charter_of(cluster.case), signing_key_of("client"), b"%d" % plan.number)
        self.connections = [ReplicaConnection(cluster, node, self._on_reply) for node in cluster.processes]
        self.signed_request = b""
        """The encoded request in flight, or empty if there is none."""

    def connect(self) -> None:
        """Mark the client as connected. The per-replica connections are opened on demand."""
        self.connection = -1

    def send(self, request: Request) -> None:
        """Sign a request and send it to all replicas, retrying until enough replies match or it times out."""
        self.in_flight.append(request)
        words = self.bft_client.order(resp.RequestParser().feed(request.data))
        self.signed_request = resp.array([resp.bulk(word) for word in words])
        self._broadcast(self.signed_request, self.world.now_ns + TIMEOUT_NS)

    def _broadcast(self, order: bytes, until_ns: int) -> None:
        """Send `order`, a signed request, to all replicas, and retry until it ends or `until_ns`."""
        if order is not self.signed_request:
            return
        if self.world.now_ns >= until_ns:
            self._finish_request(UNKNOWN)
            return
        for line in self.connections:
            line.send(order)
        self.world.after(RETRY_NS, self._broadcast, order, until_ns)

    def _on_reply(self, line: ReplicaConnection, data: bytes) -> None:
        if self.signed_request and (believed := self.bft_client.on_reply(data)) is not None:
            self._finish_request(b"".join(believed.replies or [UNKNOWN]))
        line.send(self.signed_request)

    def _finish_request(self, replies: bytes) -> None:
        self.signed_request = b""
        self.received(self.connection, replies)
