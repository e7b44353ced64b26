"""A log on this node: its core, its state machine, and the requests of this node's clients.

Writes travel as batches. A batch is encoded once by the node whose clients sent the commands, named
by (node, incarnation, sequence), and proposed by whoever leads. Every node answers its own clients
from its own apply of the entry that holds the batch, so a batch may be sent as often as needed: the
state machine applies it once, in order. What is not known at a command's deadline is reported as
what it is: refused if it certainly never reached a log, indeterminate otherwise.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from comity.node.clients.command_info import LOG, READ
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.clients.manager import ClientManager
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.eviction import Eviction
from comity.node.groups.log.reads import ReadPipeline
from comity.node.groups.log.tracing import EntryTracer
from comity.node.groups.log.writes import WritePipeline
from comity.node.groups.peers import Peers
from comity.node.runtime import messages
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, NO_MEMBER, NO_QUORUM, OVERLOADED
from comity.node.runtime.timers import TimerId
from comity.replica import (
    NEVER,
    Committed,
    Core,
    EntryKind,
    Operation,
    Outcome,
    Protocol,
    Record,
    SnapshotRead,
    SnapshotWrite,
    TransferLeadership,
    View,
)
from comity.store.change_feed import UNWATCHED
from comity.store.lock_checks import is_blocked
from comity.store.scan import MAX_EXACT_COUNT
from comity.store.state_machine import StateMachine

COMMAND_BYTES = 128
"""Could have been applied in the time that a command takes."""
LAGS_BYTES = 16 << 10
SETTLE_NS = 100 * MILLISECOND_NS
"""So often is looked whether transactions were left undecided."""
PUT_OFF_TURNS = 2
"""How often in a row applying is put off, at most."""


class LogReplica(LogReplicaBase):
    """The requests of one keyspace on this node, from its connections to its core and back."""

    combines_batches = True
    """Whether one log entry may hold several batches of commands."""

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        peers: Peers,
        jobs: StorageJobs,
        number: int,
        name: str,
        protocol: Protocol,
        core: Core,
        machine: StateMachine,
    ) -> None:
        super().__init__(context, number, name, protocol)
        self.bounds = context.bounds
        self.peers = peers
        self.jobs = jobs
        self.core = core
        self.machine = machine
        self.entries = EntryTracer(self)
        self.followed = self.entries.followed
        self.writes = WritePipeline(self, clients, self.entries, self.combines_batches)
        self.reads = ReadPipeline(self, clients, jobs.disk)
        self.clients = clients
        self.eviction = Eviction(self)
        self.committed: deque[Committed] = deque()
        self.committed_bytes = 0
        self._turns_put_off = 0
        self._rests = False
        self._settled_ns = 0
        self._faults = 0

    # -- commands

    @property
    def locking(self) -> bool:  # type: ignore[override]
        """Whether keys are locked."""
        return bool(self.machine.context.txns)

    def blocks(self, args: list[bytes]) -> bool:
        """Whether a command has to wait for a key that is locked."""
        return is_blocked(self.machine.context.txns, args)

    def take(self, run: CommandGroup) -> None:
        """Carry out commands: writes in the next batch, reads in the next round, or at once."""
        self.commands += run.count
        carrier = self.reads if run.mode == READ else self.writes
        carrier.take(run)
        if not carrier.held:  # Else whatever they wait for ends in a turn.
            self.context.stirred[self.key] = None

    def joins(self, connection: Connection, kind: int) -> bool:
        """Writes join writes, and reads those for which no round has begun."""
        if kind == READ:
            return connection.reading is not None
        return connection.mode == LOG and not self.writes.recalled

    def refusal(self) -> bytes | None:
        """No member, or too much waits already."""
        node, members = self.context.node, self.core.members
        if not members.votes(node) and node not in members.learners:
            # Also where a leader is known: it would do the command, and this node never hear of it.
            return HELD if self.number else NO_MEMBER
        if not self.leader and self.peers.removed:
            return NO_MEMBER
        bounds = self.bounds
        if (
            self.writes.waiting >= bounds.commands_waiting
            or self.writes.waiting_bytes >= bounds.waiting_bytes
            or len(self.reads.waiting) >= bounds.commands_waiting
        ):
            return OVERLOADED
        return None

    @property
    def sealed(self) -> bool:
        """It was sealed, and this node does not know yet who has its keys now."""
        return self.machine.frozen_version > self.context.version

    def watch(self, serves: bool) -> None:
        """Have what happens to its keys be told to clients, or not while it is only being given them."""
        self.machine.watch(self.context.changes if serves else UNWATCHED)

    def recall(self) -> None:
        """Others may have the keys now: put back what is not on its way yet."""
        self.writes.recall()
        self.reads.recall()
        self.context.stirred[self.key] = None

    def overfull(self) -> bytes | None:
        """It has as much as it may, and lets go of nothing."""
        return self.eviction.refusal()

    def size(self) -> int:
        """About how many bytes its keys take."""
        return self.eviction.size

    def weight(self, key: bytes) -> int:
        """As MEMORY USAGE has it."""
        (told,) = self.machine.read([[b"MEMORY", b"USAGE", key]], 2)
        return int(told[1:-2]) if told[:1] == b":" else 0

    def seen_by(self, connection: Connection) -> None:
        """The session has seen everything that is applied here."""
        seen = connection.tokens.get(self.number, b"")
        connection.tokens[self.number] = max(seen, self.machine.applied.to_bytes(8, "big"))

    # -- the turn

    def push(self, now_ns: int) -> None:
        """Hand what has gathered to the core or to the leader; called each turn before `take`."""
        leader = self.core.leader
        if leader != self.leader:
            self._leader_changed(leader)
        if self.eviction.budget is not None and leader == self.context.node:
            self.eviction.consider()
        self.writes.push(now_ns, leader)
        self.reads.ask(now_ns)

    def _leader_changed(self, leader: int) -> None:
        if leader:
            self.context.note("keyspace has a leader", keyspace=self.name, leader=leader)
        elif self.leader:
            self.context.metrics.leaders_lost += 1
            planned = {"planned": True} if getattr(self.core, "transferring", False) else {}
            self.context.note("keyspace has no leader", keyspace=self.name, lost=self.leader, **planned)
            self.context.changes.invalidate_all()  # Nobody knows how long it hears of none.
        self.leader = leader
        self.writes.leader_changed()
        self.reads.blocked_ns = 0
        self.reads.release()

    # -- apply

    def commit(self, entries: Sequence[Committed]) -> None:
        """Entries to be applied, in order."""
        self.committed.extend(entries)
        for entry in entries:
            self.committed_bytes += len(entry.payload)
        if self.followed:
            self.entries.committed(entries[-1].index)

    @property
    def lags(self) -> bool:  # type: ignore[override]
        """Whether so much is left to apply that its clients would wait long."""
        return self.installing or self.committed_bytes > LAGS_BYTES

    def put_off(self) -> bool:
        """Whether applying takes so long that what this turn has for others should leave first."""
        if self.committed_bytes < self.bounds.apply_later_bytes or self._turns_put_off >= PUT_OFF_TURNS:
            return False
        self._turns_put_off += 1
        return True

    def apply(self, now_ns: int, most: int) -> bool:
        """Apply what is committed, so many bytes a turn; True when some is left that need not wait for the
        engine to take over what was applied before."""
        self._rests = False
        if self.installing or not (self.committed or self.reads.at):
            return False
        unneeded = self.arriving and self.oldest_ns() == NEVER
        self._rests = unneeded and not self.context.leisure.take(now_ns)
        if self._rests:
            return False
        machine = self.machine
        jobs = self.jobs
        self._turns_put_off = 0
        changes, tails = machine.changes, self.context.tails
        size = 0
        while self.committed and size < most and not jobs.full:
            entry = self.committed.popleft()
            size += len(entry.payload)
            self.committed_bytes -= len(entry.payload)
            if tails.wanted:
                tails.keep(self.number, machine.applied_term, entry)
            if entry.kind == EntryKind.COMMAND:
                self.carry_out(entry)
                if changes.enabled:
                    changes.publish()
                size += machine.generated_bytes + machine.visited_bytes + COMMAND_BYTES * machine.executed
                jobs.applied(len(entry.payload) + machine.generated_bytes)
            elif entry.kind == EntryKind.MEMBERS:
                machine.advance(entry.index, entry.term, entry.payload)
                jobs.applied(0)
                self.peers.members_changed()
            else:
                machine.advance(entry.index, entry.term)
                jobs.applied(0)
        if self.followed:
            self.entries.applied(machine.applied)
        if machine.faults > self._faults:
            self._faults = machine.faults
            self.context.note("command failed", group=self.name, fault=machine.fault)
        if self.reads.at:
            self.reads.release()
        ledger = machine.context.txns
        if ledger.released:
            ledger.released = False
            self.context.unlocked = True
            self.context.timers.invalidate(TimerId.TRANSACTIONS)
            self.clients.held.release()
        return bool(self.committed) and not jobs.full

    def carry_out(self, entry: Committed) -> None:
        """Apply an entry with commands, and answer those of this node's clients."""
        for answer in self.machine.apply(entry.index, entry.term, entry.payload):
            self.writes.answer(answer.sequence, answer.replies)

    def snapshot(self, request: SnapshotRead | SnapshotWrite) -> None:
        """Off the loop."""
        self.jobs.snapshot(self, request)

    def journaled(self, records: Sequence[Record]) -> None:
        """Note when what is followed leaves for the disk."""
        self.entries.written(records)

    def installed(self, index: int, now_ns: int, replaces: bool = False) -> None:
        """A snapshot replaced the state machine: what the batches inside it were answered is not known."""
        self.installing = False
        kept = () if replaces else (entry for entry in self.committed if entry.index > index)
        self.committed = deque(kept)
        self.committed_bytes = sum(len(entry.payload) for entry in self.committed)
        self.core.snapshot_installed(now_ns, index)
        last = self.machine.last_sequence(self.context.node, self.context.incarnation)
        self.writes.installed(last, replaces)
        if replaces:
            self.reads.history_replaced()
            self.clients.uncover()
        self.machine.invalidate_migrations()
        self.context.tails.drop(self.number)
        self.context.changes.invalidate_all()
        self.peers.members_changed()
        if self.reads.at:
            self.reads.release()

    # -- time

    def deadline_ns(self) -> int:
        """When something of this log wants attention at the latest."""
        writes, reads = self.writes, self.reads
        deadline = min(self.core.deadline_ns, writes.gathering.until_ns, reads.gathering.until_ns)
        if self._rests:
            deadline = min(deadline, self.context.leisure.until_ns)
        if writes.pending or writes.waiting or reads.any:
            oldest_ns = self.oldest_ns() + self.bounds.request_deadline_ns
            deadline = min(deadline, oldest_ns, reads.deadline_ns(), writes.deadline_ns())
        if self.leader == self.context.node:
            if self.machine.context.txns.has_pending:
                deadline = min(deadline, self._settled_ns + SETTLE_NS)
            due = self.machine.next_expiry_ms()
            if due is not None and writes.tick_index <= self.machine.applied:
                wait_ns = max(due - self.context.wall_ms, 1) * MILLISECOND_NS
                deadline = min(deadline, self.context.now_ns + wait_ns)
        return deadline

    def oldest_ns(self) -> int:
        """When the first command arrived that is not answered; NEVER for none."""
        return min(self.writes.oldest_ns(), self.reads.oldest_ns())

    def wake(self, now_ns: int) -> None:
        """A deadline of this log has come."""
        if self.core.deadline_ns <= now_ns:
            self.core.wake(now_ns)
        if now_ns >= self._settled_ns + SETTLE_NS:
            self._settled_ns = now_ns
            if self.leader == self.context.node and self.machine.context.txns.has_pending:
                self.context.undecided[self.number] = None
                self.context.timers.invalidate(TimerId.TRANSACTIONS)
        self.reads.ask_again(now_ns)
        limit_ns = now_ns - self.bounds.request_deadline_ns
        if self.oldest_ns() <= limit_ns:
            self._expire(limit_ns)

    def give_up(self) -> None:
        """The keyspace is no more on this node: whoever waits is told what is known."""
        self._expire(self.context.now_ns)

    def _expire(self, limit_ns: int) -> None:
        """Give up on what arrived until then, each with what is known of it."""
        self.writes.expire(limit_ns)
        self.reads.expire(limit_ns, NO_QUORUM)

    # -- other nodes

    def on_message(self, peer: int, kind: int, body: bytes | memoryview) -> bool:
        """Batches of another node's clients, or that it does not take those of this one's."""
        if kind == messages.KIND_FORWARD:
            self.writes.on_forward(peer, body)
        elif kind == messages.KIND_DECLINE:
            self.writes.on_decline(peer, body)
        elif kind == messages.KIND_TRACED:
            self.entries.on_traced(body)
            return True
        else:
            return False
        self.context.stirred[self.key] = None
        return True

    def link_up(self, peer: int) -> None:
        """A link to a peer works again: what was sent over it before may be lost."""
        if peer == self.leader:
            self.writes.send_again()
            self.context.stirred[self.key] = None

    def administer(self, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Ask the core for a change of members or of the leader."""

        def told(outcome: Outcome) -> None:
            self.administering -= 1
            done(outcome)

        self.administering += 1
        request = self.context.request()
        self.asked[request] = told
        self.core.administer(self.context.now_ns, request, operation)
        self.context.stirred[self.key] = None

    def hand_over(self) -> None:
        """Give leadership to whoever can take it."""
        if self.leads and self.can_hand_over:
            self.administer(TransferLeadership(), _ignore)

    @property
    def follows(self) -> bool:
        """Whether it is sent the log."""
        return self.context.node in self.core.members.everyone()

    # -- the state and the log below it

    def compact(self, now_ns: int) -> None:
        """Flushed state survives a crash now: the log may be compacted up to there."""
        self.machine.synced()
        if self.machine.durable > self.core.compaction_index():
            self.core.compact(now_ns, self.machine.durable)
            self.context.stirred[self.key] = None

    def compaction_index(self) -> int:
        """The highest index dropped from the log."""
        return self.core.compaction_index()

    def checkpoint(self) -> Sequence[Record]:
        """The core's hard state and compaction point."""
        return self.core.checkpoint()

    def copied(self, most_bytes: int) -> Sequence[Record]:
        """Its entries, unless a snapshot is about to take their place."""
        entries = self.core.entries  # A core that predates this method may keep its log under the name.
        return entries(most_bytes) if callable(entries) and not self.installing else ()

    # -- who

    @property
    def leads(self) -> bool:
        """Whether this node leads."""
        return self.core.leader == self.context.node

    @property
    def idle(self) -> bool:
        """Whether no batch of this node's clients is unanswered."""
        return not self.writes.pending

    def health(self) -> str:
        """Why this keyspace cannot be served now, "" when it can."""
        if not self.core.members.voters:
            own = self.peers.addresses()[self.context.node]
            where = f"{own['peer'] or 'PEER_HOST:PORT'} {own['redis']}".strip()
            return (
                "is waiting for this node to be added to the cluster: comity member add "
                f"{self.context.node} {where}"
            )
        if not self.core.leader:
            return "has no leader known to this node"
        return "is installing a snapshot" if self.installing else ""

    @property
    def view(self) -> View | None:
        """The view in force, of a protocol that has one."""
        return getattr(self.core, "current", None) if self.viewed else None

    def count_keys(self, most: int = MAX_EXACT_COUNT) -> tuple[int | None, bool]:
        """(how many keys the replica here has, whether that is exact)."""
        return self.machine.stats()["keys"], True

    def digest(self) -> tuple[int, bytes]:
        """(applied index, digest of the whole state)."""
        return self.machine.applied, self.machine.digest()

    # -- looking inside

    def status(self) -> dict[str, Any]:
        """For /status."""
        machine = self.machine
        return {
            "protocol": self.protocol.name,
            "members": {"voters": list(self.core.members.voters)},
            **self.core.status(),
            "applied": machine.applied,
            "durable": machine.durable,
            "pending_batches": len(self.writes.pending),
            "waiting_commands": self.writes.waiting,
            "waiting_reads": len(self.reads.waiting),
            "installing": self.installing,
        }

    def check(self) -> None:
        """Audit the core and this group's own bookkeeping."""
        self.core.check()
        assert not self.machine.faults, f"a command failed: {self.machine.fault}"
        self.writes.check()
        assert self.committed_bytes == sum(len(entry.payload) for entry in self.committed), (
            f"{self.committed_bytes} committed bytes are not what waits to be applied"
        )


def _ignore(outcome: Outcome) -> None:
    """Nobody waits for this outcome."""
