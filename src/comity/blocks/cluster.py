"""Raft, Paxos and two-phase commit: real nodes on the simulator's network, disks and clocks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import hiredis

from comity.blocks._arguments import duration_ns, integer, text_bytes
from comity.formats.calls import Argument, CommandError, IndeterminateError, encode_command, error_of
from comity.node import NodeLimits
from comity.protocols.raft import RaftOptions
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.process import SMALL_NODE_LIMITS, SMALL_OPTIONS, Process
from comity.simulator.settings import Case, Settings
from comity.simulator.workloads.connection import RespConnection
from comity.units import MICROSECOND_NS, SECOND_NS

__all__ = ["CommandError", "IndeterminateError", "SimulatedClient", "SimulatedCluster"]

_MAX_NODES = 15
_STEP_NS = 250 * MICROSECOND_NS
"""How often a condition is checked. A message takes longer than this to reach another node."""
_SERVER_SETTINGS = Settings(
    bounds={name: getattr(NodeLimits(), name) for name in SMALL_NODE_LIMITS},
    options={name: getattr(RaftOptions(), name) for name in SMALL_OPTIONS},
)
"""A server's limits, in place of the small ones with which the simulator provokes bugs."""


def _is_ready(process: Process) -> bool:
    return process.host is not None and process.host.health()[0]


def _is_reply(parsed: Any) -> bool:
    """Return False for a RESP3 push that answers no command, such as an invalidation."""
    return not isinstance(parsed, hiredis.PushNotification) or parsed[0].endswith(b"subscribe")


class _Connection(RespConnection):
    """A connection with one command at a time."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        super().__init__(cluster, node)
        if not self.node_is_listening:
            raise ConnectionRefusedError(f"node {node} is down, so the command was not sent")
        self.open("127.0.0.1:1")
        self._reader = hiredis.Reader(replyError=error_of)
        self.replies: list[Any] = []

    def received(self, connection: int, data: bytes) -> None:
        self.replies.extend(filter(_is_reply, self.parse_replies(data)))

    def disconnected(self) -> None:
        self.connection = 0


class SimulatedClient:
    """A connection to one simulated node, which is opened again after it was lost. Not thread-safe."""

    def __init__(self, cluster: SimulatedCluster, node: int) -> None:
        self.cluster = cluster
        self.node = cluster._process(node).number
        self._connection: _Connection | None = None

    def execute(self, *command: Argument) -> Any:
        """Send a Redis command and wait for its reply. Raises the errors of `SimulatedCluster.execute`."""
        request = encode_command(command)
        process = self.cluster._process(self.node)
        connection = self._connection
        if connection is None or not connection.connection or connection.generation != process.generation:
            connection = self._connection = _Connection(self.cluster._cluster, self.node)
        connection.replies.clear()
        connection.write(request)
        return self.cluster._wait_for_reply(connection)

    def close(self) -> None:
        """Close the connection. A later command opens another."""
        if self._connection is not None:
            self._connection.close()


class SimulatedCluster:
    """A cluster in memory, with nodes numbered from 1. The same seed and calls give the same run.

    Time is virtual, and passes only while a method waits. The constructor waits until all nodes serve.
    """

    def __init__(self, nodes: int = 3, *, seed: int = 0) -> None:
        integer("nodes", nodes, high=_MAX_NODES)
        integer("seed", seed, 0, 1 << 64)
        self._cluster = Cluster(Case(seed=seed, nodes=nodes, settings=_SERVER_SETTINGS))
        self._clients = {node: self.client(node) for node in self._cluster.processes}
        for process in self._cluster.processes.values():
            process.boot()
        self.run_until(lambda: all(map(_is_ready, self._cluster.processes.values())))

    # -- commands

    def execute(self, node: int, *command: Argument) -> Any:
        """Send a Redis command to a node, and wait for its reply. Calls to one node share a connection.

        Raises `CommandError` for an error reply, its subclass `IndeterminateError` if the outcome is unknown,
        and `ConnectionRefusedError` if the node is down.
        """
        return self._clients[self._process(node).number].execute(*command)

    def client(self, node: int) -> SimulatedClient:
        """Return a client with its own connection to a node, for code that expects a store."""
        return SimulatedClient(self, node)

    def submit(self, node: int, *command: Argument) -> Callable[[], Any]:
        """Send a command on a new connection, and return a function that waits for it as `execute` does."""
        request = encode_command(command)
        connection = _Connection(self._cluster, self._process(node).number)
        connection.write(request)

        def result() -> Any:
            try:
                return self._wait_for_reply(connection)
            finally:
                connection.close()

        return result

    def create_keyspace(
        self, name: str, replication: str = "raft", *, nodes: Iterable[int] | None = None
    ) -> None:
        """Replicate the keys that begin with `name:` on the given nodes, by default on all.

        Waits until every node serves the keyspace, so all must be running and connected.
        """
        processes = self._cluster.processes
        holders = [str(self._process(node).number) for node in (processes if nodes is None else nodes)]
        if not holders:
            raise ValueError("nodes must not be empty")
        is_cut = any(link.cuts for link in self._cluster.network.links.values())
        if is_cut or any(process.host is None for process in processes.values()):
            raise RuntimeError("heal the network and restart all nodes before you create a keyspace")
        options = ("REPLICATION", replication, "REPLICAS", len(holders), "NODES", ",".join(holders))
        self.execute(1, "KEYSPACE", "CREATE", text_bytes("name", name), *options)
        self.run_until(lambda: self._cluster.serves(name))

    def _wait_for_reply(self, connection: _Connection) -> Any:
        try:
            self.run_until(lambda: connection.replies or not connection.connection)
        except TimeoutError:
            connection.close()
        if not connection.replies:
            raise IndeterminateError(
                f"INDETERMINATE node {connection.node} did not reply; the command may have been executed"
            )
        if isinstance(reply := connection.replies[0], CommandError):
            raise reply
        return reply

    # -- faults

    def partition(self, *side: int) -> None:
        """Cut the given nodes off from all others, until `heal`. Commands still reach every node."""
        if not 0 < len({self._process(node).number for node in side}) < len(self._cluster.processes):
            raise ValueError("a partition needs at least one node on each side")
        self._cluster.network.partition(side)

    def heal(self) -> None:
        """End all partitions."""
        self._cluster.network.heal()

    def crash(self, node: int) -> None:
        """Cut a node's power, so that it may lose whatever it has not synced to its disk."""
        self._process(node).crash()

    def restart(self, node: int) -> None:
        """Start a node from its disk, and wait up to 5 s until it serves. A running node crashes first."""
        self.crash(node)
        process = self._process(node)
        process.boot()
        with suppress(TimeoutError):  # It may have no quorum.
            self.run_until(lambda: _is_ready(process), timeout_s=5)

    # -- time

    @property
    def now_s(self) -> float:
        """The virtual seconds since the start."""
        return self._cluster.world.now_ns / SECOND_NS

    def run(self, seconds: float) -> None:
        """Let virtual time pass."""
        world = self._cluster.world
        world.run_until(world.now_ns + duration_ns("seconds", seconds))

    def run_until(self, condition: Callable[[], object], timeout_s: float = 30) -> None:
        """Let virtual time pass until `condition()` is true, or raise `TimeoutError`."""
        world = self._cluster.world
        deadline_ns = world.now_ns + duration_ns("timeout_s", timeout_s)
        while not condition():
            if world.now_ns >= deadline_ns:
                raise TimeoutError(f"the condition is still false after {timeout_s} virtual seconds")
            world.run_until(world.now_ns + _STEP_NS)

    # -- inspection

    def leader(self) -> int | None:
        """Return the Raft leader of the default keyspace that has the highest term, or None."""
        process = self._cluster.leader_of("default")
        return None if process is None else process.number

    def is_prepared(self, node: int) -> bool:
        """Return whether a node is running and holds locks for a two-phase commit in which it voted yes."""
        host = self._process(node).host
        return host is not None and any(
            each.has_log and each.has_locks for each in host.router.replicas.values()
        )

    def _process(self, node: int) -> Process:
        return self._cluster.processes[integer("node", node, high=len(self._cluster.processes))]
