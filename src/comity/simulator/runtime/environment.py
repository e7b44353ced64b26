"""The environment shared by a simulation's nodes: virtual time, network, client connections and
fault state.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol as Interface
from typing import cast

from comity.formats.frames import FrameParser, encode_frame
from comity.formats.versions import Formats
from comity.node.groups.local import Replica
from comity.node.groups.log.replica import LogReplica
from comity.node.host import Host
from comity.node.runtime.turn import Envelope, Turn
from comity.protocols import load
from comity.protocols.byzantine.charter import Charter
from comity.protocols.plugins import read
from comity.replica import Codec, KeyedProtocol, Member, Protocol
from comity.simulator.errors import ViolationFound
from comity.simulator.oracle import Oracle
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.external_backend import BackendLink
from comity.simulator.runtime.network import Network
from comity.simulator.settings import Case
from comity.simulator.sim_profiles import NAME, trial_of
from comity.store.limits import ReplicatedLimits, StoreLimits

CLIENT_DELAY_NS = 40_000
"""One-way latency between a client and its node."""
Protocols = dict[str, Protocol | KeyedProtocol]
"""Replication protocols by name."""


class ClientEndpoint(Interface):
    """The client end of a simulated connection."""

    node: int
    connection: int

    def received(self, connection: int, data: bytes) -> None:
        """Handle bytes sent by the node."""

    def disconnected(self) -> None:
        """Handle the node closing the connection or crashing."""


class EventWatcher(Interface):
    """Follows what the nodes do, without changing it."""

    def on_log_event(self, node: int, event: str) -> None:
        """Handle an event that a node has logged."""

    def on_output(self, host: Host, turn: Turn) -> None:
        """Handle the output of a turn or of a step of the fast path, before it is performed."""


COLLECTION_ENTRIES_PER_RECORD = 4
"""Entries per storage record of a collection. Small, so that a few elements already span several records."""


def _limits_of(case: Case) -> StoreLimits:
    remembered = case.settings.remembered or ReplicatedLimits().clients
    small = {
        "node_entries": COLLECTION_ENTRIES_PER_RECORD,
        **case.settings.thresholds_of(ReplicatedLimits),
    }
    return StoreLimits(
        replicated=ReplicatedLimits(clients=remembered, **small),
        **case.settings.thresholds_of(StoreLimits),
    )


class Environment(ABC):
    """The state and services shared by all processes of one simulation."""

    def __init__(self, case: Case, protocols: Protocols | None, world: EventLoop | None = None) -> None:
        self.case = case
        self.protocols = protocols or load()
        self.trial = trial_of(case.protocol, self.protocols)
        """The simulation profile of the keyspace under test."""
        if self.trial.source:
            self.protocols = {self.trial.replication: read(self.trial.source).protocol, **self.protocols}
        self.limits = _limits_of(case)
        self.members = tuple(
            Member(node, f"node{node}:1", f"node{node}:2") for node in range(1, case.nodes + 1)
        )
        """The initial cluster membership."""
        self.honest_nodes = [member.node for member in self.members if member.node not in case.liars]
        """The non-Byzantine nodes, the only ones that ordinary clients connect to."""
        self.added_charter: Charter | None = None
        """The Byzantine keyspace that nodes serve from their next start, in a case that tests none."""
        self.world = world or EventLoop()
        """The event loop, which keeps virtual time. Several clusters may share it."""
        self.entropy = b""
        """If set, it makes the nodes' random bytes differ from those of another cluster."""
        self.backend_catalogue = b""
        """If set, the only node is a disposable process that starts with this catalogue."""
        self.oracle = Oracle()
        self.backend_link = BackendLink(self.world, case.seed, case.settings.backend)
        """The link to the simulated external backend, for keyspaces stored there."""
        self.network = Network(self.world, case.settings, case.seed)
        self.network.check_sampled_frame = _check_round_trip
        self.events: list[tuple[int, int, str]] = []
        """(time_ns, node, description) of lifecycle events and faults, for diagrams and reports."""
        self.found_wrong_ns: dict[str, int] = {}
        """When a replica of each group last learned that it differs from the majority."""
        self.changed_groups: dict[int, str] = {}
        """The names of the groups in which a fault has changed a replica's data, by their numbers."""
        self.damaged_nodes: set[int] = set()
        """The nodes whose stored data a fault has damaged or changed."""
        self.fatal_errors: dict[int, str] = {}
        """The last words of the nodes that have stopped since `has_forked`."""
        self.replaced_nodes: set[int] = set()
        """The nodes that a rebuild has replaced with new ones."""
        self.recovered_votes = 0
        """How often a leader has taken a transaction for abandoned."""
        self.boot_count = 0
        self.healed = False
        """Whether the fault phase is over."""
        self.suspected: dict[int, int] = {}
        """Node -> number of active faults that make the controller consider it dead."""
        self.formats: dict[int, Formats] = {}
        """The cluster format versions that each node supports, as announced in its handshake."""
        self.crash_triggers: dict[str, int] = {}
        """Trigger for targeted crashes ("voter", "young-leader" or the kind of a storage job) -> number of
        active faults that use it.
        """
        self.event_watcher: EventWatcher | None = None
        """Set while a fault waits for an event."""
        self.codecs: dict[int, Codec] = {}
        """Message codecs of the groups under test, by group number."""
        self.watchers: list[Callable[[int, Replica], None]] = []
        """Callbacks invoked whenever a node starts a replica of a group under test."""
        self.migration_failure = ""
        """Why the controller last restarted or abandoned a migration, such as a keyspace's creation."""
        self.handovers_ns: dict[str, int] = {}
        """When each group last lost its leader by a planned transfer."""
        self._connections: dict[int, ClientEndpoint] = {}
        self._next_connection = 0

    @property
    def has_forked(self) -> bool:
        """Whether the servers have abandoned a history. From then on, a node may stop or be refused."""
        return self.oracle.has_forked

    @abstractmethod
    def may_lose(self, number: int) -> bool:
        """Return True if node `number` can fail permanently within the keyspace's fault tolerance."""

    @abstractmethod
    def has_intact_disk(self, number: int) -> bool:
        """Return True unless a fault has emptied the disk of node `number`, or rolled it back."""

    def record_event(self, node: int, what: str) -> None:
        """Record an event on `node` at the current time."""
        self.events.append((self.world.now_ns, node, what))

    def on_log_event(self, node: int, event: str, /, **fields: object) -> None:
        """Handle a node's log event: keep the reason of a failed migration, and treat damage or a
        difference between replicas as a violation, unless a fault explains it.
        """
        if self.event_watcher is not None:
            self.event_watcher.on_log_event(node, event)
        if event == "replicas differ":
            if fields["group"] not in self.changed_groups.values():
                raise ViolationFound("scrub", f"{event}: {fields}")
            # A snapshot may have carried the changed data to another replica.
            self.damaged_nodes.update(differing := cast("list[int]", fields["differing"]))
            if fields["outcome"] == "diverged" and node in differing:
                self.found_wrong_ns[str(fields["group"])] = self.world.now_ns
        if event == "repair needed" or (event == "scrub found damage" and fields["kind"] == "shard"):
            self.check_damage_was_injected(node, f"{event}: {fields}")
        if event == "keyspace has no leader" and fields.get("planned"):
            self.handovers_ns[str(fields["keyspace"])] = self.world.now_ns
        if event == "transaction left undecided":
            self.recovered_votes += 1
        if event in ("move begins anew", "move given up"):
            self.migration_failure = str(fields["reason"])

    def check_damage_was_injected(self, node: int, finding: str) -> None:
        """Raise `ViolationFound` unless a fault has damaged this node. Its repair would hide a bug."""
        if node not in self.damaged_nodes:
            raise ViolationFound("scrub", f"the node reports damage that no fault caused: {finding}", node)

    def watch_replica(self, node: int, group: Replica) -> None:
        """Attach the safety oracle and the `watchers`, where they apply, to a replica that `node` has just
        started.
        """
        # A keyspace that may lose acknowledged writes can legitimately apply different entries at one index.
        if isinstance(group, LogReplica) and not (self.trial.loses and group.number != 0):
            self.oracle.watch(node, group)
        elif isinstance(group, LogReplica) and self.case.is_strict:
            self.oracle.watch_lossy(node, group)
        under_test = not self.trial.prefix or self.trial.transactions or group.name.partition(":")[0] == NAME
        if under_test and (group.has_log or group.keyed):
            self.codecs[group.number] = group.protocol.codec
            for watcher in self.watchers:
                watcher(node, group)

    def inject_suspicions(self, host: Host) -> None:
        """Patch a node's controller so that it considers the nodes in `suspected` dead."""
        controller = host.reconciler.controller
        alive = controller.is_alive
        controller.is_alive = lambda node: node not in self.suspected and alive(node)  # type: ignore[method-assign]

    # -- clients

    def new_connection(self, client: ClientEndpoint | None) -> int:
        """Allocate a connection ID. If `client` is None, replies on the connection are discarded."""
        self._next_connection += 1
        if client is not None:
            self._connections[self._next_connection] = client
        return self._next_connection

    def send_reply(self, connection: int, data: bytes) -> None:
        """Deliver a node's reply to its client after the client latency."""
        client = self._connections.get(connection)
        if client is not None:
            self.world.after(CLIENT_DELAY_NS, client.received, connection, data)

    def close_connection(self, connection: int) -> None:
        """Close a connection from the node's side. The client notices after any replies in flight."""
        client = self._connections.pop(connection, None)
        if client is not None:
            self.world.after(2 * CLIENT_DELAY_NS, _notify_disconnected, client, connection)

    def forget_connection(self, connection: int) -> None:
        """Drop a connection that its client has closed."""
        self._connections.pop(connection, None)

    def dismiss_clients(self) -> None:
        """End the faults, and tell no client or observer of the network of anything further."""
        self.healed, self.event_watcher, self.network.on_frame = True, None, None
        self._connections.clear()

    def process_died(self, node: int) -> None:
        """Close the peer and client connections of a crashed node."""
        self.network.process_died(node)
        for connection, client in list(self._connections.items()):
            if client.node == node and client.connection == connection:
                self.close_connection(connection)


def _notify_disconnected(client: ClientEndpoint, connection: int) -> None:
    if client.connection == connection:
        client.disconnected()


def _check_round_trip(envelopes: list[Envelope]) -> None:
    """Raise `ViolationFound` unless a frame survives encoding and decoding unchanged."""
    frames = FrameParser().feed(encode_frame(envelopes))
    if [tuple(message) for message in frames[0]] != [tuple(envelope) for envelope in envelopes]:
        raise ViolationFound("format", "a frame changed when it was encoded and decoded")
