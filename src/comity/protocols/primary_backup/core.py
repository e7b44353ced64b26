"""One primary-backup replica: its views, fencing and changes of role. README.md maps the papers' rules."""

from collections.abc import Mapping, Sequence
from typing import Any

from comity.protocols.primary_backup.backup import Backup
from comity.protocols.primary_backup.histories import IncomingHistory
from comity.protocols.primary_backup.leases import Leases
from comity.protocols.primary_backup.messages import Fenced, Inquiry, InquiryReply, Present
from comity.protocols.primary_backup.options import PrimaryBackupOptions
from comity.protocols.primary_backup.primary import Primary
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
from comity.replica.logged import COMMAND, Handler, LoggedCore, RollbackCheck

INACTIVE = "this replica is not an active member"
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
        self.view_state = ViewState(context.node, context.members.known, durable, self.disk)
        self.leases = Leases(options)
        self.primary = Primary(
            options, self.view_state, self.log, self.leases, self.history, context.in_transit
        )
        self.backup = Backup(options, self.view_state, self.log, self.leases, self.history)
        self.followers = self.primary.followers
        self.incoming: IncomingHistory = self.backup.incoming
        self.rollback = RollbackCheck(context)
        self.inquiry_ns = NEVER
        """When to repeat the inquiries that are unanswered."""
        self.handlers: dict[type, Handler] = {
            **self.primary.handlers,
            **self.backup.handlers,
            Fenced: self.on_fenced,
            Present: self.on_present,
            Inquiry: self.on_inquiry,
            InquiryReply: self.on_inquiry_reply,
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
            self.begin_rollback_check(now_ns)
            self.assume_role(now_ns)
        if not self.fresh:
            self.primary.on_restart(now_ns)

    def wake(self, now_ns: int) -> None:
        """Handle the timers that have expired."""
        if self.view_state.role is PRIMARY:
            self.primary.wake(now_ns)
        elif now_ns >= self.inquiry_ns:
            view = self.view_state.view
            if self.rollback.on_timer(now_ns, view.joining if self.options.sync else view.everyone()):
                self.assume_role(now_ns)
            self.inquire(now_ns)
        elif now_ns >= self.backup.read_index.retry_ns:
            self.backup.read_index.on_timer(now_ns, self.view_state.term, self.view_state.primary)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest deadline of the timers that apply to the current role."""
        if self.view_state.role is PRIMARY:
            rounds = self.primary.rounds
            return min(rounds.deadline_ns, rounds.commit_deadline_ns, self.primary.hold_deadline_ns)
        return min(self.backup.read_index.retry_ns, self.inquiry_ns)

    def take(self, now_ns: int) -> Effects:
        """Send the messages batched during this turn and return the turn's effects."""
        if self.view_state.role is PRIMARY:
            if self.followers.has_pending_sends:
                self.primary.end_turn(now_ns)
        elif self.backup.acknowledgement_due or self.backup.read_index.waiting_reads:
            self.backup.end_turn(now_ns)
        taken, self.effects = self.effects, Effects()
        self.disk.effects = self.effects
        return taken

    @property
    def busy(self) -> bool:
        """Whether there are effects to return, or work to do at the end of the turn."""
        if self.view_state.role is PRIMARY:
            return bool(self.followers.has_pending_sends or self.effects)
        reads = self.backup.read_index
        return bool(
            self.backup.acknowledgement_due or (reads.waiting_reads and not reads.inflight) or self.effects
        )

    def persisted(self, now_ns: int, records: int) -> None:
        """Advance the durable index, and resume the commits and snapshot installs that waited for it."""
        self.log.persisted(records)
        self.incoming.release_last_chunk()
        if self.view_state.role is PRIMARY:
            self.primary.advance_commit(now_ns)
            self.primary.joining.advance(now_ns)
        elif self.view_state.role is not OUTSIDE:
            self.backup.follow_commit()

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
        if not self.primary.superseding_epoch:
            self.history.remember("superseded", now_ns, epoch, "by", sender)
            self.context.note("primary_backup.superseded", epoch=epoch, adopted=self.view_state.epoch)
            self.suspend_reads()
            self.backup.read_index.reject_all(SUPERSEDED)
        self.primary.superseding_epoch, self.primary.superseded_ns = epoch, now_ns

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
        self.begin_rollback_check(now_ns)
        self.assume_role(now_ns)

    def assume_role(self, now_ns: int) -> None:
        """Take up the role that the view assigns. A primary waits for any snapshot or rollback check."""
        role = self.view_state.assigned_role()
        if role is OUTSIDE or (role is PRIMARY and (self.incoming.installing or self.rollback.is_pending)):
            self.view_state.role = OUTSIDE
            self.backup.read_index.reject_all(INACTIVE)
        elif role is not self.view_state.role:
            self.view_state.role = role
            if role is PRIMARY:
                self.backup.reset_match()
                self.primary.begin(now_ns, self.backup.read_index.drain())
            else:
                self.backup.begin()

    def clear_role_state(self) -> None:
        """Clear the state of the current role, before a view change."""
        self.view_state.role = OUTSIDE
        self.suspend_reads()
        self.primary.end()
        self.backup.acknowledgement_due = self.incoming.diverged = False

    def suspend_reads(self) -> None:
        """Move all pending local reads back to the waiting queue. Peers will retry their own."""
        self.backup.read_index.waiting_reads = [*self.primary.rounds.drain(), *self.backup.read_index.drain()]

    # -- old copies

    def begin_rollback_check(self, now_ns: int) -> None:
        """Ask the others how far they have come, if this replica is to be primary but may be an old copy."""
        self.rollback.begin(self.view_state.view)
        self.inquire(now_ns)

    def inquire(self, now_ns: int) -> None:
        """Send an inquiry to each node that has yet to answer."""
        unheard = sorted(self.rollback.unheard) if self.view_state.primary == self.node else []
        for node in unheard:
            self.disk.send(node, Inquiry(self.view_state.term))
        self.inquiry_ns = now_ns + self.options.heartbeat_ns if unheard else NEVER

    def on_present(self, now_ns: int, sender: NodeId, message: Present) -> None:
        """Handle a backup's arrival in this view, before which it could not answer an inquiry."""
        if self.view_state.primary == self.node and sender in self.rollback.unheard:
            self.disk.send(sender, Inquiry(self.view_state.term))
        else:
            self.primary.on_present(now_ns, sender, message)

    def on_inquiry(self, now_ns: int, sender: NodeId, message: Inquiry) -> None:
        """Report this replica's term and commit index."""
        self.disk.send(sender, InquiryReply(self.view_state.term, self.log.commit))

    def on_inquiry_reply(self, now_ns: int, sender: NodeId, message: InquiryReply) -> None:
        """Check that this replica knows all its own terms and, in sync mode, holds every committed entry."""
        lacks_entries = self.options.sync and message.commit > self.log.last
        if self.rollback.on_report(sender, lacks_entries or message.term > self.view_state.term):
            self.assume_role(now_ns)

    @property
    def is_outdated(self) -> bool:
        """Whether a peer has shown that this replica has lost entries or a term."""
        return self.rollback.is_outdated

    # -- clients

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append `payload` to the log.

        Reject it on a non-primary, while a member reports a newer epoch, under overload, or at the loss
        limit.
        """
        if self.primary.superseding_epoch:
            self.reply(request, Refused(REASON_NO_LEADER, SUPERSEDED))
        elif self.view_state.role is not PRIMARY:
            reason = REASON_NOT_LEADER if self.leader else REASON_NO_LEADER
            self.reply(request, Refused(reason, "not the primary", self.leader))
        elif detail := self.overload_reason(payload) or self.primary.loss_limit_reason(payload):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.primary.append(COMMAND, payload)
            self.reply(request, Accepted(self.log.last))

    def hasten_commit_notice(self, now_ns: int) -> None:
        self.primary.rounds.hasten_commit_notice(now_ns)

    def read(self, now_ns: int, request: RequestId) -> None:
        """Request an index at which a local read is linearizable."""
        if self.primary.superseding_epoch:
            self.reply(request, Refused(REASON_NO_LEADER, SUPERSEDED))
        elif self.view_state.role is OUTSIDE:
            detail = INACTIVE if self.view_state.epoch else "the membership is not known yet"
            self.reply(request, Refused(REASON_NO_LEADER, detail, self.leader))
        elif self.view_state.role is PRIMARY:
            self.primary.rounds.read(request, self.primary.can_read_locally(now_ns))
        else:
            self.backup.read_index.waiting_reads.append(request)

    # -- snapshots

    def snapshot_staged(self, now_ns: int) -> None:
        """Record that the node has stored a received snapshot chunk, and resume the transfer if it was
        paused.
        """
        following = self.view_state.role not in {OUTSIDE, PRIMARY}
        self.incoming.on_chunk_staged(self.view_state.term, self.view_state.primary if following else 0)

    def snapshot_refused(self, now_ns: int) -> None:
        """Abandon the incoming snapshot, and take up a primary role that was waiting for it."""
        super().snapshot_refused(now_ns)
        self.assume_role(now_ns)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """Reset the log to the installed snapshot, and take up a primary role that was waiting for it."""
        self.backup.on_snapshot_installed(index)
        self.assume_role(now_ns)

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
        is_starting = primary == self.node and self.view_state.role is not PRIMARY
        return 0 if is_starting or self.primary.superseding_epoch else primary

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """The joining nodes that may become members of the next view."""
        return self.primary.joining.declared_caught_up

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
        view, losses, options = self.view_state.view, self.primary.loss_tracker, self.options
        alone = not self.primary.joining.required_backups
        return {
            "role": self.view_state.role.name.lower(),
            "term": view.epoch,
            "epoch": view.epoch,
            "start": start_count_of(self.view_state.term),
            "leader": self.leader,
            "mode": options.mode,
            "reads": options.reads,
            "members": {"voters": list(view.nodes), "outgoing": [], "learners": list(view.joining)},
            "superseded": self.primary.superseding_epoch,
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
        if violation := adopted.find_violation() or self.primary.rounds.find_violation():
            return violation
        if epoch_of(log.last_term) > adopted.epoch:
            return f"the last entry's term {log.last_term} is from a later epoch than term {adopted.term}"
        if not bool(incoming.held_last_chunk) <= bool(incoming.installing) <= bool(incoming.partial):
            return "a last chunk is held without an install, or an install has no snapshot"
        if adopted.role is PRIMARY:
            if self.backup.read_index.inflight or incoming.installing or incoming.diverged:
                return "the primary has a ReadIndex in flight, is installing a snapshot, or has diverged"
            return self.primary.find_violation()
        has_timer = self.primary.rounds.deadline_ns != NEVER
        if has_timer or self.followers.peers or self.caught_up or self.primary.superseding_epoch:
            return "a non-primary has primary state"
        if adopted.role is OUTSIDE:
            waits = self.backup.read_index.waiting_reads or self.backup.read_index.inflight
            return "reads are waiting on a replica outside the view" if waits else ""
        if self.node not in (*view.nodes[1:], *view.joining):
            return "a backup is not in its view"
        if self.options.sync and incoming.diverged:
            return "a backup has diverged in sync mode"
        return ""
