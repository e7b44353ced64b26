"""What surrounds the nodes of a simulation: time, the network, clients, and the faults of their world."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol as Interface

from comity.formats.frames import FrameParser, encode_frame
from comity.formats.versions import Formats
from comity.node import Envelope, Host
from comity.node.groups.local import Replica
from comity.node.groups.log.replica import LogReplica
from comity.protocols import load
from comity.protocols.plugins import read
from comity.replica import Codec, KeyedProtocol, Member, Protocol
from comity.simulator.errors import ViolationFound
from comity.simulator.oracle import Oracle
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.external_backend import Way
from comity.simulator.runtime.network import Network
from comity.simulator.settings import Case
from comity.simulator.sim_profiles import NAME, trial_of
from comity.store.limits import ReplicatedLimits, StoreLimits

CLIENT_DELAY_NS = 40_000
Protocols = dict[str, Protocol | KeyedProtocol]
"""By name."""


class Connected(Interface):
    """A client at the other end of a node's connection."""

    node: int
    connection: int

    def received(self, connection: int, data: bytes) -> None:
        """The node sends bytes."""

    def disconnected(self) -> None:
        """The node closed the connection, or is gone."""


NODE_ENTRIES = 4
"""Of a large value: a few elements have it lie in several rows."""


class Environment(ABC):
    """All that the processes of one simulation share."""

    def __init__(self, case: Case, protocols: Protocols | None) -> None:
        self.case = case
        self.protocols = protocols or load()
        self.trial = trial_of(case.protocol, self.protocols)
        if self.trial.source:
            self.protocols = {self.trial.replication: read(self.trial.source).protocol, **self.protocols}
        remembered = case.settings.remembered or ReplicatedLimits().clients
        self.limits = StoreLimits(replicated=ReplicatedLimits(clients=remembered, node_entries=NODE_ENTRIES))
        self.members = tuple(
            Member(node, f"node{node}:1", f"node{node}:2") for node in range(1, case.nodes + 1)
        )
        """The first membership."""
        self.honest = [member.node for member in self.members if member.node not in case.liars]
        """Stock clients ask no others."""
        self.world = EventLoop()
        self.oracle = Oracle()
        self.way = Way(self.world, case.seed)
        """To the engine, where a keyspace is in one."""
        self.network = Network(self.world, case.settings, case.seed)
        self.network.sample = _survives_coding
        self.events: list[tuple[int, int, str]] = []
        """(time_ns, node, what), for the diagram and the report."""
        self.boots = 0
        self.healed = False
        """Whether all faults are over."""
        self.suspected: dict[int, int] = {}
        """Node -> how many faults have the control group hold it dead."""
        self.formats: dict[int, Formats] = {}
        """Which each node reads, as it tells the others when it dials."""
        self.prey: dict[str, int] = {}
        """At which delicate moments processes crash -> how many faults ask for it."""
        self.codecs: dict[int, Codec] = {}
        """Of the groups under trial, by their numbers."""
        self.watchers: list[Callable[[int, Replica], None]] = []
        """Are told of each replica of these groups that a node starts."""
        self.move_failure = ""
        """Why the control group last restarted or abandoned a move of keys, such as a keyspace's creation."""
        self._connections: dict[int, Connected] = {}
        self._next_connection = 0

    @abstractmethod
    def may_lose(self, number: int) -> bool:
        """Whether this node may fail for good without breaking what is promised."""

    def event(self, node: int, what: str) -> None:
        """Note what happens to a node."""
        self.events.append((self.world.now_ns, node, what))

    def note(self, event: str, **fields: object) -> None:
        """Receive a log event of a node."""
        if event in ("move begins anew", "move given up"):
            self.move_failure = str(fields["reason"])

    def watch(self, node: int, group: Replica) -> None:
        """A node has started a replica."""
        if isinstance(group, LogReplica) and not (self.trial.loses and group.number != 0):
            self.oracle.watch(node, group)
        tried = not self.trial.prefix or self.trial.transactions or group.name.partition(":")[0] == NAME
        if tried and (group.logged or group.keyed):
            self.codecs[group.number] = group.protocol.codec
            for watcher in self.watchers:
                watcher(node, group)

    def persuade(self, host: Host) -> None:
        """Have a host's governor hold the suspected nodes dead."""
        governor = host.keyspaces.governor
        alive = governor.alive
        governor.alive = lambda node: node not in self.suspected and alive(node)  # type: ignore[method-assign]

    # -- clients

    def new_connection(self, client: Connected | None) -> int:
        """Give the connection of a client its number. Without a client, answers go nowhere."""
        self._next_connection += 1
        if client is not None:
            self._connections[self._next_connection] = client
        return self._next_connection

    def replied(self, connection: int, data: bytes) -> None:
        """A node answers a client."""
        client = self._connections.get(connection)
        if client is not None:
            self.world.after(CLIENT_DELAY_NS, client.received, connection, data)

    def closed(self, connection: int) -> None:
        """A node closed a connection."""
        client = self._connections.pop(connection, None)
        if client is not None:
            self.world.after(2 * CLIENT_DELAY_NS, _lost, client, connection)

    def forget(self, connection: int) -> None:
        """A client gave a connection up."""
        self._connections.pop(connection, None)

    def process_died(self, node: int) -> None:
        """The peers and the clients of a node notice that its process is gone."""
        self.network.process_died(node)
        for connection, client in list(self._connections.items()):
            if client.node == node and client.connection == connection:
                self.closed(connection)


def _lost(client: Connected, connection: int) -> None:
    if client.connection == connection:
        client.disconnected()


def _survives_coding(envelopes: list[Envelope]) -> None:
    frames = FrameParser().feed(encode_frame(envelopes))
    if [tuple(message) for message in frames[0]] != [tuple(envelope) for envelope in envelopes]:
        raise ViolationFound("format", "a frame changed when it was encoded and decoded")
