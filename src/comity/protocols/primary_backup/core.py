"""The state machine of one primary-backup replica. README.md maps the rules of the papers to methods."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from comity.protocols.primary_backup.histories import IncomingHistory
from comity.protocols.primary_backup.joining import Joining
from comity.protocols.primary_backup.leases import Leases
from comity.protocols.primary_backup.loss import LossTracker
from comity.protocols.primary_backup.messages import (
    Append,
    AppendReply,
    Fenced,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Present,
    ReadIndex,
    ReadIndexReply,
    SnapshotReply,
)
from comity.protocols.primary_backup.options import LEASE, PrimaryBackupOptions
from comity.protocols.primary_backup.records import (
    hard_state_record,
    recover,
    replaced_record,
    replacing_record,
)
from comity.protocols.primary_backup.terms import MAX_EPOCH, epoch_of, start_count_of
from comity.protocols.primary_backup.view_state import OUTSIDE, PRIMARY, ViewState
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
    REPLICATE,
    SNAPSHOT,
    Entry,
    Handler,
    HeartbeatRounds,
    LoggedCore,
    Progress,
    ReadIndexClient,
    Replicator,
    flaw_of,
    flaw_of_snapshot,
    next_aligned_ns,
)

SUPERSEDED = "this replica has not received the latest membership yet"
"""The reason given to clients while a member reports a newer epoch."""


class PrimaryBackupCore(LoggedCore):
    """A primary-backup replica (Alsberg & Day 1976; Lamport, Malkhi & Zhou 2009).

    The constructor raises `UnusableRecord` if the WAL cannot be recovered.
    """

    protocol = "primary-backup"
    options: PrimaryBackupOptions

    def __init__(self, context: CoreContext, options: PrimaryBackupOptions, recovered: Recovered) -> None:
        durable = recover(recovered)
        super().__init__(context, recovered, durable.replay)
        self.options = options
        log, disk = self.log, self.disk
        self.role = OUTSIDE
        self.view_state = ViewState(context.node, context.members.known, durable, disk)
        self.incoming: IncomingHistory = IncomingHistory(log, self.view_state, options, context.note)
        """The receiver of the primary's entries and snapshots."""
        self.followers = Replicator(context.node, log, options, Append, InstallSnapshot, options.silent_ns)
        """Primary only: replicates the log to the backups and joining nodes."""
        self.rounds = HeartbeatRounds(self.followers, Heartbeat, ReadIndexReply, options.commit_notify_ns)
        """Primary only: the heartbeat rounds, and the reads that wait for one."""
        number = context.stream("primary_backup.reads").word() >> 3
        self.read_index = ReadIndexClient(disk, ReadIndex, number, options.retry_ns, options.read_expiry_ns)
        """Requests read indexes from the primary, and holds the reads that wait for one."""
        self.leases = Leases(options)
        self.loss_tracker = LossTracker(options, log)
        self.joining = Joining(options, self.view_state, self.followers, self.loss_tracker)
        """Primary only: tracks the backups that commits wait for, and promotes joining nodes."""
        self.reported_commit = 0
        """Backup only: the highest commit index that the primary has reported in this term."""
        self.acknowledgement_due = False
        """Backup only: whether to send an AppendReply at the end of this turn. One covers all Appends."""
        self.hold_deadline_ns = NEVER
        """Primary only: the time at which the earlier primaries' leases expire and commits may resume."""
        self.superseding_epoch = self.superseded_ns = 0
        """Primary only: a newer epoch that a member has reported (0 for none), and when it last did so."""
        self.handlers: dict[type, Handler] = {
            Append: self.on_append,
            AppendReply: self.on_append_reply,
            Heartbeat: self.on_heartbeat,
            HeartbeatReply: self.on_heartbeat_reply,
            Present: self.on_present,
            Fenced: self.on_fenced,
            InstallSnapshot: self.on_install_snapshot,
            SnapshotReply: self.on_snapshot_reply,
            ReadIndex: self.on_read_index,
            ReadIndexReply: self.on_read_index_reply,
        }

    # -- lifecycle

    def start(self, now_ns: int) -> None:
        """Persist any state that recovery had to correct, and take up the role in the latest known view."""
        log = self.log
        self.history.remember("start", now_ns, self.view_state.term, log.base, log.commit, log.last)
        if self.recorded_base != (log.base, log.base_term):
            replaces_history = not log.entries and log.base <= self.recorded_base[0]
            log.write_base(replaced_record(log.base, log.base_term) if replaces_history else None)
        if not self.fresh:
            self.leases.restart(now_ns)
        if self.context.view.epoch > self.view_state.epoch:
            self.view(now_ns, self.context.view)
        else:
            self.assume_role(now_ns)

    def wake(self, now_ns: int) -> None:
        """Handle the timers that have expired."""
        if self.role is PRIMARY:
            if now_ns >= self.rounds.deadline_ns:
                self.tick(now_ns)
            if now_ns >= self.hold_deadline_ns:
                self.hold_deadline_ns = NEVER
                self.advance_commit(now_ns)
            if now_ns >= self.rounds.commit_deadline_ns:
                self.followers.has_pending_sends = True
        elif now_ns >= self.read_index.retry_ns:
            self.read_index.on_timer(now_ns, self.view_state.term, self.view_state.primary)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest deadline of the timers that apply to the current role."""
        if self.role is PRIMARY:
            return min(self.rounds.deadline_ns, self.rounds.commit_deadline_ns, self.hold_deadline_ns)
        return self.read_index.retry_ns

    def take(self, now_ns: int) -> Effects:
        """Send the messages batched during this turn and return the turn's effects."""
        if self.role is PRIMARY:
            if self.followers.has_pending_sends:
                self.end_primary_turn(now_ns)
        elif self.acknowledgement_due or self.read_index.waiting_reads:
            self.end_backup_turn(now_ns)
        taken, self.effects = self.effects, Effects()
        self.disk.effects = self.effects
        return taken

    @property
    def busy(self) -> bool:
        """Whether there are effects to return, or work to do at the end of the turn."""
        if self.role is PRIMARY:
            if self.followers.has_pending_sends:
                return True
        elif self.acknowledgement_due or (self.read_index.waiting_reads and not self.read_index.inflight):
            return True
        return bool(self.effects)

    def persisted(self, now_ns: int, records: int) -> None:
        """Advance the durable index, and resume the commits and snapshot installs that waited for it."""
        self.log.persisted(records)
        self.incoming.release_last_chunk()
        if self.role is PRIMARY:
            self.advance_commit(now_ns)
            self.joining.advance(now_ns)
        elif self.role is not OUTSIDE:
            self.follow_commit()

    # -- fencing

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Validate a peer's message and dispatch it to its handler."""
        handler = self.handlers.get(type(message))
        if handler is None:
            self.drop(sender, message, "not a message of primary-backup")
        elif sender == self.node or sender < 1:
            self.drop(sender, message, "impossible sender")
        elif self.admits_message(now_ns, sender, message):
            handler(now_ns, sender, message)

    def admits_message(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Return True if `message` belongs to the current epoch; otherwise drop it.

        The sender of an older epoch gets `Fenced`. A newer epoch is not adopted from a peer, because only the
        metadata group issues views.
        """
        if self.view_state.is_from_older_epoch(message.term):
            self.drop(sender, message, "an epoch that is over")
            # Never answer Fenced with Fenced, or two replicas could exchange them for ever.
            if not isinstance(message, Fenced):
                self.disk.send(sender, Fenced(self.view_state.term))
            return False
        if epoch_of(message.term) > self.view_state.epoch:
            self.drop(sender, message, "an epoch not adopted yet")
            self.on_newer_epoch_reported(now_ns, sender, epoch_of(message.term))
            return False
        return True

    def on_fenced(self, now_ns: int, sender: NodeId, message: Fenced) -> None:
        """Drop a `Fenced` message of the current epoch. Those of other epochs never reach this handler."""
        self.drop(sender, message, "fenced in the epoch in force")

    def on_newer_epoch_reported(self, now_ns: int, sender: NodeId, epoch: int) -> None:
        """Suspend this primary, because a member reports a newer epoch and further writes would be lost.

        The report is unverified, so it expires after `silent_ns`. If it is true, the member's reply to every
        heartbeat renews it until the new view arrives.
        """
        if sender not in self.followers.progress:
            return
        if not self.superseding_epoch:
            self.history.remember("superseded", now_ns, epoch, "by", sender)
            self.context.note("primary_backup.superseded", epoch=epoch, adopted=self.view_state.epoch)
            self.suspend_reads()
            self.read_index.reject_all(SUPERSEDED)
        self.superseding_epoch, self.superseded_ns = epoch, now_ns

    # -- views and roles

    def view(self, now_ns: int, view: View) -> None:
        """Adopt a view from the metadata group, unless it is not newer than the current one."""
        if view.epoch <= self.view_state.epoch:
            return
        if view.epoch > MAX_EPOCH or len(set(view.nodes)) != len(view.nodes):
            raise self.history.broken(
                f"view {view.epoch} of nodes {view.nodes} has duplicate nodes or too large an epoch"
            )
        self.history.remember("view", now_ns, view.epoch, view.nodes, view.joining)
        self.clear_role_state()
        self.view_state.adopt(view)
        self.assume_role(now_ns)

    def assume_role(self, now_ns: int) -> None:
        """Take up the role that the view assigns. A primary first finishes installing any snapshot."""
        role = self.view_state.role()
        if role is OUTSIDE or (role is PRIMARY and self.incoming.installing):
            self.role = OUTSIDE
            self.read_index.reject_all("this replica is not an active member")
        elif role is not self.role:
            self.role = role
            if role is PRIMARY:
                self.begin_leading(now_ns)
            else:
                self.begin_following()

    def clear_role_state(self) -> None:
        """Clear the state of the current role, before a view change."""
        self.role = OUTSIDE
        self.suspend_reads()
        self.rounds.end()
        self.followers.clear()
        self.joining.required_backups = self.joining.declared_caught_up = ()
        self.hold_deadline_ns, self.superseding_epoch = NEVER, 0
        self.acknowledgement_due = self.incoming.diverged = False

    def suspend_reads(self) -> None:
        """Move all pending local reads back to the waiting queue. Peers will retry their own."""
        self.read_index.waiting_reads = [*self.rounds.drain(), *self.read_index.drain()]

    def begin_following(self) -> None:
        """Start following, and tell the primary where our log ends so that it need not probe."""
        self.reset_match()
        present = Present(self.view_state.term, self.log.last, self.log.last_term)
        self.disk.send(self.view_state.primary, present)

    def reset_match(self) -> None:
        """Forget how far the log matches the primary's, so that only compared entries are acknowledged."""
        self.log.matched = self.reported_commit = 0
        self.incoming.diverged = self.acknowledgement_due = False

    def begin_leading(self, now_ns: int) -> None:
        """Start a new term as primary: persist it, and append the no-op that commits the existing entries."""
        adopted, log = self.view_state, self.log
        adopted.begin_term(adopted.next_term())
        self.reset_match()
        self.rounds.begin(now_ns)
        self.rounds.waiting_reads = self.read_index.drain()
        self.joining.commit_at_last_heartbeat = log.commit
        self.followers.term = adopted.term
        everyone = {*adopted.view.nodes, *adopted.view.joining} - {self.node}
        self.followers.set_followers(now_ns, sorted(everyone), log.last + 1)
        self.loss_tracker.begin()
        self.joining.update_required()
        self.view_state.first_index = log.last + 1
        self.history.remember("primary", now_ns, adopted.term, self.view_state.first_index)
        self.append(NOOP, b"")
        self.start_round(now_ns)

    # -- the log, as a primary

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append `payload` to the log.

        Reject it on a non-primary, while a member reports a newer epoch, under overload, or at the loss
        limit.
        """
        if self.superseding_epoch:
            self.reply(request, Refused(REASON_NO_LEADER, SUPERSEDED))
        elif self.role is not PRIMARY:
            reason = REASON_NOT_LEADER if self.leader else REASON_NO_LEADER
            self.reply(request, Refused(reason, "not the primary", self.leader))
        elif detail := self.overload_reason(payload) or self.loss_limit_reason(payload):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.append(COMMAND, payload)
            self.reply(request, Accepted(self.log.last))

    def append(self, kind: int, payload: bytes) -> None:
        """Append an entry of this term.

        It is sent to the backups at the end of the turn, in parallel with the local fsync.
        """
        self.log.write([Entry(self.view_state.term, kind, payload)])
        self.loss_tracker.unreplicated_bytes += len(payload)
        self.followers.has_pending_sends = True

    def loss_limit_reason(self, payload: bytes) -> str:
        """Return why `payload` would exceed the async loss limit, or "" if it would not.

        Without a backup there can be no failover, so the limit does not apply.
        """
        return (
            ""
            if self.options.sync or not self.joining.required_backups
            else self.loss_tracker.reject_reason(payload)
        )

    def hasten_commit_notice(self, now_ns: int) -> None:
        self.rounds.hasten_commit_notice(now_ns)

    def end_primary_turn(self, now_ns: int) -> None:
        """Start a heartbeat round for waiting reads if they need one, and send new entries and the commit
        index.
        """
        self.followers.has_pending_sends = False
        if self.rounds.needs_read_round and self.may_serve_reads():
            self.rounds.begin_reads()
            if self.can_read_locally(now_ns):
                self.rounds.answer_reads()
            else:
                self.start_round(now_ns)
        self.followers.replicate(now_ns, self.log.last)
        self.rounds.announce_commit(now_ns, self.options.eager_commit)

    def own_match(self) -> int:
        """Return the primary's own match index. As for backups, only durable entries count."""
        return self.log.durable

    def quorum_match(self) -> int:
        """Return the largest index durable on the primary and, in sync mode, on all required backups."""
        matches = [peer.match for peer in self.joining.required_backups] if self.options.sync else []
        return min([self.own_match(), *matches])

    def commits_blocked_until_ns(self) -> int:
        """Return the time at which all leases granted to earlier primaries outside this view expire.

        After a restart, that includes any lease that may have been granted before it.
        """
        return self.leases.latest_expiry_ns((*self.view_state.view.nodes, *self.view_state.required_joiners))

    def advance_commit(self, now_ns: int) -> None:
        """Commit the entries that are durable on all required replicas.

        Commits wait while this primary is superseded, or while an earlier primary may still hold a lease.
        """
        index = self.quorum_match()
        if index <= self.log.commit or self.superseding_epoch:
            return
        hold_ns = self.commits_blocked_until_ns()
        # An earlier primary may still be serving lease reads, which would miss these entries.
        if hold_ns > now_ns:
            self.hold_deadline_ns = min(self.hold_deadline_ns, hold_ns)
        elif self.log.term(index) == self.view_state.term:
            # Entries of earlier terms commit only together with one of this term.
            self.log.commit_to(index)
            self.followers.has_pending_sends = True

    def responder_progress(self, now_ns: int, sender: NodeId, message: Any, index: int) -> Progress | None:
        """Return the progress of a response's sender and record the contact, or drop it and return None.

        `index` is the highest log index that the response refers to.
        """
        peer = self.followers.progress.get(sender)
        if index > self.log.last:
            self.drop(sender, message, "beyond the log")
        elif peer is None or message.term != self.view_state.term:
            self.drop(sender, message, "not of this reign")
        else:
            peer.last_contact_ns = now_ns
            return peer
        return None

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> None:
        """Update a backup's progress, retry at an earlier index if it rejected, or start a snapshot if it
        diverged.
        """
        followers = self.followers
        claimed = message.match if message.diverged else max(message.match, message.rejected)
        peer = self.responder_progress(now_ns, sender, message, claimed)
        if peer is None:
            return
        if message.diverged:
            if peer.transfer is None:
                followers.begin_snapshot(now_ns, peer)
        elif message.rejected:
            followers.on_append_rejected(peer, message.rejected, message.hint_index, message.hint_term)
            if peer.has_lost_entries:
                self.loss_tracker.update(self.joining.required_backups)
        elif followers.on_ack(now_ns, peer, message.match):
            self.loss_tracker.update(self.joining.required_backups)
            self.advance_commit(now_ns)
            self.joining.advance(now_ns)

    def on_present(self, now_ns: int, sender: NodeId, message: Present) -> None:
        """Resume replication from the end of the log of a backup that has adopted this view or restarted."""
        peer, log = self.followers.progress.get(sender), self.log
        if peer is None or epoch_of(message.term) != self.view_state.epoch:
            self.drop(sender, message, "not of this view")
            return
        peer.last_contact_ns = now_ns
        last = min(message.last_index, log.last)
        if peer.state is not SNAPSHOT or log.last_at_or_below(last, message.last_term) > log.base:
            self.followers.probe_from(peer, last, message.last_term)

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """The joining nodes that may become members of the next view."""
        return self.joining.declared_caught_up

    # -- the log, as a backup

    def accepts_primary(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Return True, and adopt its term, if `sender` is the view's primary and its term is not stale."""
        term = message.term
        if sender != self.view_state.primary or start_count_of(term) == 0:
            self.drop(sender, message, "not from the primary")
        elif self.role is OUTSIDE:
            self.drop(sender, message, "not a member")
        elif term < self.view_state.term:
            self.drop(sender, message, "an earlier start of the primary")
        else:
            if term > self.view_state.term:
                self.view_state.begin_term(term)
                self.reset_match()
            return True
        return False

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """Append the primary's entries if they pass the consistency check."""
        if reason := flaw_of(message):
            self.drop(sender, message, reason)
        elif not self.accepts_primary(now_ns, sender, message) or self.incoming.installing:
            return
        elif self.incoming.diverged:
            self.incoming.request_snapshot(message)
        elif self.incoming.merge_entries(message):
            self.acknowledgement_due = True
            self.reported_commit = max(self.reported_commit, message.commit)
            self.follow_commit()

    def matched_commit_index(self) -> int:
        """Return the primary's commit index, capped at the prefix known to match its log."""
        return min(self.reported_commit, self.log.matched)

    def follow_commit(self) -> None:
        """Commit up to the primary's commit index, as far as our log is known to match its log.

        Nothing commits while a snapshot is being installed, the state has diverged, or the view is not
        durable.
        """
        index, incoming = self.matched_commit_index(), self.incoming
        # The view must be durable first. Otherwise a crash could leave a state machine from a view that the
        # WAL does not record.
        free = not incoming.installing and not incoming.diverged and self.disk.hard_state_durable()
        if index > self.log.commit and free:
            self.log.commit_to(index)

    def end_backup_turn(self, now_ns: int) -> None:
        """Acknowledge this turn's Appends, and send one ReadIndex for the waiting reads."""
        adopted = self.view_state
        if self.acknowledgement_due:
            self.acknowledgement_due = False
            if self.role is not OUTSIDE and not self.incoming.diverged:
                self.acknowledge(adopted.primary, AppendReply(adopted.term, self.log.matched))
        if self.read_index.waiting_reads and self.role is not OUTSIDE:
            self.read_index.send_batch(now_ns, adopted.term, adopted.primary)

    def acknowledge(self, primary: NodeId, reply: AppendReply) -> None:
        """Send `reply` once the entries that it acknowledges are durable."""
        self.disk.send_durable(primary, reply)

    # -- heartbeats

    def tick(self, now_ns: int) -> None:
        """Run the heartbeat timer: start a round, retransmit lost messages, and check the joining nodes."""
        self.rounds.deadline_ns = next_aligned_ns(now_ns, self.options.heartbeat_ns)
        if self.superseding_epoch and now_ns - self.superseded_ns >= self.options.silent_ns:
            self.superseding_epoch = 0
            self.advance_commit(now_ns)
        self.start_round(now_ns)
        self.followers.retransmit(now_ns, self.log.last)
        self.joining.advance(now_ns)
        self.joining.commit_at_last_heartbeat = self.log.commit

    def start_round(self, now_ns: int) -> None:
        """Start a heartbeat round, in which each backup confirms that it has adopted no later view."""
        self.rounds.start(now_ns)
        self.rounds.confirm(self.confirmed_round())

    def confirmed_round(self) -> int:
        """Return the number of the latest heartbeat round that every backup required for commits has
        acknowledged.
        """
        return min((peer.round for peer in self.joining.required_backups), default=self.rounds.round)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Adopt the primary's commit index, renew its lease, and acknowledge the round."""
        if self.accepts_primary(now_ns, sender, message):
            self.reported_commit = max(self.reported_commit, message.commit)
            self.follow_commit()
            if message.round:
                self.leases.grant(now_ns, sender)
                self.disk.send(sender, HeartbeatReply(self.view_state.term, message.round, self.log.matched))

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> None:
        """Count a backup's acknowledgement of a heartbeat round."""
        possible = message.round <= self.rounds.round
        peer = self.responder_progress(now_ns, sender, message, message.received if possible else NEVER)
        if peer is None:
            return
        peer.received = message.received
        if message.received < peer.match and peer.state is REPLICATE and not peer.inflight:
            # The backup restarted. It has the entries, but cannot commit them until a probe shows that they
            # match our log.
            peer.become_probe(peer.match + 1)
            self.followers.has_pending_sends = True
        if message.round > peer.round:
            peer.round = message.round
            self.rounds.confirm(self.confirmed_round())

    # -- reads

    def read(self, now_ns: int, request: RequestId) -> None:
        """Request an index at which a local read is linearizable."""
        if self.superseding_epoch:
            self.reply(request, Refused(REASON_NO_LEADER, SUPERSEDED))
        elif self.role is OUTSIDE:
            detail = (
                "this replica is not an active member"
                if self.view_state.epoch
                else "the membership is not known yet"
            )
            self.reply(request, Refused(REASON_NO_LEADER, detail, self.leader))
        elif self.role is PRIMARY:
            self.rounds.read(request, self.can_read_locally(now_ns))
        else:
            self.read_index.waiting_reads.append(request)

    def may_serve_reads(self) -> bool:
        """Return True once an entry of this term is committed, so that the commit index is up to date."""
        return self.log.commit >= self.view_state.first_index

    def can_read_locally(self, now_ns: int) -> bool:
        """Return True if a read may be answered without a heartbeat round.

        That needs a committed entry of this term, and either async mode, no required backups, or a valid
        lease.
        """
        if not self.may_serve_reads():
            return False
        return not self.joining.required_backups or not self.options.sync or self.has_lease(now_ns)

    def has_lease(self, now_ns: int) -> bool:
        """Return True if the lease from every required backup is still valid."""
        sent_ns = self.rounds.sent_ns(self.confirmed_round())
        return self.options.reads == LEASE and now_ns < sent_ns + self.options.lease_duration_ns

    def on_read_index(self, now_ns: int, sender: NodeId, message: ReadIndex) -> None:
        """Handle a backup's request for a read index. Refuse it unless this is the active primary."""
        if self.role is not PRIMARY or self.superseding_epoch:
            self.disk.send(sender, ReadIndexReply(message.term, message.number, 0, refused=True))
        elif sender not in self.followers.progress:
            self.drop(sender, message, "not a member")
        else:
            self.rounds.on_read_index(sender, message, self.can_read_locally(now_ns))

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """Complete or reject the in-flight batch of reads. Replies for earlier batches are ignored."""
        if (
            message.number != self.read_index.batch_id
            or not self.read_index.inflight
            or sender != self.view_state.primary
        ):
            return
        if message.refused:
            self.read_index.reject_all("the primary is not ready")
        elif self.incoming.applied_matches_primary():  # Otherwise the request is retried later.
            self.read_index.on_reply(now_ns, message.index)

    # -- snapshots

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Stage a snapshot chunk from the primary, or report our position if we do not need the snapshot."""
        if reason := flaw_of_snapshot(message):
            self.drop(sender, message, reason)
        elif self.accepts_primary(now_ns, sender, message) and not self.incoming.installing:
            if self.incoming.needs_snapshot(message):
                self.incoming.stage(now_ns, sender, message)
            else:
                self.acknowledgement_due = True

    def snapshot_staged(self, now_ns: int) -> None:
        """Record that the node has stored a received snapshot chunk, and resume the transfer if it was
        paused.
        """
        following = self.role not in {OUTSIDE, PRIMARY}
        self.incoming.on_chunk_staged(self.view_state.term, self.view_state.primary if following else 0)

    def snapshot_refused(self, now_ns: int) -> None:
        """Abandon the incoming snapshot, and take up a primary role that was waiting for it."""
        super().snapshot_refused(now_ns)
        self.assume_role(now_ns)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """Reset the log to the snapshot just installed."""
        arrived, log, incoming = self.incoming.on_installed(index), self.log, self.incoming
        replaces_history = incoming.replaces_history or index <= log.base
        log.install(index, arrived.term, keep=not incoming.replaces_history)
        log.write_base(replaced_record(index, log.base_term) if replaces_history else None)
        incoming.diverged = incoming.replaces_history = False
        if arrived.sender_term == self.view_state.term:
            log.matched = max(log.matched, index)
            self.acknowledgement_due = True
        self.assume_role(now_ns)

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """Continue a snapshot transfer from the cursor that the backup requests."""
        if peer := self.responder_progress(now_ns, sender, message, 0):
            self.followers.on_snapshot_reply(now_ns, peer, message)

    def checkpoint(self) -> Sequence[Record]:
        """Return the records that start a new WAL segment."""
        records = [hard_state_record(*self.view_state.written_hard_state), *self.log.checkpoint()]
        arriving = self.incoming.partial
        if self.incoming.installing and self.incoming.replaces_history and arriving is not None:
            records.append(replacing_record(arriving.index, arriving.term))
        return records

    # -- introspection

    @property
    def leader(self) -> NodeId:
        """The primary's node ID, or 0 if it is unknown.

        It is also 0 on the primary itself, until it takes up the role and while a member reports a newer
        epoch.
        """
        primary = self.view_state.primary
        return 0 if self.superseding_epoch or (primary == self.node and self.role is not PRIMARY) else primary

    @property
    def current(self) -> View:
        """The replica's current view."""
        return self.view_state.view

    @property
    def members(self) -> Members:
        """The view's nodes as voters, and the joining nodes as learners."""
        return self.view_state.members

    @property
    def position(self) -> tuple[int, int]:
        """The (term, index) of the last durable entry, or (0, 0) if the local state is being discarded."""
        index, incoming = self.log.durable, self.incoming
        given_up = incoming.diverged or (incoming.installing and incoming.replaces_history)
        return (0, 0) if given_up else (self.log.term(index), index)

    def status(self) -> Mapping[str, Any]:
        """Return the replica's role, view, log positions and replication lag for status reports."""
        view, losses, options = self.view_state.view, self.loss_tracker, self.options
        alone = not self.joining.required_backups
        return {
            "role": self.role.name.lower(),
            "term": view.epoch,
            "epoch": view.epoch,
            "start": start_count_of(self.view_state.term),
            "leader": self.leader,
            "mode": options.mode,
            "reads": options.reads,
            "members": {"voters": list(view.nodes), "outgoing": [], "learners": list(view.joining)},
            "superseded": self.superseding_epoch,
            "diverged": self.incoming.diverged,
            "installing": self.incoming.installing,
            "caught_up": list(self.caught_up),
            "unreplicated_entries": 0 if alone else self.log.last - losses.replicated_index,
            "unreplicated_bytes": 0 if alone else losses.unreplicated_bytes,
            "loss_bound_entries": options.loss_entries,
            "loss_bound_bytes": options.loss_bytes,
            **super().status(),
        }

    def find_violation(self) -> str:
        """Describe a violated invariant of this replica, or return ""."""
        adopted, log, incoming, view = self.view_state, self.log, self.incoming, self.view_state.view
        if violation := adopted.find_violation() or self.rounds.find_violation():
            return violation
        if epoch_of(log.last_term) > adopted.epoch:
            return f"an entry of term {log.last_term} under term {adopted.term}"
        if bool(incoming.held_last_chunk) > bool(incoming.installing) or (
            incoming.installing and not incoming.partial
        ):
            return "a last chunk is held without an install, or an install has no snapshot"
        if self.role is PRIMARY:
            return self.find_primary_violation()
        if (
            self.rounds.deadline_ns != NEVER
            or self.followers.peers
            or self.joining.declared_caught_up
            or self.superseding_epoch
        ):
            return "a non-primary has primary state"
        if self.role is OUTSIDE:
            waits = self.read_index.waiting_reads or self.read_index.inflight
            return "reads are waiting on a replica outside the view" if waits else ""
        if self.node not in (*view.nodes[1:], *view.joining):
            return "a backup is not in its view"
        if self.options.sync and incoming.diverged:
            return "a backup has diverged in sync mode"
        return ""

    def find_primary_violation(self) -> str:
        """Describe a violated invariant of the primary role, or return ""."""
        adopted, log, first = self.view_state, self.log, self.view_state.first_index
        if (
            adopted.primary != self.node
            or not start_count_of(adopted.term)
            or self.rounds.deadline_ns == NEVER
        ):
            return "the primary is not the view's, has no term, or has no heartbeat timer"
        if self.read_index.inflight or self.incoming.installing or self.incoming.diverged:
            return "the primary has a ReadIndex in flight, is installing a snapshot, or has diverged"
        if not 0 < first <= log.last or log.last_term != adopted.term:
            return f"no entry of its term: first {first}, last {log.last}"
        if first <= log.commit > log.durable:
            return f"committed up to {log.commit}, durable up to {log.durable}"
        return self.joining.find_violation()
