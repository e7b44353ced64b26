"""The state machine of one CASPaxos replica. README.md maps the rules of the papers to methods."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from collections.abc import Collection as Nodes
from itertools import groupby
from typing import Any

from comity.protocols.paxos.acceptor_table import AcceptorTable
from comity.protocols.paxos.common import VIEW_KEY, SharedState, encode
from comity.protocols.paxos.messages import (
    Accept,
    Accepted,
    Answer,
    Answers,
    Ask,
    Asks,
    Conflict,
    Erase,
    Erased,
    Learn,
    Offer,
    Offered,
    Peek,
    Peeked,
    Prepare,
    Promised,
    Release,
    Released,
    Stale,
    Survey,
    Surveyed,
)
from comity.protocols.paxos.offers import Backlog, Offers
from comity.protocols.paxos.options import PaxosOptions
from comity.protocols.paxos.outbox import LearnTimer, Outbox, RequestHandler, answer_each
from comity.protocols.paxos.proposer_table import ProposerTable
from comity.protocols.paxos.reading import QuorumRead, Reads
from comity.protocols.paxos.reconfiguration import KeyMigration, Reconfigurer, WipeTimer
from comity.protocols.paxos.registers import decode_register
from comity.protocols.paxos.repairs import Repairs
from comity.protocols.paxos.slots import PendingOperation, Slot
from comity.protocols.paxos.tokens import merge_tokens
from comity.protocols.paxos.tombstone_gc import Collection, CollectTimer, SweepTimer, TombstoneCollector
from comity.replica import (
    CAUSAL,
    EVENTUAL,
    LINEARIZABLE,
    REASON_BUSY,
    REASON_NOT_LEADER,
    REASON_OVERLOADED,
    SEQUENTIAL,
    SESSION,
    Cells,
    CoreContext,
    Effects,
    KeyOperation,
    NodeId,
    Refused,
    RegisterSemantics,
    RequestId,
    Send,
    Unknown,
    View,
)
from comity.replica.registers import Handler, RegisterCore, unsupported_level

LEVELS = (LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL)
"""The supported consistency levels. Sequential and causal requests are served as linearizable."""

ResponseHandler = Callable[[int, NodeId, Iterable[Any]], None]
"""A response handler, called with (now_ns, sender, its consecutive responses of one type)."""


def handle_each(handler: Handler) -> ResponseHandler:
    """Make a `ResponseHandler` of a handler for one response."""

    def handle(now_ns: int, sender: NodeId, items: Iterable[Any]) -> None:
        for item in items:
            handler(now_ns, sender, item)

    return handle


class PaxosCore(RegisterCore):
    """A CASPaxos replica (Rystsov, "CASPaxos", 2018; Lamport, "Paxos Made Simple", 2001).

    The constructor raises `UnusableRecord` if its stored metadata is corrupt.
    """

    protocol = "paxos"
    join_tokens = staticmethod(merge_tokens)

    def __init__(
        self, context: CoreContext, options: PaxosOptions, cells: Cells, semantics: RegisterSemantics
    ) -> None:
        super().__init__(context, cells)
        self.options = options
        common = self.common = SharedState(context, options, self.disk, self.report)
        self.quorums = common.quorums
        answerers: dict[type, RequestHandler] = {}
        self.acceptors = AcceptorTable(common)
        self.outbox = Outbox(common, self.effects, answerers)
        self.collector = TombstoneCollector(common, self.acceptors, self.outbox)
        self.reconfigurer = Reconfigurer(common, self.outbox)
        self.offers = Offers(self.acceptors, self.outbox)
        self.proposers = ProposerTable(
            common, self.acceptors, self.outbox, self.collector, self.reconfigurer, self.offers, semantics
        )
        self.reads = Reads(self.proposers)
        self.repairs = Repairs(self.proposers)
        self.lost_peers: set[NodeId] = set()
        """The peers that have sent no request since they were reported to have exited."""
        self.highest_peer_epoch = 0
        """The highest epoch seen from a peer that was ahead of this replica's view."""
        answerers |= {
            Prepare: answer_each(self.acceptors.prepare),
            Accept: self.acceptors.accept,
            Peek: answer_each(self.acceptors.peek),
            Learn: answer_each(self.acceptors.learn),
            Release: answer_each(self.proposers.on_release),
            Erase: answer_each(self.acceptors.erase),
            Survey: answer_each(self.acceptors.survey),
            Offer: answer_each(self.repairs.on_offer),
        }
        self.response_handlers: dict[type, ResponseHandler] = {
            Promised: self.proposers.on_promised,
            Accepted: self.proposers.on_accepted,
            Conflict: handle_each(self.proposers.on_conflict),
            Peeked: handle_each(self.reads.on_peeked),
            Released: handle_each(self.collector.on_released),
            Erased: handle_each(self.collector.on_erased),
            Surveyed: handle_each(self.reconfigurer.on_surveyed),
            Offered: handle_each(self.offers.on_offered),
        }
        self.timer_handlers: dict[type, Callable[[int, Any], None]] = {
            Slot: self.proposers.on_timer,
            QuorumRead: self.reads.on_timer,
            Backlog: self.offers.on_timer,
            Collection: self.collector.on_timer,
            KeyMigration: self.reconfigurer.on_timer,
            LearnTimer: self.outbox.flush_chosen,
            SweepTimer: self.collector.sweep,
            CollectTimer: self.collect_due_tombstones,
            WipeTimer: self.wipe_old_registers,
        }

    # -- lifecycle

    def start(self, now_ns: int) -> None:
        """Adopt the given view or resume the stored one, and reserve a block of ballots."""
        epoch = self.quorums.view.epoch
        self.report.remember(
            "start", now_ns, epoch, self.common.counter.value, self.acceptors.erased_ballot_floor
        )
        if self.context.view.epoch > epoch:
            self.view(now_ns, self.context.view)
        elif epoch:
            self.wipe_old_registers(now_ns, self.reconfigurer.wipe_timer)
            self.begin_migration(now_ns)
            self.collector.start_sweep(now_ns)
            self.offers.restart(now_ns)
        self.common.reserve_ballots()

    def wake(self, now_ns: int) -> None:
        """Handle the timers that have expired."""
        for timed in self.common.timers.due(now_ns):
            self.timer_handlers[type(timed)](now_ns, timed)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest timer deadline."""
        return self.common.timers.next_ns

    def take(self, now_ns: int) -> Effects:
        """Start the pending rounds and reads, batch the messages per peer, and return the turn's effects."""
        self.start_ready_work(now_ns)
        # The local acceptor's responses count at once only while nothing awaits an fsync.
        while self.outbox.local_responses and self.outbox.local_state_durable():
            answers, self.outbox.local_responses = self.outbox.local_responses, []
            self.on_answers(now_ns, self.node, answers)
            self.start_ready_work(now_ns)
        self.common.reserve_ballots()
        self.outbox.flush(now_ns, self.acceptors.erased_ballot_floor)
        self.disk.close_turn()
        if self.outbox.local_responses:
            self.outbox.hold_local_responses()
        if self.common.rtt.has_new_sample:
            self.common.rtt.invalidate()
        return super().take(now_ns)

    def start_ready_work(self, now_ns: int) -> None:
        """Start the pending migrations of keys into a new view, the queued quorum reads, and the Paxos rounds
        that are ready.
        """
        if self.reconfigurer.migration is not None:
            for key in self.reconfigurer.next_keys(self.reconfigurer.migration):
                self.reads.add(now_ns, key, PendingOperation(0, None))
            if self.reconfigurer.is_migration_complete(self.reconfigurer.migration):
                self.reconfigurer.finish_migration()
        if self.repairs.received:
            self.repairs.start(now_ns)
        self.reads.begin(now_ns)
        self.proposers.start_ready_rounds(now_ns)

    @property
    def busy(self) -> bool:
        """Whether there are effects to return, or work to do at the end of the turn."""
        outbox, move = self.outbox, self.reconfigurer.migration
        return bool(
            self.disk.dirty
            or self.proposers.ready_slots
            or self.reads.new_reads
            or outbox.local_responses
            or outbox.broadcasts
            or outbox.requests
            or outbox.responses
            or self.effects
            or (self.repairs.received and not self.repairs.is_running)
            or (
                move is not None
                and (self.reconfigurer.is_migration_complete(move) or self.reconfigurer.can_start_keys(move))
            )
        )

    def persisted(self, now_ns: int, writes: int) -> None:
        """Record that the first `writes` disk writes are durable, and deliver the local acceptor's responses
        that waited for them.
        """
        self.disk.persisted(writes)
        self.common.counter.persisted(writes)
        for answers in self.outbox.durable_local_responses():
            self.on_answers(now_ns, self.node, answers)

    # -- clients

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Queue a write for the key's next round, or start a read by the cheapest path its level allows."""
        pendings = self.proposers.pending_operations
        if refusal := self.rejection(operation):
            self.reply(request, refusal)
        elif not operation.writes and (answered := self.reads.read_locally(operation)):
            self.reply(request, answered)
        elif len(pendings) >= self.options.max_waiting:
            self.report.count("refused")
            detail = f"{len(pendings)} requests are already pending on this node"
            self.reply(request, Refused(REASON_OVERLOADED, detail))
        else:
            pending = pendings[request] = PendingOperation(request, operation)
            if operation.writes:
                self.proposers.enqueue(now_ns, operation.key, pending)
            else:
                self.reads.add(now_ns, operation.key, pending)

    def rejection(self, operation: KeyOperation) -> Refused | None:
        """Return the rejection for an operation that this replica cannot run, or None."""
        if self.node not in self.quorums.voters:
            return self.not_a_replica()
        if self.quorums.wiping_epoch:
            return Refused(REASON_BUSY, "this replica is still joining the keyspace")
        return None if operation.level in LEVELS else unsupported_level("paxos", operation.level, LEVELS)

    def not_a_replica(self) -> Refused:
        """Return a rejection that redirects the client to the nodes that have a replica."""
        nodes = self.quorums.view.nodes
        others = ", ".join(map(str, nodes)) or "none yet"
        detail = f"node {self.node} does not replicate this keyspace; nodes with a replica: {others}"
        return Refused(REASON_NOT_LEADER, detail, nodes[0] if nodes else 0)

    def abandon(self, now_ns: int, request: RequestId) -> Refused | Unknown:
        """Cancel a timed-out request. Return `Refused` only if no acceptor can have accepted it."""
        pending = self.proposers.pending_operations.pop(request, None)
        if pending is None:
            return Unknown("this replica has no record of the request")
        pending.abandoned = True
        if self.may_have_happened(pending):
            return Unknown("the write was proposed, but no quorum of replicas responded in time")
        return Refused(REASON_BUSY, "no quorum of replicas responded in time")

    def may_have_happened(self, pending: PendingOperation) -> bool:
        """Return True if an abandoned operation may have taken effect, or still may."""
        return self.proposers.may_be_accepted(pending)

    # -- peers

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Check the epoch of a peer's message, then dispatch each item in it."""
        kind = type(message)
        if kind is Stale:
            self.on_stale(sender, message)
        elif kind is not Asks and kind is not Answers:
            self.report.drop(sender, message, "not a message of paxos")
        elif sender == self.node or sender < 1:
            self.report.drop(sender, message, "impossible sender")
        elif (later := self.compare_epochs(message.epoch)) < 0:
            self.report.count("stale")
            if kind is Asks:
                self.effects.send.append(Send(sender, Stale(self.quorums.view.epoch)))
        elif later > 0:
            self.highest_peer_epoch = max(self.highest_peer_epoch, message.epoch)
            self.report.count("too_new")
            self.early.keep(sender, message)
        elif sender not in self.quorums.voters:
            self.report.drop(sender, message, "not in the view")
        elif self.quorums.active and self.common.observe_counter(sender, message, message.floor):
            self.acceptors.raise_floor(message.floor)
            if kind is Asks:
                self.on_asks(sender, message)
            else:
                if message.sent_ns:
                    self.common.rtt.add_sample(sender, now_ns - message.sent_ns)
                self.on_answers(now_ns, sender, message.items)

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """Offer all registers to the other peers, because only `peer` knew who has missed its writes."""
        if peer in self.quorums.peers and peer not in self.lost_peers:
            self.lost_peers.add(peer)
            self.offers.scan_for(now_ns, self.quorums.voters_except((self.node, peer)))

    def on_answers(self, now_ns: int, sender: NodeId, answers: list[Answer]) -> None:
        """Handle a batch of responses from an acceptor, in order."""
        for kind, run in groupby(answers, type):
            self.response_handlers[kind](now_ns, sender, run)

    def on_asks(self, sender: NodeId, message: Asks) -> None:
        """Handle a batch of requests from a proposer."""
        self.lost_peers.discard(sender)
        outbox = self.outbox
        if message.sent_ns:
            outbox.echo_ns.setdefault(sender, message.sent_ns)
        if answers := outbox.answers_to(sender, self.until_turn_is_full(message.items)):
            outbox.responses.setdefault(sender, []).extend(answers)

    def until_turn_is_full(self, items: list[Ask]) -> Iterator[Ask]:
        """Yield requests until handling them has used up the turn's limit on storage bytes."""
        cells = self.disk.cells
        for item in items:
            if cells.full:
                self.report.count("put_off")  # The proposer will retry the remaining requests.
                return
            yield item

    def compare_epochs(self, epoch: int) -> int:
        """Return a negative number, zero or a positive number for an older, the current or a newer epoch.

        Older epochs must be rejected, because their quorums need not intersect the current ones.
        """
        return epoch - self.quorums.view.epoch

    def on_stale(self, sender: NodeId, message: Stale) -> None:
        """Record that a peer is in a newer view than this replica."""
        if message.epoch > self.quorums.view.epoch:
            self.highest_peer_epoch = max(self.highest_peer_epoch, message.epoch)
            self.context.note("paxos.behind", sender=sender, epoch=message.epoch)

    # -- views

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a newer view from the metadata group, and persist it, because its epoch is a
        fencing token.
        """
        quorums = self.quorums
        if view.epoch <= quorums.view.epoch:
            return
        self.report.remember("view", now_ns, view.epoch, view.nodes, view.outgoing)
        quorums.adopt(view)
        self.disk.put(VIEW_KEY, encode(view))
        self.common.rtt.table.retain_only(quorums.peers)
        self.common.rtt.invalidate()
        self.outbox.drop()
        self.reconfigurer.migration = None
        if self.is_joining(view):
            self.reconfigurer.mark_for_wipe()
        self.wipe_old_registers(now_ns, self.reconfigurer.wipe_timer)
        if self.node not in quorums.voters:
            self.fail_pending_after_removal()
        for collection in list(self.collector.collections.values()):
            self.collector.end(now_ns, collection)
        self.proposers.on_view_change()
        self.reads.on_view_change(now_ns)
        self.repairs.on_view_change()
        self.offers.restart(now_ns)
        self.begin_migration(now_ns)
        self.hear_early(now_ns, view.epoch)

    def is_joining(self, view: View) -> bool:
        """Return True if `view` adds this node to the group."""
        return self.node in view.nodes and bool(view.outgoing) and self.node not in view.outgoing

    def fail_pending_after_removal(self) -> None:
        """Fail all pending operations, because this node was removed from the view."""
        for pending in list(self.proposers.pending_operations.values()):
            exposed = self.proposers.may_be_accepted(pending)
            pending.abandoned = True
            outcome = Unknown("this replica left the keyspace") if exposed else self.not_a_replica()
            self.proposers.reply(pending, outcome)

    def wipe_old_registers(self, now_ns: int, timer: WipeTimer) -> None:
        """Delete a batch of the registers left from an earlier membership. Once none remain, this replica
        starts to serve.
        """
        if self.quorums.wiping_epoch and self.reconfigurer.wipe_old_registers(now_ns):
            self.collector.tombstones.clear()
            self.acceptors.known_chosen.clear()
            self.begin_migration(now_ns)

    def begin_migration(self, now_ns: int) -> None:
        """Start migrating this replica's registers into the current view, if that is still needed."""
        if self.reconfigurer.settled < self.quorums.view.epoch and self.quorums.active:
            self.collector.start_sweep(now_ns)
            self.reconfigurer.begin(now_ns)

    @property
    def current(self) -> View:
        """The replica's current view."""
        return self.quorums.view

    @property
    def settled(self) -> int:
        """The highest epoch for which this replica has finished migrating its registers."""
        return self.reconfigurer.settled

    def collect_due_tombstones(self, now_ns: int, timer: CollectTimer) -> None:
        """Start collecting the tombstones whose delay has expired."""
        for key in self.collector.pop_due_keys(now_ns):
            self.proposers.schedule_tombstone_round(now_ns, key)

    def take_late_collections(self) -> int | None:
        """Return the number of tombstones collected since the last call, or None unless it is behind."""
        return self.collector.take_late_collections()

    # -- introspection

    def client_value(self, cell: bytes) -> bytes | None:
        """Return the client value in the encoded acceptor state `cell`: the one last accepted, whether chosen
        or not.
        """
        return decode_register(self.acceptors.decode_state(cell).value).value

    @property
    def listable(self) -> bool:
        """Whether keys may be listed here: this node is in the view and has no registers of an earlier
        membership.
        """
        return self.quorums.active

    def version(self, cell: bytes) -> tuple[int, int]:
        """Return the last accepted ballot in the encoded acceptor state `cell`."""
        return self.acceptors.decode_state(cell).accepted

    def is_read_quorum(self, nodes: Nodes[NodeId]) -> bool:
        """Return True if `nodes` is a quorum, and therefore intersects every other quorum."""
        return self.quorums.has_quorum(nodes)

    @property
    def is_catching_up(self) -> bool:
        """Whether this replica has ballots left to offer, or registers left to repair."""
        return self.repairs.is_running or not all(each.is_empty for each in self.offers.backlogs.values())

    def flaw(self) -> str:
        """Describe a violated invariant of this replica, or return ""."""
        return (
            self.outbox.find_violation()
            or self.collector.find_violation()
            or self.reconfigurer.find_violation()
            or self.proposers.find_violation()
        )

    def status(self) -> Mapping[str, Any]:
        """Return the replica's role, view, queue lengths and counters for status reports."""
        counts, proposers = self.report.counts, self.proposers
        rounds = counts.get("rounds", 0)
        view = self.quorums.view
        role = "replica" if self.quorums.active else "joining" if self.quorums.wiping_epoch else "spare"
        return {
            "role": role,
            "ballot": self.common.counter.value,
            "leader": 0,
            "epoch": view.epoch,
            "members": {"nodes": list(view.nodes), "outgoing": list(view.outgoing)},
            "settled": self.settled,
            "behind": self.highest_peer_epoch,
            "moved": self.reconfigurer.migrated_key_count,
            "keys": len(self.disk.cells),
            "round_trip_ns": self.common.rtt.estimate()[0],
            "floor": self.acceptors.erased_ballot_floor,
            "waiting": len(proposers.pending_operations),
            "keys_waiting": len(proposers.slots),
            "reading": len(self.reads.inflight),
            "rounds": rounds,
            "one_round_trip_share": round(counts.get("one_round_trip", 0) / rounds, 4) if rounds else 0.0,
            "cached": len(proposers.promise_cache),
            "conflicts": counts.get("conflicts", 0),
            "backoffs": counts.get("backoffs", 0),
            "tombstones": len(self.collector.tombstones) + len(self.collector.collections),
            "counts": dict(sorted(counts.items())),
            "dropped": dict(sorted(self.report.dropped.items())),
        }
