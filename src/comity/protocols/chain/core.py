"""One replica in a chain: its views, and the flow of entries. README.md maps the papers' rules."""

from collections.abc import Mapping, Sequence
from typing import Any

from comity.protocols.chain.commits import Commits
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
from comity.protocols.chain.position import Chain, invalid_view_reason, position_of
from comity.protocols.chain.reads import Reads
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
    Record,
    Recovered,
    Refused,
    RequestId,
    View,
)
from comity.replica.logged import (
    COMMAND,
    NOOP,
    UNCHECKED,
    Entry,
    Handler,
    IncomingSnapshot,
    LoggedCore,
    Progress,
    Replicator,
    RollbackCheck,
    flaw_of,
    flaw_of_snapshot,
)


class ChainCore(LoggedCore):
    """A chain replica (van Renesse & Schneider 2004; Terrace & Freedman 2009).

    Its `followers` are its successors: the next node in the chain or, for the tail, the joining nodes. The
    constructor raises `UnusableRecord` if the WAL cannot be recovered.
    """

    protocol = "chain"
    options: ChainOptions

    def __init__(self, context: CoreContext, options: ChainOptions, recovered: Recovered) -> None:
        durable = recover(recovered)
        super().__init__(context, recovered, durable.replay)
        self.options = options
        self.chain = Chain(context.node, context.members.known, durable, self.disk)
        self.leases = Leases(context, options, self.chain, self.log, self.fresh)
        self.followers = Replicator(
            self.node, self.log, options, Append, InstallSnapshot, options.silent_ns, context.in_transit
        )
        """The replication of the log to this replica's successors."""
        self.incoming = IncomingSnapshot(self.disk, SnapshotReply)
        """The snapshot being received from the predecessor, if any."""
        self.commits = Commits(self.chain, self.followers, self.incoming)
        self.reads = Reads(self.commits, self.leases, self.history)
        self.rollback = RollbackCheck(context)
        self.handlers: dict[type, Handler] = {
            Append: self.on_append,
            AppendReply: self.on_append_reply,
            Heartbeat: self.on_heartbeat,
            ReadIndex: self.reads.on_read_index,
            ReadIndexReply: self.reads.on_read_index_reply,
            InstallSnapshot: self.on_install_snapshot,
            SnapshotReply: self.on_snapshot_reply,
        }

    # -- lifecycle

    def start(self, now_ns: int) -> None:
        """Persist any state that recovery had to correct, and take up this replica's role in the view."""
        log, chain = self.log, self.chain
        self.leases.fence_ns = self.leases.fence_after_restart(now_ns)
        if self.recorded_base != (log.base, log.base_term):
            log.write_base()
        self.history.remember("start", now_ns, chain.epoch, log.base, log.commit, log.last)
        if chain.epoch:
            self.commits.min_commit = log.last if self.commits.has_epoch_entry() else 0
            chain.reported_caught_up = chain.required_joiners if chain.position.is_tail else ()
            self.assume_role(now_ns)
        self.view(now_ns, self.context.view)

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a newer view. It becomes durable before any message is sent in its epoch."""
        if view.epoch <= self.chain.epoch:
            return
        reason = invalid_view_reason(view)
        if not reason and view.epoch <= self.log.last_term:
            reason = f"this replica holds entries of epoch {self.log.last_term}, so it needs a later one"
        if reason:
            self.context.note("chain.view_refused", epoch=view.epoch, reason=reason)
            return
        self.history.remember("view", now_ns, view.epoch, view.nodes, view.joining)
        self.leases.fence_ns = max(self.leases.fence_ns, self.leases.fence_for(now_ns, view))
        self.chain.adopt(view)
        self.commits.begin_epoch()
        self.leases.begin_epoch()
        self.assume_role(now_ns)
        self.reads.on_view_change(now_ns)

    def assume_role(self, now_ns: int) -> None:
        """Start the role that the view assigns, and probe the successors from scratch."""
        place = self.chain.position
        self.rollback.begin(self.chain.view)
        if place.is_head:
            self.log.matched = self.log.last
        self.followers.clear()
        self.followers.term = self.chain.epoch
        self.followers.set_followers(now_ns, place.successors, self.commits.own_match() + 1)
        self.open_epoch()
        self.leases.renew()
        self.leases.deadline_ns = now_ns if place.others else NEVER
        self.commits.acknowledgement_due = True

    def wake(self, now_ns: int) -> None:
        """Handle the heartbeat, read-retry and lease-fence timers."""
        leases = self.leases
        if now_ns >= leases.deadline_ns:
            leases.send_heartbeat(now_ns)
            if self.rollback.on_timer(now_ns, self.chain.view.joining):
                self.on_check_passed()
            if not leases.fenced(now_ns):
                self.followers.retransmit(now_ns, self.commits.own_match())
                if self.chain.view.joining:  # The tail may have stopped waiting for a joining node.
                    self.followers.has_pending_sends = True
        if now_ns >= self.reads.retry_ns:
            self.reads.on_timer(now_ns)
            self.followers.has_pending_sends = True
        if now_ns >= leases.fence_ns > leases.fence_seen_ns:
            leases.fence_seen_ns = leases.fence_ns
            self.followers.has_pending_sends = True

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest deadline among the active timers."""
        leases = self.leases
        fenced = leases.fence_ns > leases.fence_seen_ns and self.chain.position.in_chain
        return min(leases.deadline_ns, self.reads.retry_ns, leases.fence_ns if fenced else NEVER)

    def take(self, now_ns: int) -> Effects:
        """Send the messages batched during this turn and return the turn's effects."""
        if self.followers.has_pending_sends:
            self.end_turn(now_ns)
        taken, self.effects = self.effects, Effects()
        self.disk.effects = self.effects
        return taken

    @property
    def busy(self) -> bool:
        """Whether there are effects to return, or work to do at the end of the turn."""
        return self.followers.has_pending_sends or bool(self.effects)

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Validate a peer's message and dispatch it to its handler.

        Messages of other epochs are dropped: older ones are fenced, and only the metadata group issues views.
        """
        handler = self.handlers.get(type(message))
        if handler is None:
            self.drop(sender, message, "not a message of a chain")
        elif not self.accepts_epoch(message.term):
            older = message.term < self.chain.epoch
            self.drop(sender, message, "of an older epoch" if older else "of a newer epoch")
        elif sender not in self.chain.position.others:
            self.drop(sender, message, "not in the view")
        else:
            handler(now_ns, sender, message)

    def accepts_epoch(self, epoch: int) -> bool:
        """Return True if a message's `epoch` is that of the current view."""
        return epoch == self.chain.epoch

    def persisted(self, now_ns: int, records: int) -> None:
        """Advance the durable index, so that the new entries can be acknowledged and forwarded."""
        before = self.commits.own_match()
        self.log.persisted(records)
        if self.commits.own_match() > before:
            self.commits.acknowledgement_due = True
        self.commits.follow_commit()
        self.chain.report_caught_up()
        self.followers.has_pending_sends = True

    def end_turn(self, now_ns: int) -> None:
        """Commit, forward entries to the successors, acknowledge to the predecessor, and process reads."""
        # While fenced, a removed node may still hold a lease.
        if not (self.leases.fenced(now_ns) or self.rollback.is_pending):
            if self.chain.position.is_tail:
                self.commits.advance_commit()
            self.followers.replicate(now_ns, self.forward_limit())
        if self.commits.acknowledgement_due:
            self.commits.acknowledge()
        self.reads.send_query(now_ns)
        if not self.rollback.is_pending:
            self.reads.answer_peer_queries()
        self.followers.has_pending_sends = False

    # -- the head

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append `payload` to the log. Reject it on any replica but the head, or under overload."""
        place = self.chain.position
        if not place.is_head:
            self.reply(request, Refused(REASON_NOT_LEADER, "not the head of the chain", place.head))
        elif self.rollback.is_pending:
            self.reply(request, Refused(REASON_NO_LEADER, UNCHECKED))
        elif self.incoming.installing:
            self.reply(request, Refused(REASON_OVERLOADED, "a snapshot is being installed", self.node))
        elif detail := self.overload_reason(payload):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.open_epoch()
            self.append(COMMAND, payload)
            self.reply(request, Accepted(self.log.last))

    def open_epoch(self) -> None:
        """Append a no-op if this is the head and the epoch has no entry yet.

        Any replica that holds this entry also holds everything committed in earlier epochs.
        """
        if self.must_open_epoch():
            self.append(NOOP, b"")

    def must_open_epoch(self) -> bool:
        """Return True if this is the head, it may append, and the epoch has no entry yet."""
        is_waiting = self.incoming.installing or self.rollback.is_pending
        return self.chain.position.is_head and not (self.commits.has_epoch_entry() or is_waiting)

    def append(self, kind: int, payload: bytes) -> None:
        """Append an entry of the current epoch.

        It is forwarded only once it is durable here. Otherwise a head that crashed could reuse its index
        within the same epoch, for a different entry.
        """
        self.log.write([Entry(self.chain.epoch, kind, payload)])
        self.log.matched = self.log.last
        self.followers.has_pending_sends = True

    # -- down the chain

    def forward_limit(self) -> int:
        """Return the highest index that may be forwarded to a successor."""
        return self.commits.own_match()

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """Accept entries from the predecessor. They are already durable on every upstream node."""
        log, previous = self.log, message.previous_index
        if sender != self.chain.position.predecessor:
            self.drop(sender, message, "not the predecessor")
        elif reason := flaw_of(message):
            self.drop(sender, message, reason)
        elif self.incoming.installing:
            return
        elif not log.holds(previous, message.previous_term):
            hint = log.hint(previous, message.previous_term)
            reply = AppendReply(self.chain.epoch, self.commits.own_match(), log.commit, previous, *hint)
            self.disk.send(sender, reply)
        else:
            if previous < log.base:
                log.check_compacted(message)
            log.take_over(previous, message.entries)
            log.matched = max(log.matched, previous + len(message.entries))
            self.followers.has_pending_sends = True
            if log.matched <= log.durable:
                self.commits.acknowledgement_due = True  # Otherwise `persisted` acknowledges them.
            self.commits.learn_commit(message.commit)
            if log.matched >= message.commit and not self.chain.position.in_chain:
                self.rollback.skip()

    def successor_progress(self, now_ns: int, sender: NodeId, message: Any) -> Progress | None:
        """Return the sender's progress and record the contact, or drop the message if not from a
        successor.
        """
        peer = self.followers.progress.get(sender)
        if peer is None:
            self.drop(sender, message, "not a successor")
        else:
            peer.last_contact_ns = now_ns
        return peer

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> None:
        """Update a successor's progress, and adopt the commit index that it reports."""
        peer = self.successor_progress(now_ns, sender, message)
        if peer is None:
            return
        if max(message.match, message.rejected, message.commit) > self.log.last:
            self.drop(sender, message, "beyond the log")
            return
        if message.commit > self.log.commit:
            self.commits.learn_commit(message.commit)
        if message.rejected:
            self.followers.on_append_rejected(peer, message.rejected, message.hint_index, message.hint_term)
        if self.followers.on_ack(now_ns, peer, message.match):
            self.followers.has_pending_sends = True
        is_uncounted = self.chain.position.is_tail and sender not in self.chain.required_joiners
        if is_uncounted and self.may_require_for_commits(now_ns, peer):
            self.chain.count_joiner(sender)
            self.leases.renew()
            self.history.remember("count", now_ns, sender)

    # -- joining at the tail

    def may_require_for_commits(self, now_ns: int, peer: Progress) -> bool:
        """Return True if a joining node holds every committed entry, so that commits can start to wait for
        it.

        Always False while a removed node may hold a lease, or while this tail's commit index may be out of
        date.
        """
        is_waiting = self.leases.fenced(now_ns) or self.rollback.is_pending
        return not is_waiting and self.commits.knows_commit() and peer.match >= self.log.commit

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """The joining nodes that have every committed entry, and whose acknowledgement every further commit
        waits for.
        """
        return self.chain.reported_caught_up

    # -- old copies

    def compare_logs(self, sender: NodeId, message: Heartbeat) -> None:
        """Check that this replica holds all that is committed, and all that has passed through it."""
        order = (*self.chain.view.nodes, *self.chain.view.joining)
        is_downstream = order.index(sender) > order.index(self.node)
        required = max(message.commit, message.received if is_downstream else 0)
        if self.rollback.on_report(sender, required > self.log.last):
            self.on_check_passed()

    def on_check_passed(self) -> None:
        """Resume the work that waited for the comparison."""
        self.open_epoch()
        self.followers.has_pending_sends = True

    @property
    def is_outdated(self) -> bool:
        """Whether a peer has shown that this replica has lost entries."""
        return self.rollback.is_outdated

    # -- reads and heartbeats

    def read(self, now_ns: int, request: RequestId) -> None:
        """Request an index at which a local read is linearizable."""
        if self.rollback.is_pending and self.chain.position.in_chain:
            self.reply(request, Refused(REASON_NO_LEADER, UNCHECKED))
        else:
            self.reads.read(now_ns, request)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Process a peer's heartbeat: its lease grant, log position and commit index."""
        if not set(message.counted) <= set(self.chain.view.joining):
            self.drop(sender, message, "counts who does not join")
            return
        if sender == self.chain.position.tail and message.counted != self.chain.required_joiners:
            self.chain.require_for_commits(message.counted)
        if self.rollback.is_pending and self.chain.position.in_chain:
            self.compare_logs(sender, message)
        self.leases.on_heartbeat(now_ns, sender, message)
        if (peer := self.followers.progress.get(sender)) is not None:
            peer.last_contact_ns = now_ns
            self.followers.on_received(peer, min(message.received, self.log.last))
        if message.commit > self.log.commit:
            self.commits.learn_commit(message.commit)

    # -- snapshots

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Stage a snapshot chunk from the predecessor."""
        if sender != self.chain.position.predecessor:
            self.drop(sender, message, "not the predecessor")
        elif reason := flaw_of_snapshot(message):
            self.drop(sender, message, reason)
        elif message.index <= self.log.commit:
            self.log.check_entry(message.index, message.last_term)
            self.commits.acknowledgement_due = self.followers.has_pending_sends = True
        else:
            self.incoming.stage(now_ns, sender, message)

    def snapshot_staged(self, now_ns: int) -> None:
        """Record that the node has stored a received snapshot chunk, and resume the transfer if it was
        paused.
        """
        self.incoming.on_chunk_staged(self.chain.epoch, self.chain.position.predecessor)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """Reset the log to the snapshot just installed. A head that was waiting for it opens its epoch."""
        log = self.log
        log.install(index, self.incoming.on_installed(index).term)
        log.matched = max(log.matched, index)
        log.write_base()
        self.commits.acknowledgement_due = self.followers.has_pending_sends = True
        self.commits.follow_commit()
        self.open_epoch()

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """Continue a snapshot transfer from the cursor that the successor requests."""
        if peer := self.successor_progress(now_ns, sender, message):
            self.followers.on_snapshot_reply(now_ns, peer, message)

    def checkpoint(self) -> Sequence[Record]:
        """Return the records that start a new WAL segment: the view, the joining nodes required for commits,
        and the compaction point.
        """
        records = [view_record(self.chain.view)]
        if self.chain.required_joiners and self.chain.position.is_tail:
            records.append(counted_record(self.chain.epoch, self.chain.required_joiners))
        return [*records, *self.log.checkpoint()]

    # -- introspection

    @property
    def position(self) -> tuple[int, int]:
        """(epoch, index) of the last durable entry."""
        return (max(self.log.term(self.log.durable), 0), self.log.durable)

    @property
    def leader(self) -> NodeId:
        """The head of the chain in this replica's view, or 0."""
        return self.chain.position.head

    @property
    def current(self) -> View:
        """The replica's current view."""
        return self.chain.view

    @property
    def members(self) -> Members:
        """The chain's nodes as voters, and the joining nodes as learners."""
        return self.chain.members

    def status(self) -> Mapping[str, Any]:
        """Return the replica's role, view, log positions and read counters for status reports."""
        chain, log, reads = self.chain, self.log, self.reads
        return {
            "role": chain.position.role.name.lower(),
            "term": chain.epoch,
            "leader": chain.position.head,
            "chain": list(chain.view.nodes),
            "joining": list(chain.view.joining),
            "counted": list(chain.required_joiners),
            "caught_up": list(chain.reported_caught_up),
            "matched": log.matched,
            "dirty": log.last - log.commit,
            "reads_clean": reads.clean_read_count,
            "reads_dirty": reads.dirty_read_count,
            "reads_waiting": len(reads.inflight) + len(reads.waiting),
            "members": {"voters": list(self.members.voters), "learners": list(self.members.learners)},
            **super().status(),
        }

    def find_violation(self) -> str:
        """Describe a violated invariant of this replica, or return ""."""
        chain, log, place = self.chain, self.log, self.chain.position
        if violation := self.leases.find_violation() or self.reads.find_violation() or chain.find_violation():
            return violation
        if chain.epoch and log.last_term > chain.epoch:
            return f"the last entry's epoch {log.last_term} exceeds the current epoch {chain.epoch}"
        if log.commit > (match := self.commits.own_match()):
            return f"{log.commit} is committed, but only {match} is durable and matched here"
        if 0 < self.incoming.installing <= log.commit:
            return f"snapshot {self.incoming.installing} is installed, but {log.commit} is applied"
        if place != position_of(self.node, chain.view) or tuple(self.followers.progress) != place.successors:
            return f"the position or successors disagree with the view: {tuple(self.followers.progress)}"
        if self.must_open_epoch():
            return "the head has no entry of its epoch"
        for peer in self.followers.peers:
            if peer.inflight and peer.inflight[-1][0] > log.durable:
                return (
                    f"successor {peer.node} was sent entry {peer.inflight[-1][0]}; "
                    f"only {log.durable} is durable"
                )
        return ""
