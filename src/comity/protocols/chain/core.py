"""The state machine of one replica in a chain. README.md maps the rules of the papers to methods."""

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
from comity.protocols.chain.position import OUT, Chain, invalid_view_reason, position_of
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
        self.chain = Chain(context.node, context.members.known, self.disk)
        self.chain.set_view(durable.view)
        self.chain.require_for_commits(durable.counted)
        self.log.matched = self.recovered_match()
        self.leases = Leases(context, options, self.chain, self.log, self.fresh)
        self.queries = VersionQueries(self.chain, options, context.stream("chain.reads").word() >> 3)
        """The reads that are waiting for other replicas to confirm a read index."""
        self.followers = Replicator(
            context.node, self.log, options, Append, InstallSnapshot, options.silent_ns
        )
        """The replication of the log to this replica's successors."""
        self.incoming = IncomingSnapshot(self.disk, SnapshotReply)
        """The snapshot being received from the predecessor, if any."""
        self.reported_commit = 0
        """The highest commit index that peers have reported. Its entries may not be matched or
        durable here.
        """
        self.acknowledgement_due = False
        """Whether to send the predecessor an AppendReply at the end of this turn."""
        self.deferred_peer_queries: dict[NodeId, int] = {}
        """Tail only: the ID of each peer's version query that waits until the commit index is known."""
        self.min_commit = 0
        """Tail only: the highest index that this replica may have reported as committed before a restart."""
        self.reported_caught_up: tuple[NodeId, ...] = ()
        """The joining nodes that the tail reports to the metadata group as caught up. They are durably
        recorded as required for commits.
        """
        self.unreported_caught_up: dict[NodeId, int] = {}
        """The joining nodes not yet reported as caught up, each with the number of WAL records that must be
        durable first.
        """
        self.handlers: dict[type, Handler] = {
            Append: self.on_append,
            AppendReply: self.on_append_reply,
            Heartbeat: self.on_heartbeat,
            ReadIndex: self.on_read_index,
            ReadIndexReply: self.on_read_index_reply,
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
            self.min_commit = log.last if self.has_epoch_entry() else 0
            self.reported_caught_up = chain.required_joiners if chain.position.is_tail else ()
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
        self.reported_caught_up, self.min_commit = (), 0
        self.unreported_caught_up.clear()
        self.deferred_peer_queries.clear()
        self.log.matched = self.recovered_match()
        self.leases.begin_epoch()
        self.assume_role(now_ns)
        self.queries.on_view_change(now_ns)

    def assume_role(self, now_ns: int) -> None:
        """Start the role that the view assigns, and probe the successors from scratch."""
        place = self.chain.position
        if place.is_head:
            self.log.matched = self.log.last
        self.followers.clear()
        self.followers.term = self.chain.epoch
        self.followers.set_followers(now_ns, place.successors, self.own_match() + 1)
        self.open_epoch()
        self.leases.renew()
        self.leases.deadline_ns = now_ns if place.others else NEVER
        self.acknowledgement_due = True

    def wake(self, now_ns: int) -> None:
        """Handle the heartbeat, read-retry and lease-fence timers."""
        leases = self.leases
        if now_ns >= leases.deadline_ns:
            leases.send_heartbeat(now_ns)
            if not leases.fenced(now_ns):
                self.followers.retransmit(now_ns, self.own_match())
        if now_ns >= self.queries.retry_ns:
            self.queries.on_timer(now_ns)
            self.followers.has_pending_sends = True
        if now_ns >= leases.fence_ns > leases.fence_seen_ns:
            leases.fence_seen_ns = leases.fence_ns
            self.followers.has_pending_sends = True

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest deadline among the active timers."""
        leases = self.leases
        fenced = leases.fence_ns > leases.fence_seen_ns and self.chain.position.in_chain
        return min(leases.deadline_ns, self.queries.retry_ns, leases.fence_ns if fenced else NEVER)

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
        before = self.own_match()
        self.log.persisted(records)
        if self.own_match() > before:
            self.acknowledgement_due = True
        self.follow_commit()
        self.report_caught_up()
        self.followers.has_pending_sends = True

    def end_turn(self, now_ns: int) -> None:
        """Commit, forward entries to the successors, acknowledge to the predecessor, and process reads."""
        if self.chain.position.is_tail:
            self.advance_commit(now_ns)
        if not self.leases.fenced(now_ns):
            self.followers.replicate(now_ns, self.forward_limit())
        if self.acknowledgement_due:
            self.acknowledge()
        self.send_query(now_ns)
        self.answer_peer_queries()
        self.followers.has_pending_sends = False

    # -- the head

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append `payload` to the log. Reject it on any replica but the head, or under overload."""
        place = self.chain.position
        if not place.is_head:
            self.reply(request, Refused(REASON_NOT_LEADER, "not the head of the chain", place.head))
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
        if self.chain.position.is_head and not self.has_epoch_entry() and not self.incoming.installing:
            self.append(NOOP, b"")

    def append(self, kind: int, payload: bytes) -> None:
        """Append an entry of the current epoch.

        It is forwarded only once it is durable here. Otherwise a head that crashed could reuse its index
        within the same epoch, for a different entry.
        """
        self.log.write([Entry(self.chain.epoch, kind, payload)])
        self.log.matched = self.log.last
        self.followers.has_pending_sends = True

    # -- log positions

    def has_epoch_entry(self) -> bool:
        """Return True if the log has an entry of the current epoch, and thus all earlier epochs' commits."""
        return self.chain.epoch > 0 and self.log.last_term == self.chain.epoch

    def recovered_match(self) -> int:
        """Return the index up to which the log is known to match the head's, after a restart or view change.

        Entries of the current epoch were accepted only after a match. Without any, only committed ones count.
        """
        return self.log.last if self.has_epoch_entry() else self.log.commit

    def own_match(self) -> int:
        """Return the highest index that is durable here and known to match the head's log.

        Nothing beyond it is acknowledged, forwarded or committed.
        """
        return min(self.log.matched, self.log.durable)

    def forward_limit(self) -> int:
        """Return the highest index that may be forwarded to a successor."""
        return self.own_match()

    # -- down the chain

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
            self.disk.send(
                sender, AppendReply(self.chain.epoch, self.own_match(), log.commit, previous, *hint)
            )
        else:
            log.take_over(previous, message.entries)
            log.matched = max(log.matched, previous + len(message.entries))
            self.followers.has_pending_sends = True
            if log.matched <= log.durable:
                self.acknowledgement_due = True  # Otherwise `persisted` acknowledges them.
            self.learn_commit(message.commit)

    def acknowledge(self) -> None:
        """Send the predecessor this replica's match and commit indexes."""
        self.acknowledgement_due = False
        if predecessor := self.chain.position.predecessor:
            reply = AppendReply(self.chain.epoch, self.own_match(), self.log.commit)
            self.disk.send(predecessor, reply)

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
            self.learn_commit(message.commit)
        if message.rejected:
            self.followers.on_append_rejected(peer, message.rejected, message.hint_index, message.hint_term)
        if self.followers.on_ack(now_ns, peer, message.match):
            self.followers.has_pending_sends = True
        if (
            self.chain.position.is_tail
            and sender not in self.chain.required_joiners
            and self.may_require_for_commits(now_ns, peer)
        ):
            self.require_for_commits(now_ns, sender)

    # -- commitment

    def committable_index(self) -> int:
        """Return the highest index that is durable here and on all joining nodes required for commits.

        On the tail, such an index is durable on the whole chain.
        """
        progress = self.followers.progress
        matches = [progress[node].match if node in progress else 0 for node in self.chain.required_joiners]
        return min([self.own_match(), *matches])

    def advance_commit(self, now_ns: int) -> None:
        """Tail only: advance the commit index, unless a removed node may still hold a lease."""
        if self.leases.fenced(now_ns) or self.incoming.installing or not self.disk.hard_state_durable():
            return
        index = self.committable_index()
        if index > self.log.commit:
            self.commit_to(index)

    def commit_to(self, index: int) -> None:
        """Commit up to `index`, and schedule an acknowledgement that carries it up the chain."""
        self.log.commit_to(index)
        self.followers.has_pending_sends = self.acknowledgement_due = True

    def learn_commit(self, index: int) -> None:
        """Adopt a peer's commit index, capped at the end of our log, and commit as far as possible."""
        self.reported_commit = max(self.reported_commit, min(index, self.log.last))
        self.follow_commit()

    def follow_commit(self) -> None:
        """Commit up to the reported commit index, as far as the log is matched and durable here."""
        index = min(self.reported_commit, self.own_match())
        if index > self.log.commit and not self.incoming.installing:
            self.commit_to(index)

    # -- joining at the tail

    def may_require_for_commits(self, now_ns: int, peer: Progress) -> bool:
        """Return True if a joining node holds every committed entry, so that commits can start to wait for
        it.

        Always False while a removed node may hold a lease, or while this tail's commit index may be out of
        date.
        """
        return not self.leases.fenced(now_ns) and self.knows_commit() and peer.match >= self.log.commit

    def require_for_commits(self, now_ns: int, node: NodeId) -> None:
        """Make all further commits in this epoch wait for the joining `node`, and persist that decision."""
        self.chain.require_for_commits((node,))
        self.chain.write_required_joiners()
        self.unreported_caught_up[node] = self.disk.written
        self.leases.renew()
        self.history.remember("count", now_ns, node)

    def report_caught_up(self) -> None:
        """Report joining nodes as caught up once the WAL record that requires them for commits is durable."""
        for node, written in list(self.unreported_caught_up.items()):
            if written <= self.disk.synced:
                del self.unreported_caught_up[node]
                done = {*self.reported_caught_up, node}
                self.reported_caught_up = tuple(
                    other for other in self.chain.required_joiners if other in done
                )

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """The joining nodes that have every committed entry, and whose acknowledgement every further commit
        waits for.
        """
        return self.reported_caught_up

    # -- reads, at any replica (CRAQ 2.3)

    def read(self, now_ns: int, request: RequestId) -> None:
        """Reply with an index at which a local read is linearizable, querying other replicas first
        if needed.
        """
        waiting = len(self.queries.waiting)
        if self.chain.position.role is OUT:
            self.reply(request, Refused(REASON_NO_LEADER, "this node is not an active member of the chain"))
        elif (clean := self.can_read_locally()) and self.has_lease(now_ns):
            self.queries.clean_read_count += 1
            self.reply(request, ReadAt(self.log.commit))
        elif waiting >= self.options.max_waiting_reads:
            self.reply(
                request, Refused(REASON_OVERLOADED, f"{waiting} reads are waiting for the tail of the chain")
            )
        else:
            self.queries.enqueue_read(now_ns, request, clean)
            self.followers.has_pending_sends = True

    def has_lease(self, now_ns: int) -> bool:
        """Return True if this replica holds a lease, which proves that it is still in the chain."""
        return self.leases.is_valid(now_ns)

    def is_clean(self) -> bool:
        """Return True if the log has no uncommitted (dirty) entries (CRAQ 2.3).

        Unlike CRAQ this is not per key: every entry advances the store's clock, which may expire any key.
        """
        return self.log.commit == self.log.last

    def knows_commit(self) -> bool:
        """Return True if this is the tail and its commit index covers everything ever committed.

        The index must be in this epoch, and no lower than any that the tail may have reported before a
        restart.
        """
        commit = self.log.commit
        return (
            self.chain.position.is_tail
            and commit >= self.min_commit
            and self.log.term(commit) == self.chain.epoch
        )

    def can_read_locally(self) -> bool:
        """Return True if this replica's commit index is up to date, provided that its view is still
        current.
        """
        if not self.chain.position.in_chain or self.incoming.installing:
            return False
        return (self.has_epoch_entry() and self.is_clean()) or self.knows_commit()

    def send_query(self, now_ns: int) -> None:
        """Send one version query for all waiting reads.

        Nothing is sent while a query is in flight, or while this is a tail that does not know the commit
        index.
        """
        queries = self.queries
        if (
            queries.waiting
            and not queries.inflight
            and (not self.chain.position.is_tail or self.knows_commit())
        ):
            queries.start_query(now_ns, everyone=not self.has_lease(now_ns))
            self.complete_reads(now_ns)

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """Record a peer's confirmation of the epoch. The tail's reply also carries the commit index."""
        queries = self.queries
        if (
            not queries.inflight
            or message.number != queries.query_id
            or sender not in queries.replied_by_node
        ):
            return
        if not set(message.counted) <= set(self.chain.view.joining):
            self.drop(sender, message, "counts who does not join")
            return
        queries.on_reply(sender, message)
        if sender == self.chain.position.tail:
            self.learn_commit(message.index)
        self.complete_reads(now_ns)

    def complete_reads(self, now_ns: int) -> None:
        """Answer the in-flight reads once every queried node has replied."""
        if self.queries.all_replied:
            alone = self.chain.position.is_tail or self.can_read_locally()
            self.queries.complete(now_ns, self.log.commit if alone else self.queries.tail_commit_index)
            self.followers.has_pending_sends = self.followers.has_pending_sends or bool(self.queries.waiting)

    def on_read_index(self, now_ns: int, sender: NodeId, message: ReadIndex) -> None:
        """Confirm the epoch to a peer. The tail defers its reply until it knows the commit index."""
        if self.chain.position.is_tail:
            self.deferred_peer_queries[sender] = message.number
            self.followers.has_pending_sends = True
        else:
            self.disk.send(sender, ReadIndexReply(self.chain.epoch, message.number, 0))

    def answer_peer_queries(self) -> None:
        """Tail only: answer the deferred version queries, if the commit index is known."""
        if self.deferred_peer_queries and self.knows_commit():
            for node, number in self.deferred_peer_queries.items():
                reply = ReadIndexReply(self.chain.epoch, number, self.log.commit, self.chain.required_joiners)
                self.disk.send(node, reply)
            self.deferred_peer_queries.clear()

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Process a peer's heartbeat: its lease grant, log position and commit index."""
        if not set(message.counted) <= set(self.chain.view.joining):
            self.drop(sender, message, "counts who does not join")
            return
        if sender == self.chain.position.tail and message.counted != self.chain.required_joiners:
            self.chain.require_for_commits(message.counted)
        self.leases.on_heartbeat(now_ns, sender, message)
        if (peer := self.followers.progress.get(sender)) is not None:
            peer.last_contact_ns = now_ns
            peer.received = min(message.received, self.log.last)
            if peer.received < peer.match and peer.state is REPLICATE and not peer.inflight:
                peer.become_probe(peer.match + 1)  # The successor restarted or lost acknowledged entries.
                self.followers.has_pending_sends = True
        if message.commit > self.log.commit:
            self.learn_commit(message.commit)

    # -- snapshots

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Stage a snapshot chunk from the predecessor."""
        if sender != self.chain.position.predecessor:
            self.drop(sender, message, "not the predecessor")
        elif reason := flaw_of_snapshot(message):
            self.drop(sender, message, reason)
        elif message.index <= self.log.commit:
            self.acknowledgement_due = self.followers.has_pending_sends = True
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
        self.acknowledgement_due = self.followers.has_pending_sends = True
        self.follow_commit()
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
        chain, log, queries = self.chain, self.log, self.queries
        return {
            "role": chain.position.role.name.lower(),
            "term": chain.epoch,
            "leader": chain.position.head,
            "chain": list(chain.view.nodes),
            "joining": list(chain.view.joining),
            "counted": list(chain.required_joiners),
            "caught_up": list(self.reported_caught_up),
            "matched": log.matched,
            "dirty": log.last - log.commit,
            "reads_clean": queries.clean_read_count,
            "reads_dirty": queries.dirty_read_count,
            "reads_waiting": len(queries.inflight) + len(queries.waiting),
            "members": {"voters": list(self.members.voters), "learners": list(self.members.learners)},
            **super().status(),
        }

    def find_violation(self) -> str:
        """Describe a violated invariant of this replica, or return ""."""
        chain, log, place = self.chain, self.log, self.chain.position
        if violation := self.leases.find_violation() or self.queries.find_violation():
            return violation
        if chain.epoch and log.last_term > chain.epoch:
            return f"last epoch {log.last_term} <= epoch {chain.epoch}"
        if log.commit > self.own_match():
            return f"{log.commit} is committed, but only {self.own_match()} is durable and matched here"
        if 0 < self.incoming.installing <= log.commit:
            return f"snapshot {self.incoming.installing} is installed, but {log.commit} is applied"
        if place != position_of(self.node, chain.view) or tuple(self.followers.progress) != place.successors:
            return f"the position or successors disagree with the view: {tuple(self.followers.progress)}"
        if not set(self.reported_caught_up) <= set(chain.required_joiners) <= set(chain.view.joining):
            return (
                f"{self.reported_caught_up} were reported, {chain.required_joiners} count, "
                f"{chain.view.joining} join"
            )
        if set(self.reported_caught_up) & set(self.unreported_caught_up) or (
            self.reported_caught_up and not place.is_tail
        ):
            return (
                f"{self.reported_caught_up} are reported as caught up while still pending, or by a non-tail"
            )
        if place.is_head and not self.has_epoch_entry() and not self.incoming.installing:
            return "a head without an entry of its epoch"
        if self.deferred_peer_queries and not place.is_tail:
            return "a non-tail has deferred version queries"
        for peer in self.followers.peers:
            if peer.inflight and peer.inflight[-1][0] > log.durable:
                return f"successor {peer.node} was sent {peer.inflight[-1][0]} of {log.durable} durable"
        return ""
