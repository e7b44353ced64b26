"""One replica of one gossip keyspace: the rules of the papers. README.md says which method keeps which."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from comity.protocols.gossip.buffer import Buffer
from comity.protocols.gossip.clock import MILLISECOND_NS, Clock
from comity.protocols.gossip.exchange import Exchange
from comity.protocols.gossip.log import DeltaLogs
from comity.protocols.gossip.membership import Membership, Peer
from comity.protocols.gossip.messages import Batch, Gossip
from comity.protocols.gossip.messages import Cells as Part
from comity.protocols.gossip.options import GossipOptions
from comity.protocols.gossip.pending_acks import PendingAcks, Turn
from comity.protocols.gossip.records import BOOKKEEPING, Bookkeeping, decode_bookkeeping, encode
from comity.protocols.gossip.stability import Stability
from comity.protocols.gossip.states import States
from comity.protocols.gossip.transfer import IncomingState
from comity.protocols.gossip.vectors import Counts, covers, decode_token, joined_tokens, merged
from comity.replica import (
    CAUSAL,
    EVENTUAL,
    LINEARIZABLE,
    NEVER,
    REASON_BUSY,
    REASON_INVALID,
    REASON_OVERLOADED,
    REASON_STOPPED,
    SEQUENTIAL,
    SESSION,
    Cells,
    CoreContext,
    Effects,
    KeyOperation,
    LatticeSemantics,
    NodeId,
    Refused,
    RequestId,
    Send,
    Unknown,
    View,
)
from comity.replica.registers import RegisterCore

LEVELS = (CAUSAL, SESSION, EVENTUAL)
TOO_STRONG = (
    "gossip cannot be {level}: each replica serves requests on its own, even during a partition (CAP "
    "theorem). Supported levels: causal, session, eventual. For {level}, use raft, paxos, chain or "
    "primary-backup"
)
NODE_BITS = 24
NODE_MASK = (1 << NODE_BITS) - 1
COUNTED = ("collected", "transfers", "stale_parts", "duplicates", "overflows", "clock_refusals")


class GossipCore(RegisterCore):
    """One replica: delta-state CRDTs, causal delivery, anti-entropy, causal stability."""

    protocol = "gossip"

    def __init__(
        self, context: CoreContext, options: GossipOptions, cells: Cells, semantics: LatticeSemantics
    ) -> None:
        super().__init__(context, cells)
        self.options = options
        self.semantics = semantics
        self.random = context.stream("gossip")
        self.now_ns = 0
        fresh = Bookkeeping(origin=self.node)
        book = self.book = self.disk.recovered(BOOKKEEPING, decode_bookkeeping, fresh)
        self.book_changed = False
        self.vector = book.vector
        """What has been delivered here."""
        self.clock = Clock(context, book.stamp, options.max_drift_ns, self.report)
        self.turns = PendingAcks(self.disk, book.vector)
        self.states = States(self.disk, self.turns, semantics)
        self.logs = DeltaLogs(book, self.disk, self.states)
        self.buffer = Buffer(options.max_buffer_bytes)
        self.membership = Membership(self.node, book)
        self.stability = Stability(book, self.membership, self.logs)
        self.incoming = IncomingState(book, self.states, self.clock, 2 * options.round_ns)
        self.exchange = Exchange(options, self.random, self.membership, self.logs, self.buffer, self.incoming)

        self.deltas: dict[bytes, bytes] = {}
        """The writes of this turn, joined a key."""
        self.deltas_bytes = 0
        self.known_after: Counts = {}
        """What had been delivered when this replica published last in this life. Of an earlier life it does
        not know, so the first batch names all it depends on."""
        self.waiting: dict[RequestId, tuple[KeyOperation, Counts]] = {}
        """Operations whose session has seen more than is here, in order of arrival."""
        self.grew = False
        """Whether some of them may be carried out now."""
        self.alone_due_ns = self.retry_due_ns = NEVER

    # -- life

    def start(self, now_ns: int) -> None:
        """Adopt the view given at birth, and hear from everyone."""
        book = self.book
        self.report.remember("start", now_ns, book.view.epoch, book.counter)
        self.view(now_ns, self.context.view)
        if self.incoming.receiving:
            self.incoming.due_ns = now_ns
        if self.membership.belongs and not book.joined and book.transfer is None:
            self.alone_due_ns = now_ns + self.options.alone_ns
        self.exchange.ask_everyone(now_ns)

    def wake(self, now_ns: int) -> None:
        """Carry out what is due."""
        self.now_ns = now_ns
        if now_ns >= self.alone_due_ns:
            self.alone_due_ns = NEVER
            if not self.book.joined and self.book.transfer is None:
                self.found()
                self.grew = True
        if now_ns >= self.exchange.round_due_ns:
            self.begin_round(now_ns)
        if now_ns >= self.retry_due_ns:
            self.retry(now_ns)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The least of the deadlines in force."""
        return min(self.exchange.round_due_ns, self.retry_due_ns, self.incoming.due_ns, self.alone_due_ns)

    def take(self, now_ns: int) -> Effects:
        """Close the turn: one batch of its writes, one message a peer."""
        self.now_ns = now_ns
        if self.grew:
            self.carry_out_waiting(now_ns)
        published = self.publish(now_ns) if self.deltas else None
        if published is not None:
            self.stability.count_reports()
        if self.states.collectable and (collected := self.stability.collect(self.options.collect_keys)):
            self.report.count("collected", collected)
            self.book_changed = True
        if now_ns >= self.incoming.due_ns:
            self.pursue_transfer(now_ns)
        for peer, message in self.exchange.messages(now_ns, published):
            self.send(peer, message)
        if self.book_changed:
            self.book.stamp = self.clock.time.pack()
            self.disk.put(BOOKKEEPING, encode(self.book))
            self.book_changed = False
        self.turns.close(self.vector)
        return super().take(now_ns)

    @property
    def busy(self) -> bool:
        """Whether `take` has anything to do or to hand over."""
        return bool(
            self.deltas
            or self.disk.dirty
            or self.book_changed
            or (self.grew and self.waiting)
            or self.states.collectable
            or self.now_ns >= self.incoming.due_ns
            or any(
                peer.asks or peer.ask or peer.tell or peer.wants >= 0
                for peer in self.membership.peers.values()
            )
            or self.effects
        )

    def persisted(self, now_ns: int, writes: int) -> None:
        """Turns are durable: their answers may go, and reads need not wait for their keys."""
        self.now_ns = now_ns
        for request, reply, seen in self.turns.persisted(writes):
            self.reply(request, self.turns.answered(reply, seen))

    # -- peers

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """A message from a peer."""
        self.now_ns = now_ns
        peer = self.membership.peers.get(sender)
        if type(message) is not Gossip:
            self.report.drop(sender, message, "not a message of gossip")
        elif peer is None:
            self.report.drop(sender, message, "not of this view")
        elif message.epoch < self.book.view.epoch:  # The epoch is the fencing token.
            self.report.drop(sender, message, "of an older view")
        elif not self.clock.conceivable(dict(message.vector), self.vector):
            self.report.drop(sender, message, "writes ahead of time")
        else:
            self.learn_admissions(now_ns, message)
            peer.hear(now_ns, message)
            fenced = self.membership.fenced(peer)
            peer.ready = message.ready and not fenced
            if fenced:
                self.report.drop(sender, message, "out of a view and has not started over")
                peer.tell = True
            else:
                self.on_gossip(now_ns, peer, message)

    def on_gossip(self, now_ns: int, peer: Peer, message: Gossip) -> None:
        """A peer says what it has, gives what it was asked for, and asks."""
        same_view = message.epoch == self.book.view.epoch
        if same_view:
            self.hear_standing(now_ns, message)
        for batch in message.batches:
            if self.disk.cells.full:
                peer.ask = True  # for the rest, once this turn is over
                break
            self.take_in(now_ns, peer.node, batch)
        if message.part is not None:
            self.take_cells(now_ns, peer, message.part)
        peer.reported = dict(message.vector)
        if same_view:
            self.stability.note(peer, peer.reported)
        peer.asks = peer.asks or message.pull
        peer.wants = message.wanted if message.wanted >= 0 else peer.wants
        peer.ask = peer.ask or (message.more and not self.incoming.receiving)
        if message.behind:
            self.fell_behind(now_ns, peer)
        if message.batches or peer.reported != self.vector:
            self.exchange.hurry(now_ns)

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """Push nothing to it until it is heard of."""
        if lost := self.membership.peers.get(peer):
            lost.unheard_bytes = self.options.max_unheard_bytes

    # -- views

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a later view."""
        self.now_ns = now_ns
        before, book, membership = self.book.view, self.book, self.membership
        if view.epoch <= before.epoch:
            return
        self.book_changed = True
        self.report.remember("view", view.epoch, view.nodes, view.joining, view.outgoing)
        membership.adopt(view)
        if not membership.belongs:
            self.alone_due_ns = NEVER
            return
        if membership.must_start_over():
            self.start_over(now_ns)
        elif book.joined:
            skipped = before.epoch and view.epoch > before.epoch + 1 and membership.peers
            membership.confirmed = membership.confirmed and not skipped
        elif view.epoch == 1 or not membership.peers:
            self.found()
        elif book.transfer is None:
            self.alone_due_ns = now_ns + self.options.alone_ns
        self.exchange.ask_everyone(now_ns)

    def found(self) -> None:
        """Begin with the empty state, as everybody else."""
        self.report.remember("found", self.book.view.epoch)
        self.book.joined = self.book.view.epoch
        self.alone_due_ns = NEVER
        self.book_changed = True

    def start_over(self, now_ns: int) -> None:
        """Give up what is here: have the state of those who stayed, and write under another name."""
        book, epoch, peers = self.book, self.book.view.epoch, self.membership.peers.values()
        self.report.remember("start over", epoch)
        self.context.note("gossip.start_over", epoch=epoch)
        seen = max((peer.reported.get(book.origin, 0) for peer in peers), default=0)
        book.discarded += max(self.vector.get(book.origin, 0) - seen, 0)
        for request in self.turns.unanswered:
            self.reply(
                request, Unknown("this node was removed from the keyspace and is resetting its replica")
            )
        self.turns.unanswered.clear()
        self.deltas, self.deltas_bytes = {}, 0
        self.logs.forget_all()
        self.vector.clear()
        self.known_after = {}
        book.stable = {}
        book.joined = book.counter = 0
        book.origin = (max(epoch, (book.origin >> NODE_BITS) + 1) << NODE_BITS) | self.node
        self.membership.confirmed = True
        self.membership.gather()
        self.begin_transfer(now_ns, wipe=True)

    def learn_admissions(self, now_ns: int, message: Gossip) -> None:
        """A peer names the nodes that were admitted, maybe this one, which was out of a view then."""
        if self.membership.learn(message.admitted):
            self.book_changed = True
        if self.membership.must_start_over():
            self.start_over(now_ns)

    def hear_standing(self, now_ns: int, message: Gossip) -> None:
        """A peer of the same view says whether it has a state: so this replica belongs, and has it sent, or
        begins with the empty one."""
        membership, book = self.membership, self.book
        if not membership.confirmed and (message.ready or membership.all_heard()):
            membership.confirmed = True  # Somebody who serves, or everybody, knows of no view without it.
            self.report.remember("confirmed", book.view.epoch)
        if book.joined or book.transfer is not None:
            return
        if message.joined:
            self.alone_due_ns = NEVER
            self.begin_transfer(now_ns, wipe=False)
        elif membership.all_heard() and not any(peer.joined for peer in membership.peers.values()):
            self.found()

    @property
    def current(self) -> View:
        """The view in force."""
        return self.book.view

    @property
    def settled(self) -> int:
        """The highest epoch whose state has moved, as far as this replica can tell."""
        return self.membership.settled()

    # -- causal delivery: a batch is applied when all it depends on has been

    def take_in(self, now_ns: int, sender: NodeId, batch: Batch) -> None:
        """A batch has come, from whomever."""
        if batch.last <= self.vector.get(batch.origin, 0):
            self.report.count("duplicates")
        elif flaw := self.flaw_of(batch):
            self.report.drop(sender, batch, flaw)
        elif not self.may_deliver(batch):
            self.retry_due_ns = min(self.retry_due_ns, now_ns + self.options.retry_ns)
            if not self.buffer.add(batch):
                self.report.count("overflows")
        elif self.deliver(now_ns, sender, batch):
            self.deliver_buffered(now_ns)

    def flaw_of(self, batch: Batch) -> str:
        """Why no honest replica can have sent a batch, empty where one can."""
        if (
            batch.origin < 1
            or not 0 < batch.last - batch.previous <= self.options.max_unanswered
            or not batch.deltas
            or len(dict(batch.deltas)) != len(batch.deltas)
        ):
            return "malformed batch"
        if batch.origin == self.book.origin:
            return "writes of ours that we never made"
        if batch.previous < self.vector.get(batch.origin, 0):
            return "batch that does not fit those before it"
        return ""

    def may_deliver(self, batch: Batch) -> bool:
        """Whether the batch before it and all it depends on have been applied here."""
        return not self.incoming.receiving and self.follows(batch) and self.depends_on_delivered(batch)

    def follows(self, batch: Batch) -> bool:
        """Whether it is its origin's next (the causal delta-merging condition)."""
        return self.vector.get(batch.origin, 0) == batch.previous

    def depends_on_delivered(self, batch: Batch) -> bool:
        """Whether what its origin had seen of others is here (COPS)."""
        return covers(self.vector, batch.after)

    def deliver(self, now_ns: int, sender: NodeId, batch: Batch) -> bool:
        """Apply all of a batch, or nothing where it is not legible. Whether it was applied."""
        states = self.states
        seen = {**self.vector, batch.origin: batch.last}
        after: list[tuple[bytes, bytes]] = []
        try:
            for key, delta in batch.deltas:
                self.semantics.check_seen(delta, seen)
                after.append((key, states.merge(states.get(key), delta)))
        except ValueError:
            self.report.drop(sender, batch, "illegible delta")
            return False
        for key, state in after:
            states.store(key, state)
        rival = self.buffer.next(batch.origin, batch.previous)
        if rival is not None:
            self.buffer.remove(rival)  # It said something else of the same writes.
        self.clock.see(batch.stamp)
        self.keep(now_ns, batch)
        return True

    def deliver_buffered(self, now_ns: int) -> None:
        """Apply the buffered batches whose dependencies are here now, until none is left that can be. What is
        too much for one turn will be asked for again."""
        buffer = self.buffer
        progress = buffer.count > 0
        while progress:
            progress = False
            for origin in sorted(buffer.of):
                while (batch := buffer.next(origin, self.vector.get(origin, 0))) and self.may_deliver(batch):
                    if self.disk.cells.full:
                        buffer.clear()
                        break
                    buffer.remove(batch)
                    if not self.deliver(now_ns, origin, batch):
                        break
                    progress = True
        self.grew = True
        if self.incoming.complete():
            self.finish_transfer()
        self.stability.count_reports()

    def keep(self, now_ns: int, batch: Batch) -> None:
        """Log an applied batch for those who lack it. Whoever lacks what goes for it needs the full state."""
        room = 4 if now_ns < self.exchange.sending_until_ns else 1
        self.logs.keep(now_ns, batch, room * self.options.max_log_bytes)
        self.book_changed = True

    # -- operations of clients, answered by this replica alone

    def execute(self, now_ns: int, request: RequestId, operation: KeyOperation) -> None:
        """Carry out an operation, at once or when what its session has seen is here."""
        self.now_ns = now_ns
        seen = decode_token(operation.token)
        if seen is None:
            detail = "the session token cannot be read: start a new session"
            self.reply(request, Refused(REASON_INVALID, detail))
        elif refused := self.refusal(operation):
            self.reply(request, refused)
        elif self.may_carry_out(operation, seen):
            self.carry_out(now_ns, request, operation, seen)
        elif len(self.waiting) >= self.options.max_waiting:
            detail = (
                f"{len(self.waiting)} requests are waiting for this replica to catch up with their sessions"
            )
            self.reply(request, Refused(REASON_OVERLOADED, detail))
        else:
            self.waiting[request] = (operation, seen)

    def refusal(self, operation: KeyOperation) -> Refused | None:
        """Why an operation cannot be carried out here, now or later."""
        view = self.book.view
        if operation.level not in LEVELS:
            known = (
                f"gossip does not support the consistency level {operation.level!r}; supported levels: "
                f"{', '.join(LEVELS)}"
            )
            strong = operation.level in (LINEARIZABLE, SEQUENTIAL)
            return Refused(REASON_INVALID, TOO_STRONG.format(level=operation.level) if strong else known)
        if operation.read_quorum > 1 or operation.write_quorum > 1:
            return Refused(REASON_INVALID, "gossip does not use quorums; use a quorum keyspace to set them")
        if view.epoch and self.node not in view.nodes:
            other = view.nodes[0] if view.nodes else 0
            return Refused(REASON_STOPPED, f"node {self.node} does not serve this keyspace", other)
        if len(self.turns.unanswered) >= self.options.max_unanswered or (
            operation.writes and self.deltas_bytes >= self.options.max_batch_bytes
        ):
            return Refused(REASON_OVERLOADED, "too many writes are waiting for the disk")
        return None

    def may_carry_out(self, operation: KeyOperation, seen: Counts) -> bool:
        """Whether the state here may be shown, and holds what the session has seen. At eventual, reads do
        not ask."""
        if operation.level == EVENTUAL and not operation.writes:
            return True
        return self.membership.ready and self.session_covered(seen)

    def session_covered(self, seen: Counts) -> bool:
        """Whether everything that a session has seen has been delivered here. What a node that has left for
        good took with it cannot be waited for."""
        if covers(self.vector, seen):
            return True
        everyone = self.book.view.everyone()
        lacking = [origin for origin, count in seen.items() if self.vector.get(origin, 0) < count]
        gone = all(origin & NODE_MASK not in everyone for origin in lacking)
        return gone and self.settled == self.book.view.epoch

    def carry_out_waiting(self, now_ns: int) -> None:
        """Carry out the operations whose time has come, in order of arrival."""
        self.grew = False
        for request, (operation, seen) in list(self.waiting.items()):
            if self.disk.cells.full:
                self.grew = True  # The others go on in the next turn.
                return
            refused = self.refusal(operation)
            if refused is not None or self.may_carry_out(operation, seen):
                del self.waiting[request]
                if refused is not None:
                    self.reply(request, refused)
                else:
                    self.carry_out(now_ns, request, operation, seen)

    def carry_out(self, now_ns: int, request: RequestId, operation: KeyOperation, seen: Counts) -> None:
        """Do it, and answer as soon as what the answer tells is durable."""
        book, key = self.book, operation.key
        state = self.states.get(key)
        now_ms = max(self.context.wall_ms(), 0)
        if not operation.writes:
            reply = self.semantics.read(operation.payload, state, now_ms)
        else:
            delta, reply = self.semantics.mutate(
                operation.payload, state, book.origin, book.counter + 1, self.clock.next(), now_ms
            )
            if delta is not None:
                self.write(now_ns, key, state, delta)
                self.answer(self.turns.open, request, reply, seen, writes=True)
                return
        self.answer(self.turns.before_reading(key), request, reply, seen, writes=False)

    def answer(
        self, turn: Turn | None, request: RequestId, reply: bytes, seen: Counts, *, writes: bool
    ) -> None:
        """Answer once that turn is durable, at once where there is none."""
        if turn is None:
            self.reply(request, self.turns.answered(reply, seen))
        else:
            self.turns.wait(turn, request, reply, seen, writes=writes)

    def write(self, now_ns: int, key: bytes, state: bytes | None, delta: bytes) -> None:
        """Join a delta made here, and have it published at the end of the turn."""
        self.book.counter += 1
        self.book_changed = True
        self.states.store(key, self.semantics.join(state, delta))
        before = self.deltas.get(key)
        self.deltas[key] = delta if before is None else self.semantics.join(before, delta)
        self.deltas_bytes += len(key) + len(delta)
        self.exchange.hurry(now_ns)

    def abandon(self, now_ns: int, request: RequestId) -> Refused | Unknown:
        """The deadline of a request has passed."""
        self.now_ns = now_ns
        if self.waiting.pop(request, None) is not None:
            if self.membership.ready:
                why = (
                    "this replica has not caught up with the session (the session's previous node has the "
                    "data)"
                )
                return Refused(REASON_BUSY, why)
            return Refused(REASON_BUSY, "this replica is resynchronizing")
        writes = self.turns.unanswered.pop(request, None)
        if writes is None:
            return Unknown("the reply is still pending")
        if writes:
            return Unknown("the write was applied locally but is not durable yet")
        return Refused(REASON_BUSY, "the requested data is not durable yet")

    def publish(self, now_ns: int) -> Batch:
        """Make one batch of the writes of this turn: they are delivered together everywhere."""
        book = self.book
        batch = Batch(
            book.origin,
            self.vector.get(book.origin, 0),
            book.counter,
            self.clock.time.pack(),
            self.dependencies(),
            list(self.deltas.items()),
        )
        self.deltas = {}
        self.deltas_bytes = 0
        self.keep(now_ns, batch)
        self.known_after = dict(self.vector)
        return batch

    def dependencies(self) -> list[tuple[int, int]]:
        """What has been delivered since the last own batch: the rest follows from that one."""
        before, own = self.known_after, self.book.origin
        return [
            (origin, count)
            for origin, count in sorted(self.vector.items())
            if origin != own and count > before.get(origin, 0)
        ]

    # -- anti-entropy

    def begin_round(self, now_ns: int) -> None:
        """Look for old tombstones, and ask some peers for what is missing here."""
        self.states.scan(self.options.scan_keys)
        if self.stranded():
            self.start_over(now_ns)
        self.exchange.ask_some(now_ns)

    def retry(self, now_ns: int) -> None:
        """What came out of order was not followed by what it lacked: ask for that."""
        self.retry_due_ns = NEVER
        peers = self.membership.peers
        if self.buffer.count and peers and not self.incoming.receiving:
            self.random.shuffled(self.membership.ahead() or list(peers.values()))[0].ask = True
            self.retry_due_ns = now_ns + self.options.round_ns

    def send(self, peer: NodeId, message: Gossip) -> None:
        """Every message tells what has been delivered here, so it leaves when that is durable."""
        durable = self.disk.durable() and not self.book_changed
        (self.effects.send if durable else self.effects.send_durable).append(Send(peer, message))

    # -- the full state, for whoever lacks deltas that are no longer kept

    def fell_behind(self, now_ns: int, peer: Peer) -> None:
        """A peer no longer keeps the deltas that are missing here."""
        if peer.joined and not self.incoming.receiving and not covers(self.vector, peer.reported):
            self.begin_transfer(now_ns, wipe=False)

    def begin_transfer(self, now_ns: int, *, wipe: bool) -> None:
        """Have the full state sent by whoever has it. `wipe` removes what is here and not there."""
        self.report.remember("transfer", wipe)
        self.context.note("gossip.transfer", wipe=wipe)
        self.report.count("transfers")
        self.incoming.begin(now_ns, wipe=wipe)
        self.book_changed = True

    def pursue_transfer(self, now_ns: int) -> None:
        """Ask for the next cells, another replica than before where there is one."""
        sources = self.membership.sources(self.incoming.source)
        if sources:
            source = self.random.pick(sources)
            source.tell = True
            self.incoming.expect(now_ns, source.node)
        else:
            self.incoming.expect(now_ns, 0)
            self.exchange.ask_everyone(now_ns)

    def take_cells(self, now_ns: int, peer: Peer, part: Part) -> None:
        """The next cells have come."""
        transfer = self.book.transfer
        if transfer is None or part.start != transfer.cursor:
            return
        if not covers(dict(part.vector), self.book.stable):
            # They were read so long ago that they may hold keys that were removed and forgotten since.
            self.report.count("stale_parts")
        elif flaw := self.incoming.take(part):
            self.report.drop(peer.node, part, flaw)
        else:
            self.book_changed = True
            if transfer.cursor < 0:
                self.all_cells_here(now_ns, transfer.start or {})
            else:
                peer.tell = True
                self.incoming.expect(now_ns, peer.node)

    def all_cells_here(self, now_ns: int, start: Counts) -> None:
        """The vector jumps to what every source had at the beginning; deltas lead on from there."""
        self.vector.update(merged(self.vector, start))
        self.logs.jump()
        self.buffer.purge(self.vector)
        self.incoming.due_ns = NEVER
        self.deliver_buffered(now_ns)
        self.exchange.ask_everyone(now_ns)

    def finish_transfer(self) -> None:
        """Serve again: the state is causally consistent."""
        book = self.book
        self.report.remember("transferred", book.view.epoch)
        book.transfer = None
        self.turns.whole = self.turns.open.number
        if not book.joined:
            book.joined = max(book.view.epoch, book.admitted.get(self.node, 0))
        self.known_after = {}
        self.book_changed = True

    def stranded(self) -> bool:
        """Whether all cells are here, everyone has just what is here, and yet a cause may be missing: a
        sender was removed and took it along. Nobody lacks anything, so starting over loses nothing."""
        membership = self.membership
        waits = self.book.transfer is not None and not self.incoming.receiving
        return waits and bool(membership.peers) and membership.all_heard() and membership.in_step()

    # -- looking inside

    def client_value(self, cell: bytes) -> bytes | None:
        """The state of a key without what remembers removals, None for a removed one."""
        return self.semantics.collect(cell)

    def is_stable(self, token: bytes) -> bool:
        """Whether the writes of a token are causally stable."""
        seen = decode_token(token)
        return seen is not None and self.membership.ready and covers(self.book.stable, seen)

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """A vector that covers both; what is no token covers nothing."""
        return joined_tokens(first, second)

    def status(self) -> Mapping[str, Any]:
        """For people and dashboards."""
        book = self.book
        peers = self.membership.peers.values()
        return {
            **self.membership.status(),
            **self.logs.status(),
            **{name: self.report.counts.get(name, 0) for name in COUNTED},
            "origin": book.origin,
            "vector": {str(node): count for node, count in sorted(self.vector.items())},
            "stable": {str(node): count for node, count in sorted(book.stable.items())},
            "counter": book.counter,
            "buffered_deltas": self.buffer.count,
            "buffered_bytes": self.buffer.size_bytes,
            "tombstones": len(self.states.tombstones),
            "waiting": len(self.waiting),
            "discarded": book.discarded,
            "peers": {str(peer.node): self.lag_of(peer) for peer in peers},
            "holding_up": [peer.node for peer in peers if self.logs.waits_for(peer.counted or {})],
            "dropped": dict(sorted(self.report.dropped.items())),
        }

    def lag_of(self, peer: Peer) -> Mapping[str, Any]:
        """What a peer lacks of what is here, as far as it has told: writes, and the age of the oldest."""
        writes, since_ns = self.logs.lag(peer.reported)
        return {
            "ready": peer.ready,
            "lag_deltas": writes,
            "lag_ms": 0 if since_ns == NEVER else (self.now_ns - since_ns) // MILLISECOND_NS,
            "heard_ms_ago": -1 if peer.heard_ns < 0 else (self.now_ns - peer.heard_ns) // MILLISECOND_NS,
        }

    def flaw(self) -> str:
        """What the parts contradict each other in; empty where nothing does."""
        book = self.book
        published = self.vector.get(book.origin, 0)
        if published > book.counter or (book.joined and not self.deltas and published != book.counter):
            return f"dots up to {book.counter} were given out, and {published} is published"
        if book.joined and not covers(self.vector, book.stable):
            return f"stable {book.stable} is not covered by what was delivered, {self.vector}"
        if self.incoming.complete():
            return "the transfer is complete, and it does not serve"
        if len(self.waiting) > self.options.max_waiting:
            return f"{len(self.waiting)} operations wait"
        for batch in self.buffer.all():
            if batch.previous < self.vector.get(batch.origin, 0) or self.may_deliver(batch):
                return f"the batch of {batch.origin} after {batch.previous} should not wait any more"
        return self.membership.flaw() or self.logs.flaw() or self.buffer.flaw() or self.turns.flaw()
