"""One replica of one quorum keyspace: the rules of the papers. README.md says which method keeps which.

Linearizable (Attiya, Bar-Noy, Dolev 1995; with several writers: Lynch & Shvartsman 1997): a write asks a read
quorum for the highest tag, then stores the value under a higher one at a write quorum; a read collects from a
read quorum, and before it answers makes sure that the highest copy is at a write quorum.

Session and eventual (Dynamo 2007): a write stores under a time of this node's clock, later than all its
session has seen; a read takes what R replicas tell. A session's read writes back as well, but only where
replicas disagree, and meets every write quorum: so what a session has seen is at a write quorum, and a token
of one hybrid time is enough, whatever node the session goes on at.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from typing import Any

import msgspec

from comity.protocols.quorum.anti_entropy import AntiEntropy
from comity.protocols.quorum.arithmetic import SIBLINGS, Quorums, lowered, quorum_promise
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
from comity.protocols.quorum.outbox import Mail
from comity.protocols.quorum.phases import NOT_BEGUN, Part, Pending, Phase, Phases
from comity.protocols.quorum.placement import Placement
from comity.protocols.quorum.repairs import Repair, Repairs
from comity.protocols.quorum.timestamps import TimestampAllocator
from comity.protocols.quorum.versions import MAX_STAMP, NOTHING, Copy, Siblings, decode_copy, encode_copy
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

VIEW_CELL = b"q-view"
TOKEN_BYTES = 8
REMEMBERED_REFUSALS = 256
BACKLOG_KEYS, BACKLOG_SPEEDUP = 250, 100
"""A step that collects `BACKLOG_KEYS` tombstones divides the pause before the next by the speedup."""
LEFT_IN_BYTES = 512
"""To take the value out of a smaller copy, where only its tags are wanted, costs more than to send it."""
NOT_ATOMIC = Refused(
    REASON_INVALID,
    "this is a read-modify-write command, which a quorum keyspace cannot run atomically; use raft, paxos, "
    "chain or primary-backup",
)


class QuorumCore(RegisterCore):
    """One replica: it answers for its copies, and coordinates the operations of its clients.

    Raises `UnusableRecord` at construction where what is stored cannot be used.
    """

    protocol = "quorum"

    def __init__(
        self, context: CoreContext, options: QuorumOptions, cells: Cells, semantics: RegisterSemantics
    ) -> None:
        super().__init__(context, cells)
        self.options = options
        self.semantics = semantics
        self.placement = Placement(self.recovered_view(), options.n, options.r, options.w)
        self.stamps = TimestampAllocator(context.wall_ms, self.disk)
        self.copies = LocalStore(self.node, options, self.disk, self.placement, self.stamps, self.report)
        self.mail = Mail(self.effects, self.placement, self.stamps, options.sync_bytes)
        self.hints = Hints(self.copies)
        self.handoff = Handoff(self.copies, self.hints, self.mail)
        self.rounds = AntiEntropy(context.stream("quorum rounds"), self.copies, self.handoff, self.mail)
        self.phases = Phases(options, self.report)
        self.repairs = Repairs(self.copies)
        self.own: deque[tuple[int, int, bytes | None, bool]] = deque()
        """(turn that must be durable, phase, copy, whether it is an answer): this node's own part in
        its phases, which counts only then."""
        self.taken_ns = 0
        self.handlers: dict[type, Handler] = {
            Turn: self.on_turn,
            Ping: self.on_ping,
            Pong: self.on_pong,
            Compare: self.rounds.on_compare,
            Differ: self.rounds.on_differ,
            Listing: self.rounds.on_listing,
            Missing: self.rounds.on_missing,
            Push: self.rounds.on_push,
            Pushed: self.rounds.on_pushed,
            Agreed: self.rounds.on_agreed,
        }

    # -- life

    def recovered_view(self) -> View:
        """The latest view that this replica has adopted: a promise to refuse older ones survives a crash."""
        stored = self.disk.recovered(VIEW_CELL, msgspec.msgpack.Decoder(View).decode, self.context.view)
        return max(self.context.view, stored, key=lambda view: view.epoch)

    def start(self, now_ns: int) -> None:
        """Begin to hash what is held; the first round comes after a while."""
        self.report.remember("start", now_ns, self.placement.view)
        self.stamps.begin_numbering()
        self.copies.begin_building(now_ns)
        self.rounds.check_settled(now_ns)
        self.rounds.schedule(now_ns)
        self.handoff.arm_heartbeat(now_ns)

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a later view. That is durable before anything of it is answered, since answers wait for the
        disk. Quorums are counted anew among its replicas; what is being stored keeps its tag."""
        if view.epoch <= self.placement.view.epoch:
            return
        self.report.remember("view", now_ns, view)
        self.disk.put(VIEW_CELL, msgspec.msgpack.encode(view))
        self.placement.adopt(view)
        self.rounds.start_anew()
        self.handoff.start_anew()
        self.repairs.finished.clear()
        self.copies.begin_building(now_ns)
        self.rounds.check_settled(now_ns)
        for pending in list(self.phases.pending.values()):
            if pending.phase.store is None:
                self.begin_asking(now_ns, pending, pending.phase.values)
            else:
                self.begin_storing(now_ns, pending, decode_copy(pending.phase.store), [])
        self.rounds.schedule(now_ns)
        self.handoff.arm_heartbeat(now_ns)
        self.hear_early(now_ns, view.epoch)

    def wake(self, now_ns: int) -> None:
        """Carry out what is due."""
        if now_ns >= self.copies.build_due_ns:
            self.copies.build(now_ns)
            self.rounds.check_settled(now_ns)
            self.handoff.arm_heartbeat(now_ns)
        for pending in self.phases.overdue(now_ns):
            self.ask_again(now_ns, pending)
        if now_ns >= self.handoff.heartbeat_due_ns:
            self.handoff.heartbeat(now_ns)
        if now_ns >= self.rounds.retry_ns:
            self.rounds.retry(now_ns)
        if now_ns >= self.rounds.due_ns:
            self.rounds.begin(now_ns)
        if now_ns >= self.copies.collect_due_ns:
            self.collect(now_ns)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The least of the deadlines of the parts."""
        copies, rounds = self.copies, self.rounds
        return min(
            copies.build_due_ns,
            self.phases.due_ns,
            self.handoff.heartbeat_due_ns,
            rounds.retry_ns,
            rounds.due_ns,
            copies.collect_due_ns,
        )

    def take(self, now_ns: int) -> Effects:
        """Close the batch of this turn."""
        self.taken_ns = now_ns
        self.count_own(now_ns)
        if self.mail.boxes:
            self.mail.flush()
        self.disk.close_turn()
        return super().take(now_ns)

    @property
    def busy(self) -> bool:
        """Whether `take` has anything to do or to hand over."""
        own = self.own
        return bool(
            self.disk.dirty or self.mail.boxes or self.effects or (own and self.own_counts(own[0][0]))
        )

    def persisted(self, now_ns: int, writes: int) -> None:
        """Turns are durable: this node's own part in its phases counts."""
        self.disk.persisted(writes)
        self.count_own(now_ns)

    # -- peers

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """A message from a peer; of another view than the one in force it is not looked at."""
        handler = self.handlers.get(type(message))
        epoch = self.placement.view.epoch
        if sender == self.node or sender < 1:
            self.report.drop(sender, message, "impossible sender")
        elif type(message) is Stale:
            self.report.remember("stale", now_ns, sender, message.epoch)
            self.report.count("told_of_a_later_view")
        elif handler is None:
            self.report.drop(sender, message, "not a message of quorum")
        elif not self.fenced(message.epoch):
            self.handoff.heard(now_ns, sender)
            handler(now_ns, sender, message)
            if self.rounds.settled < epoch:
                self.rounds.check_settled(now_ns)
        elif message.epoch > epoch:
            self.report.count("too_new")
            self.early.keep(sender, message)
        else:
            self.report.drop(sender, message, "an older view")
            self.mail.send(sender, Stale(epoch))

    def fenced(self, epoch: int) -> bool:
        """Whether a message is of another view and must not count, older or newer: quorums of two views need
        not meet (Vertical Paxos: the epoch is the fencing token)."""
        return epoch != self.placement.view.epoch

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """Perhaps it is gone: others stand in sooner, and it is asked again later."""
        if peer in self.placement.view.everyone():
            self.handoff.suspect(now_ns, peer)

    def on_ping(self, now_ns: int, sender: NodeId, ping: Ping) -> None:
        """Somebody suspects this node."""
        self.mail.send(sender, Pong(ping.epoch))

    def on_pong(self, now_ns: int, sender: NodeId, pong: Pong) -> None:
        """That it was heard of has cleared the suspicion."""

    # -- the replica's half: what coordinators ask, this node among them

    def on_turn(self, now_ns: int, sender: NodeId, turn: Turn) -> None:
        """Everything a peer had for this replica in one of its turns."""
        if max(len(turn.asks), len(turn.stores), len(turn.answers), len(turn.stored)) > MAX_ITEMS:
            self.report.drop(sender, turn, "too many items")
            return
        for number in turn.stored:
            if number in self.handoff.handovers:
                self.handoff.given(now_ns, sender, number)
            else:
                self.stored(now_ns, sender, number)
        for answer in turn.answers:
            self.answered(now_ns, sender, answer.number, answer.cell)
        stored: list[int] = []
        for store in turn.stores:
            if self.put_off():
                break
            if self.accept(now_ns, sender, store) and store.number:
                stored.append(store.number)
        if stored:
            self.mail.to(sender).stored += stored
        if turn.asks:
            answers = self.mail.to(sender).answers
            for ask in turn.asks:
                if self.put_off():
                    break
                answers.append(Answer(ask.number, self.held(ask.key, ask.values)))

    def put_off(self) -> bool:
        """Whether this turn has done enough for others: what is not answered is asked again."""
        if self.disk.cells.full:
            self.report.count("put_off")
            return True
        return False

    def accept(self, now_ns: int, sender: NodeId, store: Store) -> bool:
        """Merge a copy, or hold it for another; whether this replica has it now."""
        copy = self.copies.legal(sender, store, store.cell)
        if copy is None:
            return False
        if not store.hint:
            return self.copies.accept(now_ns, sender, store, store.key, copy) is not None
        holders = self.placement.holders(store.key)
        if not self.options.sloppy or self.node in holders or store.hint not in holders:
            self.report.drop(sender, store, "a hint for the wrong node")
            return False
        held = self.hints.hold(store.hint, store.key, copy)
        self.handoff.arm_heartbeat(now_ns)
        return held

    def held(self, key: bytes, values: bool) -> bytes | None:
        """What this replica knows of a key, what it holds for others included."""
        cell = self.disk.cells.get(CLIENT + key)
        hinted = self.hints.of_anybody(key) if self.hints.to else NOTHING
        if not hinted.entries and (values or cell is None or len(cell) <= LEFT_IN_BYTES):
            return cell
        copy = self.copies.merge(decode_copy(cell), hinted)
        return encode_copy(copy if values else copy.without_values())

    def request(self, now_ns: int, peer: NodeId, item: Ask | Store) -> None:
        """Ask a peer or this node itself for its part in a phase."""
        if peer != self.node:
            box = self.mail.to(peer)
            if isinstance(item, Ask):
                box.asks.append(item)
            else:
                box.stores.append(item)
        elif isinstance(item, Ask):
            self.own.append((self.disk.turn, item.number, self.held(item.key, item.values), True))
        elif self.accept(now_ns, peer, item) and item.number:
            self.own.append((self.disk.turn, item.number, None, False))

    def own_counts(self, turn: int) -> bool:
        """Whether what this node itself did in that turn may be counted: once it is durable."""
        return turn <= self.disk.synced

    def count_own(self, now_ns: int) -> None:
        """Count answers and acknowledgements of this node itself."""
        while self.own and self.own_counts(self.own[0][0]):
            _, number, cell, answer = self.own.popleft()
            if answer:
                self.answered(now_ns, self.node, number, cell)
            else:
                self.stored(now_ns, self.node, number)

    # -- the coordinator's half

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Begin an operation, or say why not."""
        refusal = self.refusal(operation)
        pending = Pending(request, operation, int.from_bytes(operation.token, "big"), now_ns, NOT_BEGUN)
        if refusal is None and operation.writes:
            now_ms = self.stamps.wall_ms()
            pending.value, pending.answer = self.semantics.change(operation.payload, None, now_ms)
            pending.removes = not self.semantics.blind(operation.payload)
            if pending.removes and pending.value is not None:
                refusal = NOT_ATOMIC
        if refusal is not None:
            self.report.count("refused")
            self.reply(request, refusal)
        elif not operation.writes or self.asks_before_writing(pending):
            values = not operation.writes or pending.removes or self.options.conflicts == SIBLINGS
            self.begin_asking(now_ns, pending, values)
        else:
            self.begin_writing(now_ns, pending, self.copies.of(operation.key))

    def refusal(self, operation: KeyOperation) -> Refused | None:
        """Why this operation cannot be carried out as asked; None if it can."""
        level, most = operation.level, self.options.max_pending
        if not self.placement.view.nodes:
            return Refused(REASON_BUSY, "the membership of this keyspace is not known yet")
        if len(self.phases.pending) >= most:
            return Refused(REASON_OVERLOADED, f"{most} requests are already pending on this node")
        if operation.token:
            seen = int.from_bytes(operation.token, "big")
            if len(operation.token) != TOKEN_BYTES or seen > MAX_STAMP:
                return Refused(REASON_INVALID, "the token is not from a quorum keyspace: start a new session")
            if not self.stamps.plausible(seen):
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
        if not self.placement.everywhere:
            return self.beyond_promise(operation)
        asked = (level, operation.read_quorum, operation.write_quorum)
        refusals = self.placement.refusals
        if asked not in refusals:
            if len(refusals) >= REMEMBERED_REFUSALS:
                refusals.clear()
            refusals[asked] = self.beyond_promise(operation)
        return refusals[asked]

    def beyond_promise(self, operation: KeyOperation) -> Refused | None:
        """Whether the replicas of its key cannot give what it asks for."""
        options, level = self.options, operation.level
        for nodes, quorums in self.placement.lists(operation.key):
            if level != EVENTUAL and options.sloppy:
                return Refused(
                    REASON_INVALID, f"sloppy quorums support only {EVENTUAL} consistency; set sloppy=false"
                )
            if level == LINEARIZABLE:
                promise = quorum_promise(quorums.n, quorums.r, quorums.w, options.sloppy, options.conflicts)
                if promise.level != LINEARIZABLE:
                    return Refused(REASON_INVALID, f"not {level}: {'; '.join(promise.reasons)}")
            reason = lowered(quorums, level, operation.read_quorum, operation.write_quorum)
            if reason:
                return Refused(REASON_INVALID, f"{reason} (replicas {', '.join(map(str, nodes))})")
        return None

    def read_need(self, quorums: Quorums, operation: KeyOperation) -> int:
        """How many answers of one list are needed: at session and linearizable never fewer than meet every
        write."""
        need = operation.read_quorum or quorums.r
        return need if operation.level == EVENTUAL else max(need, quorums.meeting_read)

    def write_need(self, quorums: Quorums, operation: KeyOperation) -> int:
        """How many acknowledgements of one list are needed."""
        return operation.write_quorum or quorums.w

    def lists_of(self, key: bytes) -> list[tuple[tuple[NodeId, ...], Quorums]]:
        """Where quorums are needed: in both memberships while a view has outgoing nodes."""
        return self.placement.lists(key)

    def asks_before_writing(self, pending: Pending) -> bool:
        """Whether a write has to know what there is: for a tag above all (ABD), for the reply of a removal,
        or for a causal context where this node holds no copy."""
        operation = pending.operation
        if operation.level == LINEARIZABLE or pending.removes:
            return True
        return self.options.conflicts == SIBLINGS and self.node not in self.placement.holders(operation.key)

    def begin_asking(self, now_ns: int, pending: Pending, values: bool) -> None:
        """Ask all replicas, wait for R."""
        operation = pending.operation
        parts = [Part(nodes, self.read_need(q, operation)) for nodes, q in self.lists_of(operation.key)]
        self.begin(now_ns, pending, Phase(self.stamps.next_number(), parts, None, values))

    def begin_writing(self, now_ns: int, pending: Pending, seen: Copy) -> None:
        """Take a new tag; from here on the write may happen."""
        stamp = self.stamp_after(pending, seen)
        pending.writing = True
        pending.token = max(pending.token, stamp)
        copy = self.copies.resolver.write(seen, self.node, stamp, pending.value)
        self.begin_storing(now_ns, pending, copy, [])

    def stamp_after(self, pending: Pending, seen: Copy) -> int:
        """A time above all that the operation and its session have seen."""
        return self.stamps.next(max(seen.tag[0], self.session_time(pending)))

    def session_time(self, pending: Pending) -> int:
        """Writes of a session follow what it has seen."""
        return pending.token

    def begin_storing(self, now_ns: int, pending: Pending, copy: Copy, holding: Iterable[NodeId]) -> None:
        """Store at all replicas that do not hold it yet, wait for W."""
        operation = pending.operation
        parts = [Part(nodes, self.write_need(q, operation)) for nodes, q in self.lists_of(operation.key)]
        phase = Phase(self.stamps.next_number(), parts, encode_copy(copy), False, dict.fromkeys(holding))
        self.begin(now_ns, pending, phase)

    def begin(self, now_ns: int, pending: Pending, phase: Phase) -> None:
        """Send a phase to its replicas."""
        self.phases.begin(now_ns, pending, phase)
        self.ask_members(now_ns, pending, phase)

    def ask_members(self, now_ns: int, pending: Pending, phase: Phase) -> None:
        """Ask every replica that has not answered; in sloppy quorums also one that stands in for a suspected
        one."""
        key, suspected = pending.operation.key, self.handoff.suspected
        item = self.item(phase, key, 0)
        for node in phase.members():
            if node not in phase.answers:
                self.request(now_ns, node, item)
                if self.options.sloppy and node in suspected and node not in phase.stands_for.values():
                    for other in self.placement.beyond(key):
                        if other not in suspected and other not in phase.stands_for:
                            phase.stands_for[other] = node
                            break
        for other, node in phase.stands_for.items():
            if node not in phase.answers:
                self.request(now_ns, other, self.item(phase, key, node))

    def item(self, phase: Phase, key: bytes, hint: NodeId) -> Ask | Store:
        """What a phase says to a replica."""
        if phase.store is None:
            return Ask(phase.number, key, phase.values)
        return Store(phase.number, key, phase.store, hint)

    def ask_again(self, now_ns: int, pending: Pending) -> None:
        """Suspect the replicas that have not answered in time, and ask them again."""
        for node in pending.phase.members():
            if node not in pending.phase.answers:
                self.handoff.suspect(now_ns, node)
        self.report.count("resends")
        self.ask_members(now_ns, pending, pending.phase)

    def answered(self, now_ns: int, node: NodeId, number: int, cell: bytes | None) -> None:
        """A replica told what it holds, durably."""
        pending = self.phases.of.get(number)
        if pending is None:
            self.repair(now_ns, self.repairs.late(node, number, cell))
            return
        phase = pending.phase
        place = phase.place_of(node)
        if phase.store is not None or not place:
            self.report.drop(node, None, "an answer to no question")
            return
        copy = self.copies.read(node, None, cell)
        if copy is None:
            return
        phase.answers[place] = copy
        if phase.complete():
            self.asked(now_ns, pending, phase)

    def asked(self, now_ns: int, pending: Pending, phase: Phase) -> None:
        """A read quorum has answered: answer the client, or write."""
        copy = NOTHING
        for held in phase.answers.values():
            if held is not None and held.entries:
                copy = self.copies.merge(copy, held) if copy.entries else held
        operation = pending.operation
        if not operation.writes or pending.removes:
            # Not the tag's time: one that others' clocks have led astray is ahead of when the value expires.
            now_ms = self.stamps.wall_ms()
            pending.value, pending.answer = self.semantics.change(operation.payload, copy.value, now_ms)
        if not operation.writes or (pending.removes and pending.value == copy.value):
            self.finish_read(now_ns, pending, phase, copy)
        elif pending.removes and pending.value is not None:
            self.phases.end(pending)
            self.report.count("refused")
            self.reply(pending.request, NOT_ATOMIC)
        else:
            self.begin_writing(now_ns, pending, copy)

    def finish_read(self, now_ns: int, pending: Pending, phase: Phase, copy: Copy) -> None:
        """Answer, after writing back where the level wants it."""
        pending.token = max(pending.token, copy.tag[0])
        if self.must_write_back(pending, phase, copy):
            self.report.count("write_backs")
            self.begin_storing(now_ns, pending, copy, phase.holding(copy))
        else:
            self.succeed(pending)
            self.repair(now_ns, self.repairs.after(pending.operation.key, phase, copy))

    def must_write_back(self, pending: Pending, phase: Phase, copy: Copy) -> bool:
        """Whether a read has yet to make sure that no later read finds less (ABD)."""
        return pending.operation.level != EVENTUAL and not self.at_write_quorum(pending, phase, copy)

    def at_write_quorum(self, pending: Pending, phase: Phase, copy: Copy) -> bool:
        """Whether a write quorum of each membership has told that it holds this copy, durably. That all of a
        read quorum do is not enough where R < W."""
        if not copy.entries:
            return True
        holding = phase.holding(copy)
        return all(
            sum(1 for node in nodes if node in holding) >= self.write_need(quorums, pending.operation)
            for nodes, quorums in self.lists_of(pending.operation.key)
        )

    def repair(self, now_ns: int, repairs: Iterable[Repair]) -> None:
        """Send stale replicas the newest copy. No acknowledgement is wanted: what is lost is repaired by the
        next read, or by anti-entropy."""
        for node, key, copy in repairs:
            if copy.entries:
                self.report.count("repairs")
                self.request(now_ns, node, Store(0, key, encode_copy(copy)))

    def stored(self, now_ns: int, node: NodeId, number: int) -> None:
        """A replica holds the copy of a phase, or a later one, durably."""
        pending = self.phases.of.get(number)
        if pending is None:
            return
        phase = pending.phase
        place = phase.place_of(node)
        if phase.store is None or not place:
            self.report.drop(node, None, "an acknowledgement of nothing")
            return
        phase.answers[place] = None
        if phase.complete():
            self.succeed(pending)

    def succeed(self, pending: Pending) -> None:
        """An operation took effect."""
        self.phases.end(pending)
        self.report.count("writes" if pending.writing else "reads")
        token = pending.token.to_bytes(TOKEN_BYTES, "big") if pending.token else b""
        self.reply(pending.request, Answered(pending.answer, token))

    def abandon(self, now_ns: int, request: RequestId) -> Refused | Unknown:
        """The deadline of a request has passed."""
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

    # -- forgetting removals

    def collect(self, now_ns: int) -> None:
        """Look at some tombstones, the oldest first.

        A tombstone is in the way of older copies of its key. It may go when no replica of the key's list can
        still hold one: when it is older than the grace time, which bounds how late a message or a hint may
        come, and when a round with every other node of the list began after this replica had the tombstone.
        A node that is down holds up the collection of the removals it has not heard of.
        """
        copies = self.copies
        copies.collect_due_ns = NEVER
        before = len(copies.tombstones)
        for key, since_ns in list(islice(copies.tombstones.items(), self.options.collect_keys)):
            copy = copies.of(key)
            young = copies.within_grace(copy)
            if not copy.entries or not copy.removed:
                del copies.tombstones[key]
            elif key not in copies.strays and not young and self.rounds.agreed_since(key, since_ns):
                copies.remove(key)
                self.report.count("tombstones_collected")
            else:
                copies.tombstones[key] = copies.tombstones.pop(key)  # to the end: the others have their turn
        if copies.tombstones:
            backlog = before - len(copies.tombstones) >= BACKLOG_KEYS
            copies.collect_due_ns = now_ns + self.options.collect_ns // (BACKLOG_SPEEDUP if backlog else 1)

    # -- looking inside

    @property
    def current(self) -> View:
        """The view in force."""
        return self.placement.view

    @property
    def settled(self) -> int:
        """The highest epoch whose state has moved, as far as this replica can tell."""
        return self.rounds.settled

    def client_value(self, cell: bytes) -> bytes | None:
        """The client's value in a cell of this core."""
        try:
            return decode_copy(cell).value
        except msgspec.DecodeError as error:
            raise UnusableRecord(f"a durable copy cannot be read: {error}") from None

    @property
    def listable(self) -> bool:
        """Always true: an outdated copy loses to a newer tag."""
        return True

    def version(self, cell: bytes) -> tuple[int, int]:
        """The highest tag in a cell."""
        return decode_copy(cell).tag

    def covers(self, nodes: Collection[NodeId]) -> bool:
        """Whether these nodes intersect every write quorum of every key, in each membership."""
        sizes = self.placement.sizes
        return bool(sizes) and all(
            sum(node not in nodes for node in members) < quorums.w for members, quorums in sizes
        )

    def values(self, cell: bytes) -> list[bytes]:
        """The siblings in a cell, without tombstones."""
        return [values[0] for _, _, values in decode_copy(cell).entries if values and values[0]]

    def trim(self, now_ns: int, key: bytes, remainder: Callable[[bytes], bytes | None]) -> None:
        """Drop expired data from this replica's copy."""
        self.copies.trim(now_ns, key, remainder)

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """The later of two hybrid times."""
        return max(first, second)

    def siblings(self, key: bytes) -> tuple[tuple[bytes, ...], Any]:
        """(concurrent values that this replica holds of a key, the latest first; their causal context)."""
        copy = self.copies.of(key)
        return tuple(value for value in copy.values if value is not None), copy.context()

    def flaw(self) -> str:
        """What the parts contradict each other in; empty where nothing does."""
        if len(self.phases.pending) > self.options.max_pending:
            return f"{len(self.phases.pending)} operations are pending"
        if self.own and self.own[-1][0] > self.disk.turn:
            return "an own part waits for a turn that is not there"
        parts = (self.stamps, self.phases, self.repairs, self.hints, self.handoff, self.rounds, self.copies)
        return next((flaw for part in parts if (flaw := part.flaw())), "")

    def deep_check(self) -> None:
        """Walk the cells and compare the trees and the books with them."""
        self.check()
        if flaw := self.copies.flaw_within() or self.hints.flaw_within():
            raise self.report.broken(flaw)

    def status(self) -> Mapping[str, Any]:
        """For people and dashboards."""
        view, options, resolver = self.placement.view, self.options, self.copies.resolver
        now_ns, current = self.taken_ns, self.rounds.current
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
            "strays": len(self.copies.strays),
            "tombstones": len(self.copies.tombstones),
            "round_with": current.peer if current is not None else 0,
            "trees_built": self.copies.trees_built,
            "synced_ns_ago": {str(node): now_ns - at for node, at in sorted(self.rounds.agreed.items())},
            "staleness_ns": self.rounds.staleness_ns(now_ns),
            "siblings_dropped": resolver.trimmed if isinstance(resolver, Siblings) else 0,
            "counts": dict(sorted(self.report.counts.items())),
            "dropped": dict(sorted(self.report.dropped.items())),
        }
        for nodes, quorums in self.placement.sizes[:1]:
            n, r, w = quorums.n, quorums.r, quorums.w
            status["quorums"] = {"n": n, "r": r, "w": w, "of": len(nodes)}
            status["promise"] = quorum_promise(n, r, w, options.sloppy, options.conflicts).level
        return status
