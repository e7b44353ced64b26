"""The coordinator role: it runs a client's operation as a query phase and a store phase.

Linearizable (Attiya, Bar-Noy, Dolev 1995; multi-writer: Lynch & Shvartsman 1997): a write queries a read
quorum for the highest tag, then stores the value under a higher tag on a write quorum. A read queries a read
quorum, and makes sure that the newest copy is on a write quorum before it replies.

Session and eventual (Dynamo 2007): a write is tagged with a local hybrid timestamp above everything its
session has seen, and a read returns the newest of R copies. A session read also overlaps every write quorum
and writes back when needed. Everything a session has seen is therefore on a write quorum, and a single
timestamp suffices as the session token, even if the session moves to another node.
"""

from collections import deque
from collections.abc import Callable, Iterable

from comity.protocols.quorum.arithmetic import SIBLINGS, Quorums
from comity.protocols.quorum.lanes import Lanes
from comity.protocols.quorum.messages import Ask, Store
from comity.protocols.quorum.phases import NOT_STARTED, PendingOperation, Phase, Phases, RequiredQuorum
from comity.protocols.quorum.repairs import Repair, Repairs
from comity.protocols.quorum.replica import Replica
from comity.protocols.quorum.versions import EMPTY_COPY, MAX_STAMP, Copy, Siblings, decode_copy, encode_copy
from comity.replica import (
    EVENTUAL,
    LINEARIZABLE,
    REASON_BUSY,
    REASON_INVALID,
    REASON_OVERLOADED,
    SESSION,
    Answered,
    KeyOperation,
    NodeId,
    Outcome,
    Refused,
    RegisterSemantics,
    Reply,
    RequestId,
    Unknown,
)
from comity.replica.keyed import SiblingsAnswered
from comity.replica.resends import Resends

TOKEN_BYTES = 8
"""The length of a session token, which is one big-endian timestamp."""
NOT_ATOMIC = Refused(
    REASON_INVALID,
    "this is a read-modify-write command, which a quorum keyspace cannot run atomically; use raft, paxos, "
    "chain or primary-backup",
)


class Coordinator:
    """Coordinates the operations of this node's clients."""

    def __init__(
        self, replica: Replica, semantics: RegisterSemantics, in_transit: Callable[[NodeId, int], bool]
    ) -> None:
        self.in_transit = in_transit
        self.replica, self.semantics = replica, semantics
        self.handoff, self.outbox, self.report = replica.handoff, replica.outbox, replica.report
        copies = self.copies = replica.copies
        self.node, self.options, self.disk = copies.node, copies.options, copies.disk
        self.placement, self.timestamps = copies.placement, copies.stamps
        self.phases = Phases(self.options, self.report)
        """The client operations that this node is coordinating, with their current phases."""
        self.repairs = Repairs(self.copies)
        resolver = copies.resolver
        self.lanes = Lanes(copies, resolver, self.outbox) if isinstance(resolver, Siblings) else None
        self.local_replies: deque[tuple[int, int, bytes | None, bool]] = deque()
        """This node's responses to its own queries and stores, as (turn number, phase number, encoded copy,
        whether it answers a query). Like a peer's response, each counts toward a quorum only once that turn's
        writes are durable.
        """

    # -- operations

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Start coordinating a client operation, or reject it."""
        refusal = self.validate(operation)
        seen = int.from_bytes(operation.token, "big")
        pending = PendingOperation(request, operation, seen, now_ns, NOT_STARTED)
        if refusal is None and operation.writes and not operation.siblings:
            # Evaluate the write against an absent key. A write that depends on the old value cannot be atomic
            # here, so it is allowed only if it creates nothing, as with DEL.
            now_ms = self.timestamps.wall_ms()
            pending.value, pending.answer = self.semantics.change(operation.payload, None, now_ms)
            pending.removes = not self.semantics.blind(operation.payload)
            if pending.removes and pending.value is not None:
                refusal = NOT_ATOMIC
            elif pending.value is None and pending.answer[:1] == b"-":
                self.succeed(pending)  # The command is invalid, so its lack of a value is not a delete.
                return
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
        if operation.context and self.copies.decode_peer_copy(self.node, None, operation.context) is None:
            return Refused(REASON_INVALID, "the token is not from a quorum keyspace: start a new session")
        if level not in {LINEARIZABLE, SESSION, EVENTUAL}:
            return Refused(
                REASON_INVALID,
                f"quorum replicates each key independently, so it does not support {level} consistency; "
                f"request {LINEARIZABLE} (stronger) or {SESSION} (weaker), or use raft for sequential or "
                "gossip for causal",
            )
        return self.placement.validate(operation, self.options)

    def succeed(self, pending: PendingOperation) -> None:
        """Send the client its result and updated session token."""
        self.phases.end(pending)
        self.report.count("writes" if pending.writing else "reads")
        token = pending.token.to_bytes(TOKEN_BYTES, "big") if pending.token else b""
        if self.lanes is None:
            self.reply(pending.request, Answered(pending.answer, token))
        else:
            self.reply(
                pending.request, SiblingsAnswered(pending.answer, token, pending.context, pending.siblings)
            )

    def abandon(self, request: RequestId) -> Refused | Unknown:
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

    def reply(self, request: RequestId, outcome: Outcome) -> None:
        """Reply to a local request."""
        self.outbox.effects.reply.append(Reply(request, outcome))

    def on_view_change(self, now_ns: int) -> None:
        """Restart the pending phases with the quorums of the new view."""
        self.repairs.finished_reads.clear()
        for pending in list(self.phases.pending.values()):
            if pending.phase.store is None:
                self.begin_query(now_ns, pending, pending.phase.values)
            else:
                # Keep the tag: the write may already be visible, and a new tag would apply it twice.
                self.begin_store(now_ns, pending, decode_copy(pending.phase.store), [])

    # -- the query phase

    def needs_query_phase(self, pending: PendingOperation) -> bool:
        """Return True if a write must query a read quorum first.

        A linearizable write needs the highest tag (ABD), a delete needs the old value for its reply, and a
        write with siblings needs the key's versions unless this node is a replica in each membership.
        """
        operation = pending.operation
        if operation.level == LINEARIZABLE or pending.removes:
            return True
        return self.lanes is not None and not self.lanes.is_replica(operation.key)

    def required_reads(self, quorums: Quorums, operation: KeyOperation) -> int:
        """Return the read quorum of an operation. Above the eventual level it always overlaps every write
        quorum.
        """
        need = operation.read_quorum or quorums.r
        return need if operation.level == EVENTUAL else max(need, quorums.min_overlapping_read)

    def begin_query(self, now_ns: int, pending: PendingOperation, values: bool) -> None:
        """Start a query phase: send to all replicas of the key and wait for a read quorum. Unless `values` is
        set, the responses need only the version tags.
        """
        operation = pending.operation
        parts = [
            RequiredQuorum(nodes, self.required_reads(q, operation))
            for nodes, q in self.preference_lists(operation.key)
        ]
        if operation.skipped_nodes and operation.level == EVENTUAL:
            parts = [part.without(operation.skipped_nodes) for part in parts]
        phase = Phase(self.timestamps.next_id(), parts, None, values)
        if operation.reads_siblings and operation.writes and operation.level == EVENTUAL:
            # The delete of a flush supersedes only what it finds, so it waits for each responsive replica.
            awaited = [node for node in phase.members() if node not in self.handoff.suspected]
            parts[:0] = [RequiredQuorum((node,), 1) for node in awaited]
            phase.optional_parts = len(awaited)
        self.phases.begin(now_ns, pending, phase)
        self.send_phase(now_ns, pending)

    def on_answer(self, now_ns: int, node: NodeId, number: int, cell: bytes | None) -> None:
        """Count a replica's query response. One that arrives after its phase ended goes to read repair."""
        pending = self.phases.by_number.get(number)
        if pending is None:
            if number in self.repairs.finished_reads:
                self.send_read_repairs(now_ns, self.repairs.on_late_answer(node, number, cell))
            elif self.lanes is not None and number in self.lanes.records.checks:
                self.lanes.records.on_answer(node, number, cell)
            return
        phase = pending.phase
        place = phase.replica_for(node)
        if phase.store is not None or not place:
            self.report.drop(node, None, "an answer to no question")
            return
        copy = self.copies.decode_peer_copy(node, None, cell)
        if copy is None:
            return
        if phase.fallbacks:
            self.count_sloppy_answer(pending, node, place, copy)
        else:
            phase.answers[place] = copy
        if phase.complete():
            self.on_query_complete(now_ns, pending, phase)

    def count_sloppy_answer(self, pending: PendingOperation, node: NodeId, place: NodeId, copy: Copy) -> None:
        """Count a response for the replica `place`. A fallback node without a hint does not know whether the
        key exists, so it only fills up a quorum that `is_informed`.
        """
        phase = pending.phase
        if copy.entries:
            phase.answers[place] = self.copies.merge(phase.answers.get(place) or EMPTY_COPY, copy)
        elif node == place:
            phase.answers.setdefault(place, copy)
        elif node not in phase.blanks:
            phase.blanks += (node,)
        if self.is_informed(pending):
            for other in phase.blanks:
                phase.answers.setdefault(phase.fallbacks[other], EMPTY_COPY)

    def is_informed(self, pending: PendingOperation) -> bool:
        """Return True if a query has found a hint, or heard from a replica that is not still being filled.

        A write needs neither once it suspects all those replicas.
        """
        phase = pending.phase
        replicas = phase.parts[-1].nodes
        if any(node in replicas or held != EMPTY_COPY for node, held in phase.answers.items()):
            return True
        return pending.operation.writes and all(node in self.handoff.suspected for node in replicas)

    def must_write_tombstone(self, pending: PendingOperation, copy: Copy) -> bool:
        """Return True if a delete that has found no value must be stored all the same: an eventual query may
        have missed the value, and a tombstone may hide older siblings.
        """
        return pending.operation.level == EVENTUAL or not copy.removed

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
        if not operation.writes or (
            pending.removes
            and pending.value == copy.value
            and not (pending.value is None and self.must_write_tombstone(pending, copy))
        ):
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
        if self.lanes is not None and not pending.removes:
            seen = copy if pending.operation.reads_siblings else copy.without_hidden_siblings()
            context = self.copies.merge(self.session_context(pending) or EMPTY_COPY, seen.without_values())
            pending.context, pending.siblings = encode_copy(context), copy.values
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

    # -- the store phase

    def begin_write(self, now_ns: int, pending: PendingOperation, seen: Copy) -> None:
        """Give the new value a version tag above that of `seen`, and start the store phase. From here on, a
        timeout leaves the outcome unknown.
        """
        if self.lanes is None:
            stamp = self.stamp_after(pending, seen)
            copy = self.copies.resolver.write(seen, self.node, stamp, pending.value)
        else:
            copy = self.write_sibling(self.lanes, pending, seen)
            stamp = copy.tag[0]
        pending.writing = True
        pending.token = max(pending.token, stamp)
        self.begin_store(now_ns, pending, copy, [])

    def write_sibling(self, lanes: Lanes, pending: PendingOperation, held: Copy) -> Copy:
        """Return the copy for a write that supersedes what its session has read, or else all of `held`."""
        key, context = pending.operation.key, self.session_context(pending)
        held = self.copies.merge(held, self.copies.get(key))
        if context is None:
            values = pending.operation.siblings or (pending.value,)
            return lanes.replace(key, held, self.stamp_after(pending, held), values)
        stamp = self.stamp_after(pending, held if held.tag > context.tag else context)
        copy, context = lanes.add(key, held, context, stamp, pending.value)
        pending.context = encode_copy(context)
        return copy

    def session_context(self, pending: PendingOperation) -> Copy | None:
        """Return the versions of the key that the session has read, or None if it has not read the key."""
        return decode_copy(pending.operation.context) if pending.operation.context else None

    def stamp_after(self, pending: PendingOperation, seen: Copy) -> int:
        """Allocate a timestamp above the tag of `seen` and above everything the session has seen."""
        return self.timestamps.next(max(seen.tag[0], self.session_time(pending)))

    def session_time(self, pending: PendingOperation) -> int:
        """Return the timestamp that a write must exceed (monotonic writes, writes follow reads)."""
        return pending.token

    def required_acks(self, quorums: Quorums, operation: KeyOperation) -> int:
        """Return the write quorum of an operation: its own override, or the keyspace's W."""
        return operation.write_quorum or quorums.w

    def begin_store(
        self, now_ns: int, pending: PendingOperation, copy: Copy, holding: Iterable[NodeId]
    ) -> None:
        """Start a store phase and wait for a write quorum. Replicas in `holding` count as acknowledged."""
        operation = pending.operation
        parts = [
            RequiredQuorum(nodes, self.required_acks(q, operation))
            for nodes, q in self.preference_lists(operation.key)
        ]
        if self.lanes is not None and pending.writing and self.node in self.placement.replicas(operation.key):
            parts.append(
                RequiredQuorum((self.node,), 1)
            )  # After a crash, it must know which lanes are taken.
        phase = Phase(self.timestamps.next_id(), parts, encode_copy(copy), False, dict.fromkeys(holding))
        self.phases.begin(now_ns, pending, phase)
        self.send_phase(now_ns, pending)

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

    # -- sending

    def preference_lists(self, key: bytes) -> list[tuple[tuple[NodeId, ...], Quorums]]:
        """Return the replicas and quorums of `key`, one entry for each membership (two during a change)."""
        return self.placement.preference_lists(key)

    def send_phase(self, now_ns: int, pending: PendingOperation) -> None:
        """Send the current phase's request to each replica that has not responded.

        With sloppy quorums, a suspected replica's request also goes to a fallback node (Dynamo 4.6).
        """
        phase, key, suspected = pending.phase, pending.operation.key, self.handoff.suspected
        item = self.phase_request(phase, key, 0)
        if not (suspected or phase.answers or phase.fallbacks or phase.resends):
            for node in phase.members():
                self.send_request(now_ns, node, item)
            return
        earlier_fallbacks = set(phase.fallbacks)
        for node in phase.members():
            if node not in phase.answers:
                if phase.resends is None or phase.resends.allow(now_ns, node):
                    self.send_request(now_ns, node, item)
                if node in suspected and self.needs_fallback(pending, node):
                    for other in self.placement.fallback_nodes(key):
                        if other not in suspected and other not in phase.fallbacks:
                            phase.fallbacks[other] = node
                            break
        for other, node in phase.fallbacks.items():
            resends = phase.resends if other in earlier_fallbacks else None
            if node not in phase.answers and (resends is None or resends.allow(now_ns, other)):
                self.send_request(now_ns, other, self.phase_request(phase, key, node))

    def needs_fallback(self, pending: PendingOperation, replica: NodeId) -> bool:
        """Return True if a suspected replica may have a fallback node, and has none that is unsuspected."""
        chosen = (node for node, place in pending.phase.fallbacks.items() if place == replica)
        is_sloppy = self.options.sloppy and not pending.operation.is_strict
        return is_sloppy and all(node in self.handoff.suspected for node in chosen)

    def phase_request(self, phase: Phase, key: bytes, hint: NodeId) -> Ask | Store:
        """Build a phase's query or store. A nonzero `hint` names the replica that the receiver substitutes
        for.
        """
        if phase.store is None:
            return Ask(phase.number, key, phase.values)
        return Store(phase.number, key, phase.store, hint)

    def retransmit(self, now_ns: int, pending: PendingOperation) -> None:
        """Suspect the nodes that have not responded in time, and resend the phase to them."""
        for node in pending.phase.members():
            if node not in pending.phase.answers:
                self.handoff.suspect(now_ns, node)
        for node, place in pending.phase.fallbacks.items():
            if place not in pending.phase.answers and node not in pending.phase.blanks:
                self.handoff.suspect(now_ns, node)
        del pending.phase.parts[: pending.phase.optional_parts]
        pending.phase.optional_parts = 0
        if pending.phase.complete():
            self.on_query_complete(now_ns, pending, pending.phase)
            return
        self.report.count("resends")
        if pending.phase.resends is None:
            pending.phase.resends = Resends(self.in_transit, now_ns - self.options.retry_ns)
        self.send_phase(now_ns, pending)

    def send_request(self, now_ns: int, peer: NodeId, item: Ask | Store) -> None:
        """Queue a query or store for `peer`, or execute it directly if `peer` is this node."""
        if peer != self.node:
            box = self.outbox.batches.get(peer) or self.outbox.batch_for(peer)
            if isinstance(item, Ask):
                box.asks.append(item)
            else:
                box.stores.append(item)
        elif isinstance(item, Ask):
            cell = self.replica.read_copy(item.key, item.values)
            self.local_replies.append((self.disk.turn, item.number, cell, True))
        elif self.replica.accept_store(now_ns, peer, item) and item.number:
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

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        if len(self.phases.pending) > self.options.max_pending:
            return f"{len(self.phases.pending)} pending operations exceed max_pending"
        if self.local_replies and self.local_replies[-1][0] > self.disk.turn:
            return "a local reply waits for a disk write that was never issued"
        return self.phases.find_violation() or self.repairs.find_violation()
