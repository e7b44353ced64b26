"""A cluster of real processes for one test."""

import os
from pathlib import Path
from typing import Self

from comity.chaos import cluster as chaos
from comity.server.config import CLI_ONLY_VARIABLES, ENV_PREFIX

TIMEOUT_S = 120.0
"""The limit of each wait. Parallel tests may start many more nodes than the machine has cores."""


class Cluster:
    """Nodes 1, 2 and 3 as child processes, which are ready on return and stop when this process exits.

    `directory` keeps their data and logs. The default is a temporary directory, which `close` removes.
    A method raises `RuntimeError` if a node fails or a wait times out, and `ValueError` for an unknown node.
    """

    def __init__(self, *, directory: str | os.PathLike[str] | None = None) -> None:
        self._cluster = chaos.Cluster(directory=None if directory is None else Path(directory).absolute())
        self._commands = {node.number: node.command for node in self._cluster.nodes}
        self._is_closed = False
        addresses = {each.node: each.redis_address for each in self._cluster.endpoints}
        self.url: str = f"redis://{','.join(addresses.values())}"
        """The URL of all nodes, for `comity.connect`."""
        self.urls: dict[int, str] = {node: f"redis://{address}" for node, address in addresses.items()}
        """The URL of each node by its ID, for any Redis client."""
        try:
            for node in self._cluster.nodes:
                self._start(node)
            self._cluster.settle(TIMEOUT_S)
        except BaseException:
            self.close()
            raise

    def leader(self) -> int:
        """Wait until the default keyspace has a leader, and return its node ID."""
        if not self._has_quorum():
            raise RuntimeError("there is no leader, because most nodes are down")
        return self._cluster.wait_leader(TIMEOUT_S).number

    def kill_leader(self) -> int:
        """Kill the leader and return its node ID, without waiting for the next election."""
        leader = self.leader()
        self.kill(leader)
        return leader

    def kill(self, node: int) -> None:
        """Kill a node with SIGKILL, unless it is down."""
        self._node(node).kill()

    def restart(self, node: int) -> None:
        """Start a node with its data and its URL, after killing it if it is running.

        If a majority is then running, wait until those nodes serve and have caught up.
        """
        if self._is_closed:
            raise RuntimeError("the cluster is closed")
        self.kill(node)
        self._start(self._node(node))
        if self._has_quorum():
            self._cluster.settle(TIMEOUT_S)

    def close(self) -> None:
        """Kill all nodes. Safe to call twice."""
        self._is_closed = True
        self._cluster.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _node(self, node: int) -> chaos.Node:
        if node not in self._commands:
            raise ValueError(f"node must be one of {list(self._commands)}, not {node!r}")
        return self._cluster.node(node)

    def _has_quorum(self) -> bool:
        return sum(node.running for node in self._cluster.nodes) >= self._cluster.quorum

    def _start(self, node: chaos.Node) -> None:
        """Start a node without the settings in the environment, which may be those of a real deployment."""
        names = os.environ.keys() - (CLI_ONLY_VARIABLES - {"COMITY_CONFIG"})
        unset = [f"-u{name}" for name in names if name.startswith(ENV_PREFIX)]
        node.command = (["/usr/bin/env", *unset] if unset else []) + self._commands[node.number]
        node.stop_with_parent = True
        node.start()
