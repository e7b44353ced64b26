"""One replica of a chain. Its parts keep the books; the rules of the papers are here.

README.md says which rule of the papers is kept by which method.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from comity.protocols.chain.leases import Leases
from comity.protocols.chain.messages import (
    Append,
    AppendReply,
    Heartbeat,
    InstallSnapshot,
    ReadIndex,
    ReadIndexReply,
    SnapshotReply,
)
from comity.protocols.chain.options import ChainOptions
from comity.protocols.chain.position import OUT, Chain, flaw_of_view, place_of
from comity.protocols.chain.reads import VersionQueries
from comity.protocols.chain.records import counted_record, recover, view_record
from comity.replica import (
    NEVER,
    REASON_NO_LEADER,
    REASON_NOT_LEADER,
    REASON_OVERLOADED,
    Accepted,
    CoreContext,
    Effects,
    Members,
    NodeId,
    ReadAt,
    Record,
    Recovered,
    Refused,
    RequestId,
    View,
)
from comity.replica.logged import (
    COMMAND,
    NOOP,
    REPLICATE,
    Entry,
    Handler,
    IncomingSnapshot,
    LoggedCore,
    Progress,
    Replicator,
    flaw_of,
    flaw_of_snapshot,
)


class ChainCore(LoggedCore):
    """A complete replica of a chain (van Renesse & Schneider 2004; Terrace & Freedman 2009).

    Its followers are its successors: the next node of the chain; of the tail, the nodes that join.
    Raises `UnusableRecord` at construction where the journal cannot be used.
    """

    protocol = "chain"
    options: ChainOptions

    def __init__(self, context: CoreContext, options: ChainOptions, recovered: Recovered) -> None:
        durable = recover(recovered)
        super().__init__(context, recovered, durable.replay)
        self.options = options
        self.chain = Chain(context.node, context.members.known, self.disk)
        self.chain.stand(durable.view)
        self.chain.count(durable.counted)
        self.log.matched = self.recovered_match()
        self.leases = Leases(context, options, self.chain, self.log, self.fresh)
        self.questions = VersionQueries(self.chain, options, context.stream("chain.reads").word() >> 3)
        self.followers = Replicator(
            context.node, self.log, options, Append, InstallSnapshot, options.silent_ns
        )
        self.incoming = IncomingSnapshot(self.disk, SnapshotReply)
        self.commit_told = 0
        """The highest index that others said is committed; maybe not here yet, or not durable."""
        self.acknowledgement_due = False
        """Whether the predecessor is to be told how far this replica is."""
        self.peer_reads: dict[NodeId, int] = {}
        """As the tail: the batches of others that wait until this tail knows what is committed."""
        self.floor = 0
        """As the tail: an earlier life of it may have told others that this much is committed."""
        self.reported: tuple[NodeId, ...] = ()
        """Of the joining nodes that count, those that the control group may rely on."""
        self.to_report: dict[NodeId, int] = {}
        """Those that count and are not reported yet: the value of `disk.written` that makes it durable."""
        self.handlers: dict[type, Handler] = {
            Append: self.on_append,
            AppendReply: self.on_append_reply,
            Heartbeat: self.on_heartbeat,
            ReadIndex: self.on_read_index,
            ReadIndexReply: self.on_read_index_reply,
            InstallSnapshot: self.on_install_snapshot,
            SnapshotReply: self.on_snapshot_reply,
        }

    # -- life

    def start(self, now_ns: int) -> None:
        """Write down what recovery concluded, take the place the view gives."""
        log, chain = self.log, self.chain
        self.leases.fence_ns = self.leases.fence_of_start(now_ns)
        if self.recorded_base != (log.base, log.base_term):
            log.write_base()
        self.history.remember("start", now_ns, chain.epoch, log.base, log.commit, log.last)
        if chain.epoch:
            self.floor = log.last if self.in_step() else 0
            self.reported = chain.counted if chain.place.is_tail else ()
            self.take_up(now_ns)
        self.view(now_ns, self.context.view)

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a later view; it is durable before anything is said under it."""
        if view.epoch <= self.chain.epoch:
            return
        flaw = flaw_of_view(view)
        if not flaw and view.epoch <= self.log.last_term:
            flaw = f"this replica holds entries of epoch {self.log.last_term}: give out a later one"
        if flaw:
            self.context.note("chain.view_refused", epoch=view.epoch, reason=flaw)
            return
        self.history.remember("view", now_ns, view.epoch, view.nodes, view.joining)
        self.leases.fence_ns = max(self.leases.fence_ns, self.leases.fence_for(now_ns, view))
        self.chain.adopt(view)
        self.reported, self.floor = (), 0
        self.to_report.clear()
        self.peer_reads.clear()
        self.log.matched = self.recovered_match()
        self.leases.begin_epoch()
        self.take_up(now_ns)
        self.questions.move(now_ns)

    def take_up(self, now_ns: int) -> None:
        """Begin the work of this replica's place. Of its successors nothing is known yet."""
        place = self.chain.place
        if place.is_head:
            self.log.matched = self.log.last
        self.followers.part()
        self.followers.term = self.chain.epoch
        self.followers.gather(now_ns, place.successors, self.own_match() + 1)
        self.open_epoch()
        self.leases.renew()
        self.leases.due_ns = now_ns if place.others else NEVER
        self.acknowledgement_due = True

    def wake(self, now_ns: int) -> None:
        """Carry out what is due."""
        leases = self.leases
        if now_ns >= leases.due_ns:
            leases.beat(now_ns)
            if not leases.fenced(now_ns):
                self.followers.retransmit(now_ns, self.own_match())
        if now_ns >= self.questions.retry_ns:
            self.questions.wake(now_ns)
            self.followers.pending = True
        if now_ns >= leases.fence_ns > leases.fence_seen_ns:
            leases.fence_seen_ns = leases.fence_ns
            self.followers.pending = True

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The least of the deadlines in force."""
        leases = self.leases
        fenced = leases.fence_ns > leases.fence_seen_ns and self.chain.place.in_chain
        return min(leases.due_ns, self.questions.retry_ns, leases.fence_ns if fenced else NEVER)

    def take(self, now_ns: int) -> Effects:
        """Close the batch of this turn."""
        if self.followers.pending:
            self.end_turn(now_ns)
        taken, self.effects = self.effects, Effects()
        self.disk.effects = self.effects
        return taken

    @property
    def busy(self) -> bool:
        """Whether `take` has anything to do or to hand over."""
        return self.followers.pending or bool(self.effects)

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """A message from a peer. Of another epoch it is refused: older ones are fenced off, and a newer
        view is for the control group to give out."""
        handler = self.handlers.get(type(message))
        if handler is None:
            self.drop(sender, message, "not a message of a chain")
        elif not self.accepts_epoch(message.term):
            older = message.term < self.chain.epoch
            self.drop(sender, message, "of an older epoch" if older else "of a newer epoch")
        elif sender not in self.chain.place.others:
            self.drop(sender, message, "not in the view")
        else:
            handler(now_ns, sender, message)

    def accepts_epoch(self, epoch: int) -> bool:
        """The fencing token: only messages of the view in force are listened to."""
        return epoch == self.chain.epoch

    def persisted(self, now_ns: int, records: int) -> None:
        """Records are durable: they count, and go on to the successor."""
        before = self.own_match()
        self.log.persisted(records)
        if self.own_match() > before:
            self.acknowledgement_due = True
        self.follow_commit()
        self.report()
        self.followers.pending = True

    def end_turn(self, now_ns: int) -> None:
        """Close the batch: commit, entries down, acknowledgement up, reads."""
        if self.chain.place.is_tail:
            self.advance_commit(now_ns)
        if not self.leases.fenced(now_ns):
            self.followers.replicate(now_ns, self.passes_on())
        if self.acknowledgement_due:
            self.acknowledge()
        self.ask(now_ns)
        self.answer_peers()
        self.followers.pending = False

    # -- the head

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append to the log, unless the head is elsewhere or overburdened."""
        place = self.chain.place
        if not place.is_head:
            self.reply(request, Refused(REASON_NOT_LEADER, "not the head of the chain", place.head))
        elif self.incoming.installing:
            self.reply(request, Refused(REASON_OVERLOADED, "a snapshot is being installed", self.node))
        elif detail := self.overburdened(payload):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.open_epoch()
            self.append(COMMAND, payload)
            self.reply(request, Accepted(self.log.last))

    def open_epoch(self) -> None:
        """The head's first entry in its epoch is a no-op: whoever holds it holds all that was committed
        before."""
        if self.chain.place.is_head and not self.in_step() and not self.incoming.installing:
            self.append(NOOP, b"")

    def append(self, kind: int, payload: bytes) -> None:
        """Put an entry of this epoch in the log. It goes on when it is durable here: after a crash in the
        same epoch this head must not give its index to another entry that others hold already."""
        self.log.write([Entry(self.chain.epoch, kind, payload)])
        self.log.matched = self.log.last
        self.followers.pending = True

    # -- what is known

    def in_step(self) -> bool:
        """Whether this log holds an entry of the current epoch, and so everything the head held when it
        began it: all that was committed in any epoch before."""
        return self.chain.epoch > 0 and self.log.last_term == self.chain.epoch

    def recovered_match(self) -> int:
        """Entries of the current epoch were received in it, after the logs had matched; otherwise only
        what is committed is known to be the same."""
        return self.log.last if self.in_step() else self.log.commit

    def own_match(self) -> int:
        """How far this replica counts itself: what is durable here and known to be the head's. That, and
        no more, is acknowledged, passed on, committed."""
        return min(self.log.matched, self.log.durable)

    def passes_on(self) -> int:
        """Only what is durable here and known to be the head's leaves for the successor."""
        return self.own_match()

    # -- down the chain

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """Entries that everyone before this replica has durable."""
        log, previous = self.log, message.previous_index
        if sender != self.chain.place.predecessor:
            self.drop(sender, message, "not the predecessor")
        elif flaw := flaw_of(message):
            self.drop(sender, message, flaw)
        elif self.incoming.installing:
            return
        elif not log.holds(previous, message.previous_term):
            hint = log.hint(previous, message.previous_term)
            self.disk.send(
                sender, AppendReply(self.chain.epoch, self.own_match(), log.commit, previous, *hint)
            )
        else:
            log.take_over(previous, message.entries)
            log.matched = max(log.matched, previous + len(message.entries))
            self.followers.pending = True
            if log.matched <= log.durable:
                self.acknowledgement_due = True  # Otherwise once it is durable.
            self.tell_commit(message.commit)

    def acknowledge(self) -> None:
        """At the end of a turn: how far this replica is, and what it knows to be committed."""
        self.acknowledgement_due = False
        if predecessor := self.chain.place.predecessor:
            reply = AppendReply(self.chain.epoch, self.own_match(), self.log.commit)
            self.disk.send(predecessor, reply)

    def successor(self, now_ns: int, sender: NodeId, message: Any) -> Progress | None:
        """What is known of the sender, if it is a successor."""
        peer = self.followers.progress.get(sender)
        if peer is None:
            self.drop(sender, message, "not a successor")
        else:
            peer.heard_ns = now_ns
        return peer

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> None:
        """A successor holds more, or does not fit; or more is committed."""
        peer = self.successor(now_ns, sender, message)
        if peer is None:
            return
        if max(message.match, message.rejected, message.commit) > self.log.last:
            self.drop(sender, message, "beyond the log")
            return
        if message.commit > self.log.commit:
            self.tell_commit(message.commit)
        if message.rejected:
            self.followers.back_track(peer, message.rejected, message.hint_index, message.hint_term)
        if self.followers.acknowledged(now_ns, peer, message.match):
            self.followers.pending = True
        if self.chain.place.is_tail and sender not in self.chain.counted and self.may_count(now_ns, peer):
            self.count(now_ns, sender)

    # -- what is committed

    def committable(self) -> int:
        """What is durable at every node of the chain, and at those joining that count."""
        progress = self.followers.progress
        matches = [progress[node].match if node in progress else 0 for node in self.chain.counted]
        return min([self.own_match(), *matches])

    def advance_commit(self, now_ns: int) -> None:
        """As the tail: commit, unless somebody who was left out of this view may still hold a lease."""
        if self.leases.fenced(now_ns) or self.incoming.installing or not self.disk.hard_state_durable():
            return
        index = self.committable()
        if index > self.log.commit:
            self.commit_to(index)

    def commit_to(self, index: int) -> None:
        """Entries up to `index` will never change. Everybody up the chain is told."""
        self.log.commit_to(index)
        self.followers.pending = self.acknowledgement_due = True

    def tell_commit(self, index: int) -> None:
        """Another replica says that this much is committed. Of what is not in the log yet it is not believed:
        it will be said again."""
        self.commit_told = max(self.commit_told, min(index, self.log.last))
        self.follow_commit()

    def follow_commit(self) -> None:
        """Commit what is known to be committed and to be the same here, and is durable here."""
        index = min(self.commit_told, self.own_match())
        if index > self.log.commit and not self.incoming.installing:
            self.commit_to(index)

    # -- joining at the tail

    def may_count(self, now_ns: int, peer: Progress) -> bool:
        """Whether a joining node holds everything committed, and so will with what is committed from now
        on only when it holds that too."""
        return not self.leases.fenced(now_ns) and self.knows_commit() and peer.match >= self.log.commit

    def count(self, now_ns: int, node: NodeId) -> None:
        """From now on nothing is committed without it, also in a later life of this tail: the control
        group may rely on it once that is durable."""
        self.chain.count((node,))
        self.chain.write_counted()
        self.to_report[node] = self.disk.written
        self.leases.renew()
        self.history.remember("count", now_ns, node)

    def report(self) -> None:
        """Who may become a full member."""
        for node, written in list(self.to_report.items()):
            if written <= self.disk.synced:
                del self.to_report[node]
                done = {*self.reported, node}
                self.reported = tuple(other for other in self.chain.counted if other in done)

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """Joining nodes that hold everything committed and count for commits from now on."""
        return self.reported

    # -- reads, at any replica (CRAQ 2.3)

    def read(self, now_ns: int, request: RequestId) -> None:
        """Ask for an index at which a local read is linearizable."""
        waiting = len(self.questions.waiting)
        if self.chain.place.role is OUT:
            self.reply(request, Refused(REASON_NO_LEADER, "this node is not an active member of the chain"))
        elif (clean := self.serves_alone()) and self.in_force(now_ns):
            self.questions.clean += 1
            self.reply(request, ReadAt(self.log.commit))
        elif waiting >= self.options.max_waiting_reads:
            self.reply(
                request, Refused(REASON_OVERLOADED, f"{waiting} reads are waiting for the tail of the chain")
            )
        else:
            self.questions.wait(now_ns, request, clean)
            self.followers.pending = True

    def in_force(self, now_ns: int) -> bool:
        """Whether this replica knows, without asking, that it was not cut out of the chain."""
        return self.leases.held(now_ns)

    def is_clean(self) -> bool:
        """Whether no version of any key is held here that may or may not be committed (CRAQ 2.3). Not key by
        key: time passes with every entry, and with it any key may expire."""
        return self.log.commit == self.log.last

    def knows_commit(self) -> bool:
        """Whether this is the tail and its commit index is all that was ever committed: it covers what
        the head held when the epoch began, and what an earlier life may have told of."""
        commit = self.log.commit
        return self.chain.place.is_tail and commit >= self.floor and self.log.term(commit) == self.chain.epoch

    def serves_alone(self) -> bool:
        """Whether what is committed is known here, if only the view is still in force."""
        if not self.chain.place.in_chain or self.incoming.installing:
            return False
        return (self.in_step() and self.is_clean()) or self.knows_commit()

    def ask(self, now_ns: int) -> None:
        """At the end of a turn: one question for all reads that wait, unless one is out."""
        questions = self.questions
        if (
            questions.waiting
            and not questions.asked
            and (not self.chain.place.is_tail or self.knows_commit())
        ):
            questions.ask(now_ns, everyone=not self.in_force(now_ns))
            self.complete_reads(now_ns)

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """The sender is still in this epoch; the tail says what is committed."""
        questions = self.questions
        if not questions.asked or message.number != questions.number or sender not in questions.answers:
            return
        if not set(message.counted) <= set(self.chain.view.joining):
            self.drop(sender, message, "counts who does not join")
            return
        questions.hear(sender, message)
        if sender == self.chain.place.tail:
            self.tell_commit(message.index)
        self.complete_reads(now_ns)

    def complete_reads(self, now_ns: int) -> None:
        """When all have answered, the reads are too."""
        if self.questions.answered:
            alone = self.chain.place.is_tail or self.serves_alone()
            self.questions.answer(now_ns, self.log.commit if alone else self.questions.index)
            self.followers.pending = self.followers.pending or bool(self.questions.waiting)

    def on_read_index(self, now_ns: int, sender: NodeId, message: ReadIndex) -> None:
        """Another replica asks on behalf of its clients."""
        if self.chain.place.is_tail:
            self.peer_reads[sender] = message.number
            self.followers.pending = True
        else:
            self.disk.send(sender, ReadIndexReply(self.chain.epoch, message.number, 0))

    def answer_peers(self) -> None:
        """At the end of a turn, as the tail."""
        if self.peer_reads and self.knows_commit():
            for node, number in self.peer_reads.items():
                reply = ReadIndexReply(self.chain.epoch, number, self.log.commit, self.chain.counted)
                self.disk.send(node, reply)
            self.peer_reads.clear()

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Another is in this epoch, and promises."""
        if not set(message.counted) <= set(self.chain.view.joining):
            self.drop(sender, message, "counts who does not join")
            return
        if sender == self.chain.place.tail and message.counted != self.chain.counted:
            self.chain.count(message.counted)
        self.leases.hear(now_ns, sender, message)
        if (peer := self.followers.progress.get(sender)) is not None:
            peer.heard_ns = now_ns
            peer.received = min(message.received, self.log.last)
            if peer.received < peer.match and peer.state is REPLICATE and not peer.inflight:
                peer.become_probe(peer.match + 1)  # It started anew, or never had what it acknowledged.
                self.followers.pending = True
        if message.commit > self.log.commit:
            self.tell_commit(message.commit)

    # -- snapshots

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """The predecessor no longer has the entries that are wanted here."""
        if sender != self.chain.place.predecessor:
            self.drop(sender, message, "not the predecessor")
        elif flaw := flaw_of_snapshot(message):
            self.drop(sender, message, flaw)
        elif message.index <= self.log.commit:
            self.acknowledgement_due = self.followers.pending = True
        else:
            self.incoming.stage(now_ns, sender, message)

    def snapshot_staged(self, now_ns: int) -> None:
        """The disk keeps up again: go on."""
        self.incoming.staged(self.chain.epoch, self.chain.place.predecessor)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """The state machine now stands at the snapshot, and so does the log; a head that had to wait for
        it can begin."""
        log = self.log
        log.install(index, self.incoming.installed(index).term)
        log.matched = max(log.matched, index)
        log.write_base()
        self.acknowledgement_due = self.followers.pending = True
        self.follow_commit()
        self.open_epoch()

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """The receiver says where it is."""
        if peer := self.successor(now_ns, sender, message):
            self.followers.snapshot_answered(now_ns, peer, message)

    def checkpoint(self) -> Sequence[Record]:
        """What a new journal segment begins with."""
        records = [view_record(self.chain.view)]
        if self.chain.counted and self.chain.place.is_tail:
            records.append(counted_record(self.chain.epoch, self.chain.counted))
        return [*records, *self.log.checkpoint()]

    # -- looking inside

    @property
    def position(self) -> tuple[int, int]:
        """(epoch, index) of the last durable entry."""
        return (max(self.log.term(self.log.durable), 0), self.log.durable)

    @property
    def leader(self) -> NodeId:
        """The head, as far as this replica knows; 0 for nobody."""
        return self.chain.place.head

    @property
    def current(self) -> View:
        """The view in force here."""
        return self.chain.view

    @property
    def members(self) -> Members:
        """The chain and those who join it."""
        return self.chain.members

    def status(self) -> Mapping[str, Any]:
        """For people and dashboards."""
        chain, log, questions = self.chain, self.log, self.questions
        return {
            "role": chain.place.role.name.lower(),
            "term": chain.epoch,
            "leader": chain.place.head,
            "chain": list(chain.view.nodes),
            "joining": list(chain.view.joining),
            "counted": list(chain.counted),
            "caught_up": list(self.reported),
            "matched": log.matched,
            "dirty": log.last - log.commit,
            "reads_clean": questions.clean,
            "reads_dirty": questions.dirty,
            "reads_waiting": len(questions.asked) + len(questions.waiting),
            "members": {"voters": list(self.members.voters), "learners": list(self.members.learners)},
            **super().status(),
        }

    def flaw(self) -> str:
        """What the parts contradict each other in; empty where nothing does."""
        chain, log, place = self.chain, self.log, self.chain.place
        if flaw := self.leases.flaw() or self.questions.flaw():
            return flaw
        if chain.epoch and log.last_term > chain.epoch:
            return f"last epoch {log.last_term} <= epoch {chain.epoch}"
        if log.commit > self.own_match():
            return f"{log.commit} is committed, but only {self.own_match()} is durable and matched here"
        if 0 < self.incoming.installing <= log.commit:
            return f"snapshot {self.incoming.installing} is installed, but {log.commit} is applied"
        if place != place_of(self.node, chain.view) or tuple(self.followers.progress) != place.successors:
            return f"it does not stand where the view says, or sends to {tuple(self.followers.progress)}"
        if not set(self.reported) <= set(chain.counted) <= set(chain.view.joining):
            return f"{self.reported} were reported, {chain.counted} count, {chain.view.joining} join"
        if set(self.reported) & set(self.to_report) or (self.reported and not place.is_tail):
            return f"{self.reported} were reported as caught up, and are still to be, or not by the tail"
        if place.is_head and not self.in_step() and not self.incoming.installing:
            return "a head without an entry of its epoch"
        if self.peer_reads and not place.is_tail:
            return "it is not the tail, and others wait for its commit index"
        for peer in self.followers.peers:
            if peer.inflight and peer.inflight[-1][0] > log.durable:
                return f"successor {peer.node} was sent {peer.inflight[-1][0]} of {log.durable} durable"
        return ""
