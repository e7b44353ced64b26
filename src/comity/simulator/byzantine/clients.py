"""Simulated BFT clients, which send each signed request to all replicas and wait for matching replies."""

from __future__ import annotations

from collections.abc import Callable

import hiredis

from comity.formats import resp
from comity.protocols.byzantine.client import BftClient
from comity.simulator.byzantine.charters import charter_of, secret_of
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Client
from comity.simulator.workloads.clients import MILLISECOND_NS, TIMEOUT_NS, Request, SimulatedClient

AGAIN_NS = 300 * MILLISECOND_NS
UNKNOWN = b"-INDETERMINATE too few replicas agree\r\n"


class Line:
    """A BFT client's connection to one replica, with at most one request in flight."""

    def __init__(self, cluster: Cluster, node: int, hear: Callable[[Line, bytes], None]) -> None:
        self.cluster, self.node, self.hear = cluster, node, hear
        self.connection = self.life = 0
        self.given = b""
        self.busy = False

    def give(self, order: bytes) -> None:
        """Send a signed request, unless it was sent already or the previous one is still unanswered."""
        process = self.cluster.processes[self.node]
        if self.busy or order in (b"", self.given) or process.host is None:
            return
        if not self.connection:
            self.connection, self.life = self.cluster.new_connection(self), process.life
            process.stimulus(self.life, process.host.client_input.connected, self.connection, "doubter")
        self.given, self.busy = order, True
        self.cluster.send_bytes(process, self.life, self.connection, order)

    def received(self, connection: int, data: bytes) -> None:
        """Pass signed replies to `on_reply`. After an error reply, allow the request to be resent."""
        self.busy = False
        reader = hiredis.Reader()
        reader.feed(data)
        while (reply := reader.gets()) is not False:
            if isinstance(reply, bytes):
                self.hear(self, reply)
            else:
                self.given = b""

    def disconnected(self) -> None:
        """Reset the connection, so that the next request reconnects."""
        self.connection, self.given, self.busy = 0, b"", False


class SimulatedBftClient(SimulatedClient):
    """A BFT client with one operation in flight at a time."""

    def __init__(self, cluster: Cluster, plan: Client) -> None:
        super().__init__(cluster, plan)
        self.asking = BftClient(charter_of(cluster.case), secret_of("client"), b"%d" % plan.number)
        self.lines = [Line(cluster, node, self._hear) for node in cluster.processes]
        self.order = b""

    def connect(self) -> None:
        """Mark the client as connected. The per-replica connections are opened on demand."""
        self.connection = -1

    def send(self, request: Request) -> None:
        """Sign a request and send it to all replicas, retrying until enough replies match or it times out."""
        self.sent.append(request)
        words = self.asking.order(resp.RequestParser().feed(request.data))
        self.order = resp.array([resp.bulk(word) for word in words])
        self._give(self.order, self.world.now_ns + TIMEOUT_NS)

    def _give(self, order: bytes, until_ns: int) -> None:
        if order is not self.order:
            return
        if self.world.now_ns >= until_ns:
            self._end(UNKNOWN)
            return
        for line in self.lines:
            line.give(order)
        self.world.after(AGAIN_NS, self._give, order, until_ns)

    def _hear(self, line: Line, data: bytes) -> None:
        if self.order and (believed := self.asking.hear(data)) is not None:
            self._end(b"".join(believed.replies or [UNKNOWN]))
        line.give(self.order)

    def _end(self, replies: bytes) -> None:
        self.order = b""
        self.received(self.connection, replies)
