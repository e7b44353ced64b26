"""The replica and coordinator logic of quorum replication. README.md maps each rule to its method.

Linearizable (Attiya, Bar-Noy, Dolev 1995; multi-writer: Lynch & Shvartsman 1997): a write queries a read
quorum for the highest tag, then stores the value under a higher tag on a write quorum. A read queries a read
quorum, and makes sure that the newest copy is on a write quorum before it replies.

Session and eventual (Dynamo 2007): a write is tagged with a local hybrid timestamp above everything its
session has seen, and a read returns the newest of R copies. A session read also overlaps every write quorum
and writes back when needed. Everything a session has seen is therefore on a write quorum, and a single
timestamp suffices as the session token, even if the session moves to another node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from typing import Any

import msgspec

from comity.protocols.quorum.anti_entropy import AntiEntropy
from comity.protocols.quorum.arithmetic import SIBLINGS, Quorums, override_error, quorum_promise
from comity.protocols.quorum.handoff import Handoff
from comity.protocols.quorum.hints import Hints
from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.messages import (
    MAX_ITEMS,
    Agreed,
    Answer,
    Ask,
    Compare,
    Differ,
    Listing,
    Missing,
    Ping,
    Pong,
    Push,
    Pushed,
    Stale,
    Store,
    Turn,
)
from comity.protocols.quorum.options import QuorumOptions
from comity.protocols.quorum.outbox import MessageOutbox
from comity.protocols.quorum.phases import NOT_STARTED, PendingOperation, Phase, Phases, RequiredQuorum
from comity.protocols.quorum.placement import Placement
from comity.protocols.quorum.repairs import Repair, Repairs
from comity.protocols.quorum.timestamps import TimestampAllocator
from comity.protocols.quorum.versions import EMPTY_COPY, MAX_STAMP, Copy, Siblings, decode_copy, encode_copy
from comity.replica import (
    EVENTUAL,
    LINEARIZABLE,
    NEVER,
    REASON_BUSY,
    REASON_INVALID,
    REASON_OVERLOADED,
    SESSION,
    Answered,
    Cells,
    CoreContext,
    Effects,
    KeyOperation,
    NodeId,
    Refused,
    RegisterSemantics,
    RequestId,
    Unknown,
    UnusableRecord,
    View,
)
from comity.replica.registers import CLIENT, Handler, RegisterCore

VIEW_KEY = b"q-view"
"""The storage key of the adopted view."""
TOKEN_BYTES = 8
"""The length of a session token, which is one big-endian timestamp."""
MAX_CACHED_REJECTIONS = 256
BACKLOG_KEYS, BACKLOG_SPEEDUP = 250, 100
"""A pass that collects at least `BACKLOG_KEYS` tombstones divides the delay of the next by
`BACKLOG_SPEEDUP`.
"""
STRIP_VALUES_ABOVE_BYTES = 512
"""Values are stripped from the response to a tags-only query only above this size. For a smaller copy,
stripping them costs more than sending them.
"""
NOT_ATOMIC = Refused(
    REASON_INVALID,
    "this is a read-modify-write command, which a quorum keyspace cannot run atomically; use raft, paxos, "
    "chain or primary-backup",
)


class QuorumCore(RegisterCore):
    """One replica of a quorum keyspace. Serves its local copies and coordinates its clients' operations.

    The constructor raises `UnusableRecord` if the stored state cannot be decoded.
    """

    protocol = "quorum"

    def __init__(
        self, context: CoreContext, options: QuorumOptions, cells: Cells, semantics: RegisterSemantics
    ) -> None:
        super().__init__(context, cells)
        self.options = options
        self.semantics = semantics
        self.placement = Placement(self.recovered_view(), options.n, options.r, options.w)
        self.timestamps = TimestampAllocator(context.wall_ms, self.disk)
        self.copies = LocalStore(self.node, options, self.disk, self.placement, self.timestamps, self.report)
        """This replica's store of versioned values."""
        self.outbox = MessageOutbox(self.effects, self.placement, self.timestamps, options.sync_bytes)
        self.hints = Hints(self.copies)
        self.handoff = Handoff(self.copies, self.hints, self.outbox)
        self.anti_entropy = AntiEntropy(
            context.stream("quorum rounds"), self.copies, self.handoff, self.outbox
        )
        self.phases = Phases(options, self.report)
        """The client operations that this node is coordinating, with their current phases."""
        self.repairs = Repairs(self.copies)
        self.local_replies: deque[tuple[int, int, bytes | None, bool]] = deque()
        """This node's responses to its own queries and stores, as (turn number, phase number, encoded copy,
        whether it answers a query). Like a peer's response, each counts toward a quorum only once that turn's
        writes are durable.
        """
        self.last_turn_ns = 0
        self.handlers: dict[type, Handler] = {
            Turn: self.on_turn,
            Ping: self.on_ping,
            Pong: self.on_pong,
            Compare: self.anti_entropy.on_compare,
            Differ: self.anti_entropy.on_differ,
            Listing: self.anti_entropy.on_listing,
            Missing: self.anti_entropy.on_missing,
            Push: self.anti_entropy.on_push,
            Pushed: self.anti_entropy.on_push_ack,
            Agreed: self.anti_entropy.on_agreed,
        }

    # -- lifecycle

    def recovered_view(self) -> View:
        """Return the newer of the persisted and the given view, so that fencing survives a crash."""
        stored = self.disk.recovered(VIEW_KEY, msgspec.msgpack.Decoder(View).decode, self.context.view)
        return max(self.context.view, stored, key=lambda view: view.epoch)

    def start(self, now_ns: int) -> None:
        """Start building the Merkle trees, and schedule the first anti-entropy round."""
        self.report.remember("start", now_ns, self.placement.view)
        self.timestamps.begin_numbering()
        self.copies.begin_building_trees(now_ns)
        self.anti_entropy.check_settled(now_ns)
        self.anti_entropy.schedule_round(now_ns)
        self.handoff.arm_heartbeat(now_ns)

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a newer view, and restart the pending phases with its quorums.

        The view is durable before any response is sent under it, because responses wait for fsync.
        """
        if view.epoch <= self.placement.view.epoch:
            return
        self.report.remember("view", now_ns, view)
        self.disk.put(VIEW_KEY, msgspec.msgpack.encode(view))
        self.placement.adopt(view)
        self.anti_entropy.on_view_change()
        self.handoff.on_view_change()
        self.repairs.finished_reads.clear()
        self.copies.begin_building_trees(now_ns)
        self.anti_entropy.check_settled(now_ns)
        for pending in list(self.phases.pending.values()):
            if pending.phase.store is None:
                self.begin_query(now_ns, pending, pending.phase.values)
            else:
                # Keep the tag: the write may already be visible, and a new tag would apply it twice.
                self.begin_store(now_ns, pending, decode_copy(pending.phase.store), [])
        self.anti_entropy.schedule_round(now_ns)
        self.handoff.arm_heartbeat(now_ns)
        self.hear_early(now_ns, view.epoch)

    def wake(self, now_ns: int) -> None:
        """Run the timers that have expired."""
        if now_ns >= self.copies.build_deadline_ns:
            self.copies.build_trees_step(now_ns)
            self.anti_entropy.check_settled(now_ns)
            self.handoff.arm_heartbeat(now_ns)
        for pending in self.phases.overdue(now_ns):
            self.retransmit(now_ns, pending)
        if now_ns >= self.handoff.heartbeat_deadline_ns:
            self.handoff.heartbeat(now_ns)
        if now_ns >= self.anti_entropy.retry_ns:
            self.anti_entropy.retry(now_ns)
        if now_ns >= self.anti_entropy.next_round_ns:
            self.anti_entropy.begin_round(now_ns)
        if now_ns >= self.copies.collect_deadline_ns:
            self.collect_tombstones(now_ns)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest timer deadline of any component."""
        copies, rounds = self.copies, self.anti_entropy
        return min(
            copies.build_deadline_ns,
            self.phases.deadline_ns,
            self.handoff.heartbeat_deadline_ns,
            rounds.retry_ns,
            rounds.next_round_ns,
            copies.collect_deadline_ns,
        )

    def take(self, now_ns: int) -> Effects:
        """End the turn: flush the outbox, close the write batch and return the effects."""
        self.last_turn_ns = now_ns
        self.deliver_local_replies(now_ns)
        if self.outbox.batches:
            self.outbox.flush()
        self.disk.close_turn()
        return super().take(now_ns)

    @property
    def busy(self) -> bool:
        """Whether this replica has buffered writes, messages or replies, and so needs its turn ended."""
        own = self.local_replies
        return bool(
            self.disk.dirty
            or self.outbox.batches
            or self.effects
            or (own and self.is_turn_durable(own[0][0]))
        )

    def persisted(self, now_ns: int, writes: int) -> None:
        """Record that the first `writes` write batches (one per turn) are durable, and count this node's own
        responses that waited for them.
        """
        self.disk.persisted(writes)
        self.deliver_local_replies(now_ns)

    # -- peers

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Dispatch a peer message of the current view. Buffer one of a newer view, and reject one of an older
        view.
        """
        handler = self.handlers.get(type(message))
        epoch = self.placement.view.epoch
        if sender == self.node or sender < 1:
            self.report.drop(sender, message, "impossible sender")
        elif type(message) is Stale:
            self.report.remember("stale", now_ns, sender, message.epoch)
            self.report.count("told_of_a_later_view")
        elif handler is None:
            self.report.drop(sender, message, "not a message of quorum")
        elif not self.is_fenced(message.epoch):
            self.handoff.on_contact(now_ns, sender)
            handler(now_ns, sender, message)
            if self.anti_entropy.settled < epoch:
                self.anti_entropy.check_settled(now_ns)
        elif message.epoch > epoch:
            self.report.count("too_new")
            self.early.keep(sender, message)
        else:
            self.report.drop(sender, message, "an older view")
            self.outbox.send(sender, Stale(epoch))

    def is_fenced(self, epoch: int) -> bool:
        """Return True if `epoch` is not the current view's.

        Quorums of different views need not overlap, so the epoch is a fencing token (Vertical Paxos).
        """
        return epoch != self.placement.view.epoch

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """Suspect a disconnected peer, so that it is pinged and sloppy quorums use a fallback node
        at once.
        """
        if peer in self.placement.view.everyone():
            self.handoff.suspect(now_ns, peer)

    def on_ping(self, now_ns: int, sender: NodeId, ping: Ping) -> None:
        self.outbox.send(sender, Pong(ping.epoch))

    def on_pong(self, now_ns: int, sender: NodeId, pong: Pong) -> None:
        """Do nothing: any message from a peer clears its suspicion on receipt."""

    # -- replica role: serve requests from coordinators, including this node

    def on_turn(self, now_ns: int, sender: NodeId, turn: Turn) -> None:
        """Handle a peer's batch of acknowledgements, query responses, stores and queries."""
        if max(len(turn.asks), len(turn.stores), len(turn.answers), len(turn.stored)) > MAX_ITEMS:
            self.report.drop(sender, turn, "too many items")
            return
        for number in turn.stored:
            # Handoffs and phases draw their numbers from one sequence, so the number tells them apart.
            if number in self.handoff.inflight_copies:
                self.handoff.on_acknowledged(now_ns, sender, number)
            elif number in self.phases.by_number:
                self.on_stored(now_ns, sender, number)
        for answer in turn.answers:
            self.on_answer(now_ns, sender, answer.number, answer.cell)
        stored: list[int] = []
        for store in turn.stores:
            if self.turn_budget_spent():
                break
            if self.accept_store(now_ns, sender, store) and store.number:
                stored.append(store.number)
        if stored:
            self.outbox.batch_for(sender).stored += stored
        if turn.asks:
            answers = self.outbox.batch_for(sender).answers
            for ask in turn.asks:
                if self.turn_budget_spent():
                    break
                answers.append(Answer(ask.number, self.read_copy(ask.key, ask.values)))

    def turn_budget_spent(self) -> bool:
        """Return True, and count the event, if this turn may make no more storage accesses.

        The remaining requests are then skipped, and their coordinators retransmit them.
        """
        if self.disk.cells.full:
            self.report.count("put_off")
            return True
        return False

    def accept_store(self, now_ns: int, sender: NodeId, store: Store) -> bool:
        """Merge a `Store` into the local copy, or keep it as a hint. Return True if it may be
        acknowledged.
        """
        copy = self.copies.decode_for_store(sender, store, store.cell)
        if copy is None:
            return False
        if not store.hint:
            return self.copies.accept(now_ns, sender, store, store.key, copy) is not None
        replicas = self.placement.replicas(store.key)
        if not self.options.sloppy or self.node in replicas or store.hint not in replicas:
            self.report.drop(sender, store, "a hint for the wrong node")
            return False
        held = self.hints.store(store.hint, store.key, copy)
        self.handoff.arm_heartbeat(now_ns)
        return held

    def read_copy(self, key: bytes, values: bool) -> bytes | None:
        """Return the encoded local copy of `key`, merged with any hints.

        If `values` is false, the result may omit the values and keep only their tags.
        """
        cell = self.disk.cells.get(CLIENT + key)
        hinted = self.hints.merged_for_key(key) if self.hints.by_target else EMPTY_COPY
        if not hinted.entries and (values or cell is None or len(cell) <= STRIP_VALUES_ABOVE_BYTES):
            return cell
        copy = self.copies.merge(decode_copy(cell), hinted)
        return encode_copy(copy if values else copy.without_values())

    def send_request(self, now_ns: int, peer: NodeId, item: Ask | Store) -> None:
        """Queue a query or store for `peer`, or execute it directly if `peer` is this node."""
        if peer != self.node:
            box = self.outbox.batches.get(peer) or self.outbox.batch_for(peer)
            if isinstance(item, Ask):
                box.asks.append(item)
            else:
                box.stores.append(item)
        elif isinstance(item, Ask):
            self.local_replies.append(
                (self.disk.turn, item.number, self.read_copy(item.key, item.values), True)
            )
        elif self.accept_store(now_ns, peer, item) and item.number:
            self.local_replies.append((self.disk.turn, item.number, None, False))

    def is_turn_durable(self, turn: int) -> bool:
        """Return True if the writes of the turn with this number are durable."""
        return turn <= self.disk.synced

    def deliver_local_replies(self, now_ns: int) -> None:
        """Count this node's own responses toward their quorums, once the writes of the turn that produced
        them are durable.
        """
        while self.local_replies and self.is_turn_durable(self.local_replies[0][0]):
            _, number, cell, answer = self.local_replies.popleft()
            if answer:
                self.on_answer(now_ns, self.node, number, cell)
            else:
                self.on_stored(now_ns, self.node, number)

    # -- coordinator role

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Start coordinating a client operation, or reject it."""
        refusal = self.validate(operation)
        pending = PendingOperation(
            request, operation, int.from_bytes(operation.token, "big"), now_ns, NOT_STARTED
        )
        if refusal is None and operation.writes:
            # Evaluate the write against an absent key. A write that depends on the old value cannot be atomic
            # here, so it is allowed only if it creates nothing, as with DEL.
            now_ms = self.timestamps.wall_ms()
            pending.value, pending.answer = self.semantics.change(operation.payload, None, now_ms)
            pending.removes = not self.semantics.blind(operation.payload)
            if pending.removes and pending.value is not None:
                refusal = NOT_ATOMIC
        if refusal is not None:
            self.report.count("refused")
            self.reply(request, refusal)
        elif not operation.writes or self.needs_query_phase(pending):
            values = not operation.writes or pending.removes or self.options.conflicts == SIBLINGS
            self.begin_query(now_ns, pending, values)
        else:
            self.begin_write(now_ns, pending, self.copies.get(operation.key))

    def validate(self, operation: KeyOperation) -> Refused | None:
        """Return the rejection for an operation that is invalid or cannot be admitted now, or None."""
        level, max_pending = operation.level, self.options.max_pending
        if not self.placement.view.nodes:
            return Refused(REASON_BUSY, "the membership of this keyspace is not known yet")
        if len(self.phases.pending) >= max_pending:
            return Refused(REASON_OVERLOADED, f"{max_pending} requests are already pending on this node")
        if operation.token:
            seen = int.from_bytes(operation.token, "big")
            if len(operation.token) != TOKEN_BYTES or seen > MAX_STAMP:
                return Refused(REASON_INVALID, "the token is not from a quorum keyspace: start a new session")
            if not self.timestamps.plausible(seen):
                detail = (
                    "the token's timestamp is far ahead of this node's clock: check the clocks of the nodes"
                )
                return Refused(REASON_INVALID, detail)
        if level not in {LINEARIZABLE, SESSION, EVENTUAL}:
            return Refused(
                REASON_INVALID,
                f"quorum replicates each key independently, so it does not support {level} consistency; "
                f"request {LINEARIZABLE} (stronger) or {SESSION} (weaker), or use raft for sequential or "
                "gossip for causal",
            )
        if not self.placement.fully_replicated:
            return self.validate_quorums(operation)
        # With full replication the result does not depend on the key, so it can be cached.
        cache_key = (level, operation.read_quorum, operation.write_quorum)
        refusals = self.placement.rejection_cache
        if cache_key not in refusals:
            if len(refusals) >= MAX_CACHED_REJECTIONS:
                refusals.clear()
            refusals[cache_key] = self.validate_quorums(operation)
        return refusals[cache_key]

    def validate_quorums(self, operation: KeyOperation) -> Refused | None:
        """Return a rejection if the key's quorums cannot provide the requested consistency level, or None."""
        options, level = self.options, operation.level
        for nodes, quorums in self.placement.preference_lists(operation.key):
            if level != EVENTUAL and options.sloppy:
                return Refused(
                    REASON_INVALID, f"sloppy quorums support only {EVENTUAL} consistency; set sloppy=false"
                )
            if level == LINEARIZABLE:
                promise = quorum_promise(quorums.n, quorums.r, quorums.w, options.sloppy, options.conflicts)
                if promise.level != LINEARIZABLE:
                    return Refused(REASON_INVALID, f"not {level}: {'; '.join(promise.reasons)}")
            reason = override_error(quorums, level, operation.read_quorum, operation.write_quorum)
            if reason:
                return Refused(REASON_INVALID, f"{reason} (replicas {', '.join(map(str, nodes))})")
        return None

    def required_reads(self, quorums: Quorums, operation: KeyOperation) -> int:
        """Return the read quorum of an operation. Above the eventual level it always overlaps every write
        quorum.
        """
        need = operation.read_quorum or quorums.r
        return need if operation.level == EVENTUAL else max(need, quorums.min_overlapping_read)

    def required_acks(self, quorums: Quorums, operation: KeyOperation) -> int:
        """Return the write quorum of an operation: its own override, or the keyspace's W."""
        return operation.write_quorum or quorums.w

    def preference_lists(self, key: bytes) -> list[tuple[tuple[NodeId, ...], Quorums]]:
        """Return the replicas and quorums of `key`, one entry for each membership (two during a change)."""
        return self.placement.preference_lists(key)

    def needs_query_phase(self, pending: PendingOperation) -> bool:
        """Return True if a write must query a read quorum first.

        A linearizable write needs the highest tag (ABD), a delete needs the old value for its reply, and a
        write with siblings needs a causal context if this node is not a replica of the key.
        """
        operation = pending.operation
        if operation.level == LINEARIZABLE or pending.removes:
            return True
        return self.options.conflicts == SIBLINGS and self.node not in self.placement.replicas(operation.key)

    def begin_query(self, now_ns: int, pending: PendingOperation, values: bool) -> None:
        """Start a query phase: send to all replicas of the key and wait for a read quorum. Unless `values` is
        set, the responses need only the version tags.
        """
        operation = pending.operation
        parts = [
            RequiredQuorum(nodes, self.required_reads(q, operation))
            for nodes, q in self.preference_lists(operation.key)
        ]
        self.begin_phase(now_ns, pending, Phase(self.timestamps.next_id(), parts, None, values))

    def begin_write(self, now_ns: int, pending: PendingOperation, seen: Copy) -> None:
        """Give the new value a version tag above that of `seen`, and start the store phase. From here on, a
        timeout leaves the outcome unknown.
        """
        stamp = self.stamp_after(pending, seen)
        pending.writing = True
        pending.token = max(pending.token, stamp)
        copy = self.copies.resolver.write(seen, self.node, stamp, pending.value)
        self.begin_store(now_ns, pending, copy, [])

    def stamp_after(self, pending: PendingOperation, seen: Copy) -> int:
        """Allocate a timestamp above the tag of `seen` and above everything the session has seen."""
        return self.timestamps.next(max(seen.tag[0], self.session_time(pending)))

    def session_time(self, pending: PendingOperation) -> int:
        """Return the timestamp that a write must exceed (monotonic writes, writes follow reads)."""
        return pending.token

    def begin_store(
        self, now_ns: int, pending: PendingOperation, copy: Copy, holding: Iterable[NodeId]
    ) -> None:
        """Start a store phase and wait for a write quorum. Replicas in `holding` count as acknowledged."""
        operation = pending.operation
        parts = [
            RequiredQuorum(nodes, self.required_acks(q, operation))
            for nodes, q in self.preference_lists(operation.key)
        ]
        phase = Phase(self.timestamps.next_id(), parts, encode_copy(copy), False, dict.fromkeys(holding))
        self.begin_phase(now_ns, pending, phase)

    def begin_phase(self, now_ns: int, pending: PendingOperation, phase: Phase) -> None:
        """Register `phase` as the operation's current phase and send its requests."""
        self.phases.begin(now_ns, pending, phase)
        self.send_phase(now_ns, pending, phase)

    def send_phase(self, now_ns: int, pending: PendingOperation, phase: Phase) -> None:
        """Send a phase's request to each replica that has not responded.

        With sloppy quorums, a suspected replica's request also goes to a fallback node (Dynamo 4.6).
        """
        key, suspected = pending.operation.key, self.handoff.suspected
        item = self.phase_request(phase, key, 0)
        if not (suspected or phase.answers or phase.fallbacks):
            for node in phase.members():
                self.send_request(now_ns, node, item)
            return
        for node in phase.members():
            if node not in phase.answers:
                self.send_request(now_ns, node, item)
                if self.options.sloppy and node in suspected and node not in phase.fallbacks.values():
                    for other in self.placement.fallback_nodes(key):
                        if other not in suspected and other not in phase.fallbacks:
                            phase.fallbacks[other] = node
                            break
        for other, node in phase.fallbacks.items():
            if node not in phase.answers:
                self.send_request(now_ns, other, self.phase_request(phase, key, node))

    def phase_request(self, phase: Phase, key: bytes, hint: NodeId) -> Ask | Store:
        """Build a phase's query or store. A nonzero `hint` names the replica that the receiver substitutes
        for.
        """
        if phase.store is None:
            return Ask(phase.number, key, phase.values)
        return Store(phase.number, key, phase.store, hint)

    def retransmit(self, now_ns: int, pending: PendingOperation) -> None:
        """Suspect the replicas that have not responded in time, and resend the phase to them."""
        for node in pending.phase.members():
            if node not in pending.phase.answers:
                self.handoff.suspect(now_ns, node)
        self.report.count("resends")
        self.send_phase(now_ns, pending, pending.phase)

    def on_answer(self, now_ns: int, node: NodeId, number: int, cell: bytes | None) -> None:
        """Count a replica's query response. One that arrives after its phase ended goes to read repair."""
        pending = self.phases.by_number.get(number)
        if pending is None:
            if number in self.repairs.finished_reads:
                self.send_read_repairs(now_ns, self.repairs.on_late_answer(node, number, cell))
            return
        phase = pending.phase
        place = phase.replica_for(node)
        if phase.store is not None or not place:
            self.report.drop(node, None, "an answer to no question")
            return
        copy = self.copies.decode_peer_copy(node, None, cell)
        if copy is None:
            return
        phase.answers[place] = copy
        if phase.complete():
            self.on_query_complete(now_ns, pending, phase)

    def on_query_complete(self, now_ns: int, pending: PendingOperation, phase: Phase) -> None:
        """Merge the copies from a read quorum, then finish the read or start the write."""
        copy = EMPTY_COPY
        for held in phase.answers.values():
            if held is not None and held.entries:
                copy = self.copies.merge(copy, held) if copy.entries else held
        operation = pending.operation
        if not operation.writes or pending.removes:
            # Evaluate TTLs by the wall clock, not the tag: another node's fast clock may have pushed the tag
            # past the expiry.
            now_ms = self.timestamps.wall_ms()
            pending.value, pending.answer = self.semantics.change(operation.payload, copy.value, now_ms)
        # A delete that changes nothing is just a read.
        if not operation.writes or (pending.removes and pending.value == copy.value):
            self.finish_read(now_ns, pending, phase, copy)
        elif pending.removes and pending.value is not None:
            # Given the actual value, the command turns out to be a read-modify-write.
            self.phases.end(pending)
            self.report.count("refused")
            self.reply(pending.request, NOT_ATOMIC)
        else:
            self.begin_write(now_ns, pending, copy)

    def finish_read(self, now_ns: int, pending: PendingOperation, phase: Phase, copy: Copy) -> None:
        """Complete a read, first writing its result back if the consistency level requires that."""
        pending.token = max(pending.token, copy.tag[0])
        if self.must_write_back(pending, phase, copy):
            self.report.count("write_backs")
            self.begin_store(now_ns, pending, copy, phase.replicas_with(copy))
        else:
            self.succeed(pending)
            self.send_read_repairs(now_ns, self.repairs.on_read(pending.operation.key, phase, copy))

    def must_write_back(self, pending: PendingOperation, phase: Phase, copy: Copy) -> bool:
        """Return True if `copy` must be stored on a write quorum so that no later read returns older data
        (ABD).
        """
        return pending.operation.level != EVENTUAL and not self.at_write_quorum(pending, phase, copy)

    def at_write_quorum(self, pending: PendingOperation, phase: Phase, copy: Copy) -> bool:
        """Return True if a write quorum of each membership reported holding `copy` durably.

        A unanimous read quorum is not enough if R < W.
        """
        if not copy.entries:
            return True
        holding = phase.replicas_with(copy)
        for nodes, quorums in self.preference_lists(pending.operation.key):
            if sum(map(holding.__contains__, nodes)) < self.required_acks(quorums, pending.operation):
                return False
        return True

    def send_read_repairs(self, now_ns: int, repairs: Iterable[Repair]) -> None:
        """Send read repairs, unacknowledged: the next read or anti-entropy makes up for a lost one."""
        for node, key, copy in repairs:
            if copy.entries:
                self.report.count("repairs")
                self.send_request(now_ns, node, Store(0, key, encode_copy(copy)))

    def on_stored(self, now_ns: int, node: NodeId, number: int) -> None:
        """Count a replica's acknowledgement of a store phase, and reply to the client at a write quorum."""
        pending = self.phases.by_number.get(number)
        if pending is None:
            return
        phase = pending.phase
        place = phase.replica_for(node)
        if phase.store is None or not place:
            self.report.drop(node, None, "an acknowledgement of nothing")
            return
        phase.answers[place] = None
        if phase.complete():
            self.succeed(pending)

    def succeed(self, pending: PendingOperation) -> None:
        """Send the client its result and updated session token."""
        self.phases.end(pending)
        self.report.count("writes" if pending.writing else "reads")
        token = pending.token.to_bytes(TOKEN_BYTES, "big") if pending.token else b""
        self.reply(pending.request, Answered(pending.answer, token))

    def abandon(self, now_ns: int, request: RequestId) -> Refused | Unknown:
        """Time out a request. Its outcome is unknown if its write was sent, and a definite failure
        otherwise.
        """
        pending = self.phases.pending.get(request)
        if pending is None:
            return Unknown("this node has no record of the request")
        self.phases.end(pending)
        self.report.count("abandoned")
        progress = pending.phase.progress()
        if pending.writing:
            return Unknown(
                f"{progress}: the write may have reached some replicas and may still become visible"
            )
        return Refused(REASON_BUSY, f"{progress}: nothing was written")

    # -- tombstone collection

    def collect_tombstones(self, now_ns: int) -> None:
        """Examine up to `collect_keys` queued tombstones, and drop those that are no longer needed.

        A tombstone hides older copies of its key, so it must stay while any could exist. It is dropped when
        it is older than the grace period, which bounds the delay of messages and hints, and every other
        replica of the key has completed an anti-entropy round that began after the tombstone arrived here. A
        replica that is down therefore blocks collection.
        """
        copies = self.copies
        copies.collect_deadline_ns = NEVER
        before = len(copies.tombstones)
        for key, since_ns in list(islice(copies.tombstones.items(), self.options.collect_keys)):
            copy = copies.get(key)
            young = copies.within_grace(copy)
            if not copy.entries or not copy.removed:
                del copies.tombstones[key]
            elif key not in copies.stray_keys and not young and self.anti_entropy.synced_since(key, since_ns):
                copies.remove(key)
                self.report.count("tombstones_collected")
            else:
                # Requeue, so that it does not starve the rest.
                copies.tombstones[key] = copies.tombstones.pop(key)
        if copies.tombstones:
            backlog = before - len(copies.tombstones) >= BACKLOG_KEYS
            copies.collect_deadline_ns = now_ns + self.options.collect_ns // (
                BACKLOG_SPEEDUP if backlog else 1
            )

    # -- introspection

    @property
    def current(self) -> View:
        """The current view."""
        return self.placement.view

    @property
    def settled(self) -> int:
        """Highest view epoch for which this replica has finished rebalancing."""
        return self.anti_entropy.settled

    def client_value(self, cell: bytes) -> bytes | None:
        """Decode a stored copy and return its newest value, or None for a tombstone."""
        try:
            return decode_copy(cell).value
        except msgspec.DecodeError as error:
            raise UnusableRecord(f"a durable copy cannot be read: {error}") from None

    @property
    def listable(self) -> bool:
        """Whether this replica's keys may be listed. Always true, since newer tags override
        outdated copies.
        """
        return True

    def version(self, cell: bytes) -> tuple[int, int]:
        """Return the highest tag of a stored copy."""
        return decode_copy(cell).tag

    def is_read_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Whether these nodes intersect every write quorum of every key, in each membership."""
        sizes = self.placement.memberships
        return bool(sizes) and all(
            sum(node not in nodes for node in members) < quorums.w for members, quorums in sizes
        )

    def values(self, cell: bytes) -> list[bytes]:
        """Return the sibling values of a stored copy, without tombstones."""
        return [values[0] for _, _, values in decode_copy(cell).entries if values and values[0]]

    def trim(self, now_ns: int, key: bytes, remainder: Callable[[bytes], bytes | None]) -> None:
        """Drop the expired parts of the local values of `key`. `remainder` maps a value to its unexpired
        part, or to None.
        """
        self.copies.drop_expired(now_ns, key, remainder)

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """Merge two session tokens by keeping the later timestamp."""
        return max(first, second)

    def siblings(self, key: bytes) -> tuple[tuple[bytes, ...], Any]:
        """Return the local concurrent values of `key`, newest first, and their causal context."""
        copy = self.copies.get(key)
        return tuple(value for value in copy.values if value is not None), copy.context()

    def flaw(self) -> str:
        """Describe a violated invariant of this replica or its components, or return "" if all hold."""
        if len(self.phases.pending) > self.options.max_pending:
            return f"{len(self.phases.pending)} operations are pending"
        if self.local_replies and self.local_replies[-1][0] > self.disk.turn:
            return "an own part waits for a turn that is not there"
        parts = (
            self.timestamps,
            self.phases,
            self.repairs,
            self.hints,
            self.handoff,
            self.anti_entropy,
            self.copies,
        )
        return next((flaw for part in parts if (flaw := part.find_violation())), "")

    def deep_check(self) -> None:
        """Check the invariants, then scan the store to verify the Merkle trees and in-memory indexes."""
        self.check()
        if violation := self.copies.find_storage_violation() or self.hints.find_storage_violation():
            raise self.report.broken(violation)

    def status(self) -> Mapping[str, Any]:
        """Return the replica's state and counters for status output and the dashboard."""
        view, options, resolver = self.placement.view, self.options, self.copies.resolver
        now_ns, current = self.last_turn_ns, self.anti_entropy.current_round
        status: dict[str, Any] = {
            "role": "replica" if self.node in self.placement.nodes else "outside",
            "term": view.epoch,
            "epoch": view.epoch,
            "leader": 0,
            "settled": self.settled,
            "nodes": list(view.nodes),
            "outgoing": list(view.outgoing),
            "pending": len(self.phases.pending),
            "suspected": sorted(self.handoff.suspected),
            "hints": self.hints.count,
            "hint_bytes": self.hints.size_bytes,
            "strays": len(self.copies.stray_keys),
            "tombstones": len(self.copies.tombstones),
            "round_with": current.peer if current is not None else 0,
            "trees_built": self.copies.trees_built,
            "synced_ns_ago": {
                str(node): now_ns - at for node, at in sorted(self.anti_entropy.synced_ns.items())
            },
            "staleness_ns": self.anti_entropy.staleness_ns(now_ns),
            "siblings_dropped": resolver.dropped_sibling_count if isinstance(resolver, Siblings) else 0,
            "counts": dict(sorted(self.report.counts.items())),
            "dropped": dict(sorted(self.report.dropped.items())),
        }
        for nodes, quorums in self.placement.memberships[:1]:
            n, r, w = quorums.n, quorums.r, quorums.w
            status["quorums"] = {"n": n, "r": r, "w": w, "of": len(nodes)}
            status["promise"] = quorum_promise(n, r, w, options.sloppy, options.conflicts).level
        return status
