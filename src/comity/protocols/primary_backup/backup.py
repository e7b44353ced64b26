"""A backup: it stores and acknowledges the primary's entries, and asks the primary for read indexes."""

from typing import Any

from comity.protocols.primary_backup.histories import IncomingHistory
from comity.protocols.primary_backup.leases import Leases
from comity.protocols.primary_backup.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Present,
    ReadIndex,
    ReadIndexReply,
)
from comity.protocols.primary_backup.options import PrimaryBackupOptions
from comity.protocols.primary_backup.records import replaced_record
from comity.protocols.primary_backup.terms import start_count_of
from comity.protocols.primary_backup.view_state import OUTSIDE, ViewState
from comity.replica import NodeId
from comity.replica.logged import DurableLog, Handler, ReadIndexClient, flaw_of, flaw_of_snapshot
from comity.replica.report import Report


class Backup:
    """The state and rules of the backup role, which joining nodes play too."""

    def __init__(
        self,
        options: PrimaryBackupOptions,
        view_state: ViewState,
        log: DurableLog,
        leases: Leases,
        report: Report,
    ) -> None:
        self.options, self.view_state, self.leases, self.report = options, view_state, leases, report
        self.log, self.disk = log, log.disk
        self.incoming = IncomingHistory(log, self.view_state, options, report.context.note)
        """The receiver of the primary's entries and snapshots."""
        number = report.context.stream("primary_backup.reads").word() >> 3
        self.read_index = ReadIndexClient(
            self.disk, ReadIndex, number, options.retry_ns, options.read_expiry_ns
        )
        """Requests read indexes from the primary, and holds the reads that wait for one."""
        self.reported_commit = 0
        """The highest commit index that the primary has reported in this term."""
        self.acknowledgement_due = False
        """Whether to send an AppendReply at the end of this turn. One covers all Appends."""
        self.handlers: dict[type, Handler] = {
            Append: self.on_append,
            Heartbeat: self.on_heartbeat,
            InstallSnapshot: self.on_install_snapshot,
            ReadIndexReply: self.on_read_index_reply,
        }

    def begin(self) -> None:
        """Start following, and tell the primary where our log ends so that it need not probe."""
        self.reset_match()
        present = Present(self.view_state.term, self.log.last, self.log.last_term)
        self.disk.send(self.view_state.primary, present)

    def reset_match(self) -> None:
        """Forget how far the log matches the primary's, so that only compared entries are acknowledged."""
        self.log.matched = self.reported_commit = 0
        self.incoming.diverged = self.acknowledgement_due = False

    def accepts_primary(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Return True, and adopt its term, if `sender` is the view's primary and its term is not stale."""
        term = message.term
        if sender != self.view_state.primary or start_count_of(term) == 0:
            self.report.drop(sender, message, "not from the primary")
        elif self.view_state.role is OUTSIDE:
            self.report.drop(sender, message, "not a member")
        elif term < self.view_state.term:
            self.report.drop(sender, message, "an earlier start of the primary")
        else:
            if term > self.view_state.term:
                self.view_state.begin_term(term)
                self.reset_match()
            return True
        return False

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """Append the primary's entries if they pass the consistency check."""
        if reason := flaw_of(message):
            self.report.drop(sender, message, reason)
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

    def end_turn(self, now_ns: int) -> None:
        """Acknowledge this turn's Appends, and send one ReadIndex for the waiting reads."""
        adopted = self.view_state
        if self.acknowledgement_due:
            self.acknowledgement_due = False
            if self.view_state.role is not OUTSIDE and not self.incoming.diverged:
                self.acknowledge(adopted.primary, AppendReply(adopted.term, self.log.matched))
        if self.read_index.waiting_reads and self.view_state.role is not OUTSIDE:
            self.read_index.send_batch(now_ns, adopted.term, adopted.primary)

    def acknowledge(self, primary: NodeId, reply: AppendReply) -> None:
        """Send `reply` once the entries that it acknowledges are durable."""
        self.disk.acknowledge(primary, reply)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Adopt the primary's commit index, renew its lease, and acknowledge the round."""
        if self.accepts_primary(now_ns, sender, message):
            self.reported_commit = max(self.reported_commit, message.commit)
            self.follow_commit()
            if message.round:
                self.leases.grant(now_ns, sender)
                self.disk.send(sender, HeartbeatReply(self.view_state.term, message.round, self.log.matched))

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """Complete or reject the in-flight batch of reads. Replies for earlier batches are ignored."""
        reads = self.read_index
        if message.number != reads.batch_id or not reads.inflight or sender != self.view_state.primary:
            return
        if message.refused:
            reads.reject_all("the primary is not ready")
        elif self.incoming.applied_matches_primary():  # Otherwise the request is retried later.
            reads.on_reply(now_ns, message.index)

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Stage a snapshot chunk from the primary, or report our position if we do not need the snapshot."""
        if reason := flaw_of_snapshot(message):
            self.report.drop(sender, message, reason)
        elif self.accepts_primary(now_ns, sender, message) and not self.incoming.installing:
            if self.incoming.needs_snapshot(message):
                self.incoming.stage(now_ns, sender, message)
            else:
                self.acknowledgement_due = True

    def on_snapshot_installed(self, index: int) -> None:
        """Reset the log to the snapshot just installed."""
        arrived, log, incoming = self.incoming.on_installed(index), self.log, self.incoming
        replaces_history = incoming.replaces_history or index <= log.base
        log.install(index, arrived.term, keep=not incoming.replaces_history)
        log.write_base(replaced_record(index, log.base_term) if replaces_history else None)
        incoming.diverged = incoming.replaces_history = False
        if arrived.sender_term == self.view_state.term:
            log.matched = max(log.matched, index)
            self.acknowledgement_due = True
