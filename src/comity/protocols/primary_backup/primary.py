"""The primary: it orders the writes, commits them, and confirms for each read that it is still primary."""

from collections.abc import Callable
from typing import Any

from comity.protocols.primary_backup.joining import Joining
from comity.protocols.primary_backup.leases import Leases
from comity.protocols.primary_backup.loss import LossTracker
from comity.protocols.primary_backup.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Present,
    ReadIndex,
    ReadIndexReply,
    SnapshotReply,
)
from comity.protocols.primary_backup.options import LEASE, PrimaryBackupOptions
from comity.protocols.primary_backup.terms import epoch_of, start_count_of
from comity.protocols.primary_backup.view_state import PRIMARY, ViewState
from comity.replica import NEVER, NodeId, RequestId
from comity.replica.logged import (
    NOOP,
    SNAPSHOT,
    DurableLog,
    Entry,
    Handler,
    HeartbeatRounds,
    Progress,
    Replicator,
    next_aligned_ns,
)
from comity.replica.report import Report


class Primary:
    """The state and rules of the primary role."""

    def __init__(
        self,
        options: PrimaryBackupOptions,
        view_state: ViewState,
        log: DurableLog,
        leases: Leases,
        report: Report,
        in_transit: Callable[[NodeId, int], bool],
    ) -> None:
        self.options, self.view_state, self.leases, self.report = options, view_state, leases, report
        self.log, self.disk = log, log.disk
        self.followers = Replicator(
            view_state.node, log, options, Append, InstallSnapshot, options.silent_ns, in_transit
        )
        """Replicates the log to the backups and joining nodes."""
        self.rounds = HeartbeatRounds(self.followers, Heartbeat, ReadIndexReply, options.commit_notify_ns)
        """The heartbeat rounds, and the reads that wait for one."""
        self.loss_tracker = LossTracker(options, log)
        self.joining = Joining(options, self.view_state, self.followers, self.loss_tracker)
        """Tracks the backups that commits wait for, and promotes joining nodes."""
        self.hold_deadline_ns = NEVER
        """The time at which the earlier primaries' leases expire and commits may resume."""
        self.unconfirmed_until_ns = 0
        """After a restart in async mode, the time until which commits wait for any backup to follow."""
        self.superseding_epoch = self.superseded_ns = 0
        """A newer epoch that a member has reported (0 for none), and when it last did so."""
        self.handlers: dict[type, Handler] = {
            AppendReply: self.on_append_reply,
            HeartbeatReply: self.on_heartbeat_reply,
            Present: self.on_present,
            SnapshotReply: self.on_snapshot_reply,
            ReadIndex: self.on_read_index,
        }

    def begin(self, now_ns: int, reads: list[RequestId]) -> None:
        """Persist a new term, take over `reads`, and append the no-op that commits the existing entries."""
        adopted, log = self.view_state, self.log
        adopted.begin_term(adopted.next_term())
        self.rounds.begin(now_ns)
        self.rounds.waiting_reads = reads
        self.joining.commit_at_last_heartbeat = log.commit
        self.followers.term = adopted.term
        everyone = {*adopted.view.nodes, *adopted.view.joining} - {adopted.node}
        self.followers.set_followers(now_ns, sorted(everyone), log.last + 1)
        self.loss_tracker.begin()
        self.joining.update_required()
        adopted.first_index = log.last + 1
        self.report.remember("primary", now_ns, adopted.term, adopted.first_index)
        self.append(NOOP, b"")
        self.start_round(now_ns)

    def end(self) -> None:
        """Stop the timers, and forget the backups."""
        self.rounds.end()
        self.followers.clear()
        self.joining.required_backups = self.joining.declared_caught_up = ()
        self.hold_deadline_ns, self.superseding_epoch = NEVER, 0
        self.unconfirmed_until_ns = 0

    def on_restart(self, now_ns: int) -> None:
        """Wait to learn whether the view still holds. In an old one, even committing the no-op would make
        this replica diverge, and need a snapshot.
        """
        if self.joining.required_backups and not self.options.sync:
            self.unconfirmed_until_ns = now_ns + self.options.silent_ns

    def wake(self, now_ns: int) -> None:
        """Handle the timers that have expired."""
        if now_ns >= self.rounds.deadline_ns:
            self.tick(now_ns)
        if now_ns >= self.hold_deadline_ns:
            self.hold_deadline_ns = NEVER
            self.advance_commit(now_ns)
        if now_ns >= self.rounds.commit_deadline_ns:
            self.followers.has_pending_sends = True

    # -- the log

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
        if self.options.sync or not self.joining.required_backups:
            return ""
        return self.loss_tracker.reject_reason(payload)

    def end_turn(self, now_ns: int) -> None:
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
        hold_ns = max(self.commits_blocked_until_ns(), self.unconfirmed_until_ns)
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
            self.report.drop(sender, message, "beyond the log")
        elif peer is None or message.term != self.view_state.term:
            self.report.drop(sender, message, "not of this reign")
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
            self.unconfirmed_until_ns = 0
            self.loss_tracker.update(self.joining.required_backups)
            self.advance_commit(now_ns)
            self.joining.advance(now_ns)

    def on_present(self, now_ns: int, sender: NodeId, message: Present) -> None:
        """Resume replication from the end of the log of a backup that has adopted this view or restarted."""
        peer, log = self.followers.progress.get(sender), self.log
        if peer is None or epoch_of(message.term) != self.view_state.epoch:
            self.report.drop(sender, message, "not of this view")
            return
        peer.last_contact_ns = now_ns
        last = min(message.last_index, log.last)
        if peer.state is not SNAPSHOT or log.last_at_or_below(last, message.last_term) > log.base:
            self.followers.probe_from(peer, last, message.last_term)

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """Continue a snapshot transfer from the cursor that the backup requests."""
        if peer := self.responder_progress(now_ns, sender, message, 0):
            self.followers.on_snapshot_reply(now_ns, peer, message)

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

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> None:
        """Count a backup's acknowledgement of a heartbeat round."""
        possible = message.round <= self.rounds.round
        peer = self.responder_progress(now_ns, sender, message, message.received if possible else NEVER)
        if peer is None:
            return
        self.followers.on_received(peer, message.received)
        if message.round > peer.round:
            peer.round = message.round
            self.rounds.confirm(self.confirmed_round())

    # -- reads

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
        if self.view_state.role is not PRIMARY or self.superseding_epoch:
            self.disk.send(sender, ReadIndexReply(message.term, message.number, 0, refused=True))
        elif sender not in self.followers.progress:
            self.report.drop(sender, message, "not a member")
        else:
            self.rounds.on_read_index(sender, message, self.can_read_locally(now_ns))

    def find_violation(self) -> str:
        """Describe a violated invariant of this role, or return ""."""
        adopted, log, first = self.view_state, self.log, self.view_state.first_index
        if (
            adopted.primary != adopted.node
            or not start_count_of(adopted.term)
            or self.rounds.deadline_ns == NEVER
        ):
            return "the acting primary is not the view's primary, or lacks a term or a heartbeat timer"
        if not 0 < first <= log.last or log.last_term != adopted.term:
            return f"no entry has the current term: first {first}, last {log.last}"
        if first <= log.commit > log.durable:
            return f"committed up to {log.commit}, durable up to {log.durable}"
        return self.joining.find_violation()
