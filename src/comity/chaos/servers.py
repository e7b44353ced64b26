"""The cluster interface that the nemesis uses, for comity and for other systems."""

import abc
from collections.abc import Sequence
from pathlib import Path

from comity.chaos.network import Endpoint, Network
from comity.ops.processes import ServerProcess


class Server(ServerProcess):
    """A server process with a network endpoint. Node IDs start at 1."""

    def __init__(
        self, endpoint: Endpoint, command: Sequence[str], log: Path, directory: Path | None = None
    ) -> None:
        super().__init__(f"node {endpoint.node}", command, log, directory)
        self.endpoint = endpoint
        self.number = endpoint.node


class Servers(abc.ABC):
    """A cluster of server processes."""

    nodes: Sequence[Server]
    network: Network
    directory: Path
    """The directory that holds the servers' data and logs."""
    keep: bool
    """Whether to keep the directory when the cluster is closed."""

    @property
    def quorum(self) -> int:
        """The number of nodes in a majority."""
        return len(self.nodes) // 2 + 1

    @property
    def processes(self) -> Sequence[Server]:
        """The nodes, and any other servers that faults can hit."""
        return self.nodes

    @abc.abstractmethod
    def leader(self) -> Server | None:
        """Return the leader or primary, or None if it is unknown."""

    @abc.abstractmethod
    def wait_ready(self, timeout_s: float) -> None:
        """Wait until all nodes are healthy. Raise `NotConverged` on timeout, or `ProcessFailed` if
        one exits.
        """

    def wait_recovered(self, timeout_s: float) -> None:
        """Like `wait_ready`, but also wait for the repairs after a fault, if the servers report them."""
        self.wait_ready(timeout_s)

    def restore(self) -> None:
        """Undo all faults: heal the network, resume paused nodes and restart stopped ones."""
        self.network.heal()
        for node in self.processes:
            node.resume()
            node.start()
