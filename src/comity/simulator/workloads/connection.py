"""The RESP connection on which all simulated clients are built."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import hiredis

from comity.simulator.runtime.cluster import Cluster


class RespConnection(ABC):
    """The client end of a simulated connection to a node. It can be reopened after it is closed or lost."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        self.cluster = cluster
        self.node = node
        self.connection = 0
        """The connection's ID, or 0 while disconnected."""
        self.generation = 0
        """The generation of the node's process at connect time. A restarted node ignores older ones."""
        self._reader = _new_reader()

    @property
    def node_is_listening(self) -> bool:
        """Whether the node is running and accepts connections."""
        process = self.cluster.processes[self.node]
        # A node that is stopped for a repair opens only its peer port.
        host = process.host
        return process.listening and host is not None and not host.config.is_stopped_for_repair

    def open(self, client_address: str) -> None:
        """Connect to the node, which must be running, and discard any partly received reply."""
        process = self.cluster.processes[self.node]
        assert process.host is not None
        self.connection = self.cluster.new_connection(self)
        self.generation = process.generation
        self._reader = _new_reader()
        process.deliver(
            self.generation, process.host.client_input.on_connect, self.connection, client_address
        )

    def write(self, data: bytes) -> None:
        """Send encoded commands to the node."""
        self.cluster.send_bytes(self.cluster.processes[self.node], self.generation, self.connection, data)

    def parse_replies(self, data: bytes) -> Iterator[Any]:
        """Yield the replies that `data` completes, with strings decoded."""
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            yield reply

    def close(self) -> None:
        """Close the connection, if it is open, and call `disconnected`."""
        if not self.connection:
            return
        process = self.cluster.processes[self.node]
        self.cluster.forget_connection(self.connection)
        if process.host is not None:
            process.deliver(self.generation, process.host.client_input.on_disconnect, self.connection)
        self.disconnected()

    @abstractmethod
    def received(self, connection: int, data: bytes) -> None:
        """Handle bytes from the node. They may belong to an earlier connection than the current one."""

    @abstractmethod
    def disconnected(self) -> None:
        """Handle the end of the connection, and reset `connection` to 0."""


def _new_reader() -> hiredis.Reader:
    return hiredis.Reader(encoding="utf-8", errors="surrogateescape")
