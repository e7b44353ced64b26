"""Which socket has which port, and what answers a new connection there: a listening socket, or a node."""

import errno
import itertools
from typing import NamedTuple, Protocol

from comity.blocks._cluster_history import CommandHistory
from comity.blocks.programs.net.hosts import Hosts
from comity.blocks.programs.net.pipes import Links, Pipe
from comity.blocks.programs.net.transports import Address, NodeEnd
from comity.blocks.programs.process.lives import Machine
from comity.simulator.runtime.cluster import Cluster

NODE_PORTS = (2, 6379)
"""The Redis port that simulated nodes advertise, and the one that clients assume."""
_EPHEMERAL_PORTS = range(32768, 61000)


class Connection(NamedTuple):
    """A connection, as one of its ends sees it."""

    incoming: Pipe
    outgoing: Pipe
    own: Address
    peer: Address


class Listener(Protocol):
    """A socket that has a port."""

    is_listening: bool

    def enqueue(self, connection: Connection) -> None:
        """Keep a new connection until the program accepts it."""


class Ports:
    """The ports of all machines. A port is open to all, whichever address its socket was bound to."""

    def __init__(self, cluster: Cluster, links: Links, history: CommandHistory, hosts: Hosts) -> None:
        self._cluster, self.links, self._history, self.hosts = cluster, links, history, hosts
        self._nodes = {hosts.machines[f"node{node}"]: node for node in cluster.processes}
        self._bound: dict[tuple[Machine, int], Listener] = {}
        self._ephemeral = itertools.cycle(_EPHEMERAL_PORTS)

    def free_port(self, machine: Machine) -> int:
        """Return a port for a socket that has asked for none."""
        for port in itertools.islice(self._ephemeral, len(_EPHEMERAL_PORTS)):
            if (machine, port) not in self._bound:
                return port
        raise OSError(errno.EADDRINUSE, f"process {machine.name} has no free port")

    def bind(self, machine: Machine, port: int, listener: Listener) -> None:
        """Take a port until `release`."""
        if self._bound.setdefault((machine, port), listener) is not listener:
            raise OSError(errno.EADDRINUSE, f"process {machine.name} already listens on port {port}")

    def release(self, machine: Machine, port: int, listener: Listener) -> None:
        """Free a port, if `listener` has it."""
        if self._bound.get((machine, port)) is listener:
            del self._bound[machine, port]

    def connect(self, source: Machine, own: Address, target: Machine, peer: Address) -> Connection:
        """Return the client's end of a new connection. Raises `ConnectionRefusedError`."""
        port = peer[1]
        requests, replies = Pipe(self.links, source, target), Pipe(self.links, target, source)
        replies.requests = requests
        if target in self._nodes and port in NODE_PORTS:
            process = self._cluster.processes[self._nodes[target]]
            if process.listening and process.host is not None:
                NodeEnd(self._cluster, process.number, requests, replies, own)
                return Connection(replies, requests, own, peer)
        elif (listener := self._bound.get((target, port))) is not None and listener.is_listening:
            listener.enqueue(Connection(requests, replies, peer, own))
            return Connection(replies, requests, own, peer)
        raise ConnectionRefusedError(
            errno.ECONNREFUSED, f"nothing listens on {target.name}:{port} in the simulation"
        )

    def note_unrecorded(self, target: Machine) -> None:
        """Tell the history of commands that it misses those of a new connection, if that leads to a node."""
        if target in self._nodes:
            self._history.spoil_all("a client has connected by URL, and its commands are not recorded")
