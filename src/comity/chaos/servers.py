"""What faults need of a cluster, be it comity's or that of another system."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from pathlib import Path

from comity.chaos.network import Endpoint, Network
from comity.ops.processes import ServerProcess


class Server(ServerProcess):
    """A process with its place in a network. Nodes are numbered from 1."""

    def __init__(
        self, endpoint: Endpoint, command: Sequence[str], log: Path, directory: Path | None = None
    ) -> None:
        super().__init__(f"node {endpoint.node}", command, log, directory)
        self.endpoint = endpoint
        self.number = endpoint.node


class Servers(abc.ABC):
    """Processes that serve together."""

    nodes: Sequence[Server]
    network: Network
    directory: Path
    """Holds their data and logs."""
    keep: bool
    """Whether the directory stays at the end."""

    @property
    def quorum(self) -> int:
        """How many nodes are a majority."""
        return len(self.nodes) // 2 + 1

    @abc.abstractmethod
    def leader(self) -> Server | None:
        """The node that orders the writes, if one is known."""

    @abc.abstractmethod
    def wait_ready(self, timeout_s: float) -> None:
        """Wait until all nodes serve; NotConverged or ProcessFailed when one does not."""

    def restore(self) -> None:
        """Undo every fault: links whole, paused nodes running, dead nodes started."""
        self.network.heal()
        for node in self.nodes:
            node.resume()
            node.start()
