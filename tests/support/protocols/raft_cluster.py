"""Raft cores in one process, with a network and disks under the test's control.

Messages stay in `network` until delivered, and records become durable only on `sync`. `settle` and `run` do
both automatically. After every step the cluster checks the core's invariants and the safety properties in
figure 3 of the Raft paper.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Any

from tests.support.protocols import cluster as shared
from tests.support.protocols.log_cluster import State, Store

from comity.protocols.raft import RaftCore, RaftOptions
from comity.protocols.raft.elections import LEADER
from comity.protocols.raft.messages import CODEC, Entry, Message
from comity.protocols.raft.records import hard_state_record
from comity.replica import (
    NEVER,
    CoreContext,
    Effects,
    Member,
    Members,
    Outcome,
    ReadAt,
    Record,
    SeededRng,
    SnapshotRead,
    encode_members,
)
from comity.replica.logged import entry_record


@dataclass
class Packet:
    sender: int
    receiver: int
    message: Any


@dataclass
class Node(shared.Node):
    """A replica with its pending snapshot I/O and the outcomes of its requests."""

    reads: list[SnapshotRead] = field(default_factory=list)
    installs: int = 0
    """The number of fully staged snapshots waiting to be installed."""
    outcomes: dict[int, list[Outcome]] = field(default_factory=dict)


def members_of(voters: Iterable[int], learners: Iterable[int] = ()) -> Members:
    voters, learners = tuple(sorted(voters)), tuple(sorted(learners))
    known = tuple(Member(node, f"host{node}:7101", f"host{node}:7001") for node in sorted(voters + learners))
    return Members(voters=voters, learners=learners, known=known)


class Cluster(shared.Cluster[RaftCore]):
    """A Raft group with voters 1..n, or with the given voter IDs."""

    codec = CODEC
    default_options = RaftOptions()

    def __init__(
        self,
        voters: int | Iterable[int] = 3,
        *,
        options: RaftOptions | None = None,
        seed: int = 1,
        started: bool = True,
        silent: set[int] | None = None,
    ) -> None:
        super().__init__(seed, (), options)
        self.silent = silent
        """Nodes that node liveness reports as down. None disables liveness tracking and thus quiescence."""
        numbers = range(1, voters + 1) if isinstance(voters, int) else voters
        self.now_ns = 0
        self.members = members_of(numbers)
        self.network: list[Packet] = []
        self.notes: list[tuple[int, str, dict[str, Any]]] = []
        self.committed: dict[int, tuple[int, int, bytes]] = {}
        self.leaders: dict[int, int] = {}
        self.read_floors: dict[tuple[int, int], int] = {}
        for number in self.members.voters:
            self.add(number, started=started)

    # -- nodes

    def add(
        self,
        number: int,
        *,
        started: bool = True,
        records: Iterable[Record] = (),
        state: State | None = None,
        members: Members | None = None,
    ) -> Node:
        node = self.nodes[number] = Node(number, Store(records, state), self.latest, alive=True)
        node.core = self.build(node, self.context(node, members))
        if started:
            self.start(number)
        return node

    def context(self, node: Node, members: Members | None = None) -> CoreContext:
        number, incarnation = node.number, node.incarnation
        return CoreContext(
            node=number,
            group="g",
            members=members or self.members,
            stream=lambda label: SeededRng(self.seed, f"{number}/{incarnation}/{label}"),
            note=lambda event, **fields: self.notes.append((number, event, fields)),
            silent=self.silent,
        )

    def build(self, node: Node, context: CoreContext) -> RaftCore:
        return RaftCore(context, self.options, node.disk.recovered())

    def crash(self, number: int, keep: int = 0) -> None:
        super().crash(number, keep)
        node = self.nodes[number]
        node.reads, node.installs = [], 0

    def __getitem__(self, number: int) -> RaftCore:
        """Return the node's latest core, even if the node is down."""
        return self.nodes[number].core

    # -- one step

    def turn(self, number: int) -> None:
        """End the node's turn and execute the effects that need neither disk nor network."""
        self.end_turn(self.nodes[number])

    def execute_effects(self, node: Node, effects: Effects) -> None:
        number = node.number
        self.observe(number, effects)
        for entry in effects.apply:
            node.disk.state.apply(entry)
            facts = (entry.term, entry.kind, entry.payload)
            assert self.committed.setdefault(entry.index, facts) == facts, (
                f"state machine safety: node {number} applied another entry {entry.index}"
            )
        for reply in effects.reply:
            node.outcomes.setdefault(reply.request, []).append(reply.outcome)
            if isinstance(reply.outcome, ReadAt):
                floor = self.read_floors[(number, reply.request)]
                assert reply.outcome.index >= floor, (
                    f"linearizable reads: node {number} reads at {reply.outcome.index}, but before the read "
                    f"{floor} had been applied"
                )
        for request in effects.snapshot:
            if isinstance(request, SnapshotRead):
                node.reads.append(request)
            elif node.disk.stage(request.chunk):
                node.installs += 1
            else:
                node.core.snapshot_staged(self.now_ns)
        self.audit(number)

    def observe(self, number: int, effects: Effects) -> None:
        """Called with the effects of every turn."""

    def transmit(self, sender: int, peer: int, message: Any) -> None:
        decoded = self.codec.decode(self.codec.encode(message))
        assert decoded == message
        self.network.append(Packet(sender, peer, decoded))

    def schedule_sync(self, node: Node) -> None:
        """Leave the records unsynced until the test calls `sync`."""

    def sync(self, number: int, records: int | None = None) -> None:
        """Make the first `records` unsynced records durable; by default, all of them."""
        node = self.nodes[number]
        self.make_durable(node, node.disk.written if records is None else node.disk.synced + records)

    def deliver(self, packet: Packet) -> None:
        """Deliver one packet, if the link and the receiver are up."""
        self.receive(packet.receiver, packet.sender, packet.message)

    def receive(self, number: int, sender: int, message: Message) -> None:
        if number in self.nodes and (sender, number) not in self.cut:
            super().receive(number, sender, message)

    def wake(self, number: int) -> None:
        self.nodes[number].core.wake(self.now_ns)
        self.turn(number)

    def serve_snapshots(self, number: int) -> None:
        """Do the node's snapshot I/O: read requested chunks and install a staged snapshot."""
        node = self.nodes[number]
        reads, node.reads = node.reads, []
        for request in reads:
            node.core.snapshot_chunk(self.now_ns, request, node.disk.chunk(request))
            self.turn(number)
        if node.installs:
            node.installs = 0
            node.core.snapshot_installed(self.now_ns, node.disk.install())
            self.turn(number)

    def flush(self, number: int, compact: bool = True) -> None:
        """Make the state machine durable and optionally let the core compact its log."""
        node = self.nodes[number]
        node.disk.saved = node.disk.state.copy()
        if compact and not node.installs:
            node.core.compact(self.now_ns, node.disk.state.index)
            self.turn(number)

    # -- many steps

    def settle(self, disks: Iterable[int] | None = None, rounds: int = 10_000) -> None:
        """Deliver and sync until nothing is pending, without advancing time. If given, only `disks` sync."""
        for _ in range(rounds):
            progress = False
            while self.network:
                progress = True
                self.deliver(self.network.pop(0))
            for number in sorted(self.nodes) if disks is None else disks:
                node = self.nodes[number]
                if not node.alive:
                    continue
                if node.disk.unsynced:
                    progress = True
                    self.sync(number)
                if node.reads or node.installs:
                    progress = True
                    self.serve_snapshots(number)
            if not progress:
                return
        raise AssertionError("the cores never became idle")

    def run(self, duration_ns: int, until: Callable[[], bool] = lambda: False) -> bool:
        """Advance time with a reliable network and disks; return whether `until` became true."""
        end_ns = self.now_ns + duration_ns
        self.settle()
        while not until():
            due_ns = min((node.core.deadline_ns for node in self.nodes.values() if node.alive), default=NEVER)
            if due_ns > end_ns:
                self.now_ns = end_ns
                return until()
            self.now_ns = max(self.now_ns, due_ns)
            for number, node in sorted(self.nodes.items()):
                if node.alive and node.core.deadline_ns <= self.now_ns:
                    self.wake(number)
            self.settle()
        return True

    def run_until_leader(self, duration_ns: int) -> bool:
        """Advance time until a leader is elected; return whether one was."""
        return self.run(duration_ns, lambda: self.leader() != 0)

    def watch(self, number: int) -> None:
        """Toggle the node's liveness and notify all other running nodes."""
        assert self.silent is not None
        self.silent ^= {number}
        for other, node in self.nodes.items():
            if node.alive and other != number:
                node.core.node_changed(self.now_ns, number)
                self.turn(other)

    def partition(self, *sides: Collection[int]) -> None:
        """Allow messages only within each side. The nodes that are not listed form one more side."""
        super().partition(*sides, set(self.nodes).difference(*sides))

    def heal(self) -> None:
        self.cut = set()

    # -- requests

    def _request(self) -> int:
        self.requests += 1
        return self.requests

    def propose(self, number: int, payload: bytes = b"x") -> int:
        request = self._request()
        self[number].propose(self.now_ns, request, payload)
        self.turn(number)
        return request

    def read(self, number: int) -> int:
        request = self._request()
        self.read_floors[(number, request)] = max(self.committed, default=0)
        self[number].read(self.now_ns, request)
        self.turn(number)
        return request

    def administer(self, number: int, operation: Any) -> int:
        request = self._request()
        self[number].administer(self.now_ns, request, operation)
        self.turn(number)
        return request

    def outcome(self, number: int, request: int) -> Outcome | None:
        outcomes = self.nodes[number].outcomes.get(request, [])
        assert len(outcomes) <= 1, f"request {request} was answered twice: {outcomes}"
        return outcomes[0] if outcomes else None

    # -- looking

    def leader(self) -> int:
        """Return the leader with the highest term, or 0 if there is none."""
        best = 0
        for number, node in sorted(self.nodes.items()):
            if (
                node.alive
                and node.core.elections.role is LEADER
                and (not best or node.core.elections.term > self[best].elections.term)
            ):
                best = number
        return best

    def campaign(self, number: int) -> None:
        """Start an election on this node now."""
        self[number].elections.campaign(self.now_ns)
        self[number].sync_role(self.now_ns)
        self.turn(number)

    def elect(self, number: int) -> RaftCore:
        """Make this node the leader and let the cluster settle."""
        self.settle()
        core = self[number]
        for other, node in self.nodes.items():
            if other != number and node.alive:
                node.core.elections.leader_contact_ns = -(1 << 62)  # Bypass leader stickiness.
        if core.elections.role is not LEADER:
            core.elections.leader_contact_ns = -(1 << 62)
            self.campaign(number)
            self.settle()
        assert core.elections.role is LEADER, f"node {number} was not elected: {core.status()}"
        return core

    def log(self, number: int) -> list[tuple[int, bytes]]:
        """Return (term, payload) of every entry in the node's log."""
        return [(entry.term, entry.payload) for entry in self[number].log.entries]

    def audit(self, number: int) -> None:
        """Check election safety and leader completeness (figure 3)."""
        core = self[number]
        if core.elections.role is LEADER and self.leaders.get(core.elections.term) != number:
            assert core.elections.term not in self.leaders, (
                f"election safety: {self.leaders[core.elections.term]} and {number} in {core.elections.term}"
            )
            self.leaders[core.elections.term] = number
            for index, (term, kind, payload) in self.committed.items():
                if index > core.log.base:
                    held = core.log.entry(index) if index <= core.log.last else None
                    assert held == Entry(term, kind, payload), (
                        f"leader completeness: {number} leads {core.elections.term} without entry {index}"
                    )

    def check(self) -> None:
        """Run the deep check of every core and check log matching (figure 3)."""
        for node in self.nodes.values():
            if node.alive:
                node.core.deep_check()
        held: dict[tuple[int, int], tuple[int, bytes, int]] = {}
        for number in self.nodes:
            log = self[number].log
            previous_term = log.base_term
            for index in range(log.base + 1, log.last + 1):
                entry = log.entry(index)
                facts = (entry.kind, entry.payload, previous_term)
                same = held.setdefault((index, entry.term), facts)
                assert same == facts, f"log matching: two entries {index} of term {entry.term}"
                previous_term = entry.term


def records_of(term: int, terms: Iterable[int], vote: int = 0) -> list[Record]:
    """Return the WAL records of a replica in `term` whose log entries have the given terms."""
    entries = [Entry(entry_term, 0, f"{entry_term}".encode()) for entry_term in terms]
    return [
        hard_state_record(term, vote),
        *(entry_record(index, entry) for index, entry in enumerate(entries, 1)),
    ]


def encoded(members: Members) -> bytes:
    return encode_members(members)


def with_logs(
    logs: dict[int, list[int]],
    term: int,
    *,
    options: RaftOptions | None = None,
) -> Cluster:
    """Return a cluster whose replicas restart in `term` with uncommitted logs of the given terms."""
    cluster = Cluster(sorted(logs), options=options, started=False)
    for number, terms in logs.items():
        cluster.add(number, records=records_of(term, terms))
    return cluster


def sent(cluster: Cluster, kind: type, sender: int = 0, receiver: int = 0) -> list[Any]:
    """Return the undelivered messages of one type, filtered by sender and receiver (0 matches any)."""
    return [
        packet.message
        for packet in cluster.network
        if type(packet.message) is kind and sender in {0, packet.sender} and receiver in {0, packet.receiver}
    ]


def terms_of(cluster: Cluster, number: int) -> list[int]:
    return [term for term, _ in cluster.log(number)]
