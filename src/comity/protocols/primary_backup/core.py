"""One replica of one primary-backup group. Its parts keep the books; the rules of the papers are here.

README.md says which rule of the papers is kept by which method.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from comity.protocols.primary_backup.histories import IncomingHistory
from comity.protocols.primary_backup.joining import Joining
from comity.protocols.primary_backup.leases import Leases
from comity.protocols.primary_backup.loss import Losses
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
from comity.protocols.primary_backup.terms import MAX_EPOCH, epoch_of, start_of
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
    next_on_grid,
)

SUPERSEDED = "this replica has not received the latest membership yet"


class PrimaryBackupCore(LoggedCore):
    """A complete replica (Alsberg & Day 1976; Lamport, Malkhi & Zhou 2009).

    Raises `UnusableRecord` at construction where the journal cannot be used.
    """

    protocol = "primary-backup"
    options: PrimaryBackupOptions

    def __init__(self, context: CoreContext, options: PrimaryBackupOptions, recovered: Recovered) -> None:
        durable = recover(recovered)
        super().__init__(context, recovered, durable.replay)
        self.options = options
        log, disk = self.log, self.disk
        self.role = OUTSIDE
        self.adopted = ViewState(context.node, context.members.known, durable, disk)
        self.incoming: IncomingHistory = IncomingHistory(log, self.adopted, options, context.note)
        self.followers = Replicator(context.node, log, options, Append, InstallSnapshot, options.silent_ns)
        self.rounds = HeartbeatRounds(self.followers, Heartbeat, ReadIndexReply, options.commit_notify_ns)
        number = context.stream("primary_backup.reads").word() >> 3
        self.asked = ReadIndexClient(disk, ReadIndex, number, options.retry_ns, options.read_expiry_ns)
        self.promises = Leases(options)
        self.losses = Losses(options, log)
        self.joining = Joining(options, self.adopted, self.followers, self.losses)
        self.told_commit = 0
        """As backup: the highest commit index the primary named in this reign."""
        self.acknowledgement_due = False
        """As backup: whether an Append of this turn is to be answered, once for all of them."""
        self.hold_due_ns = NEVER
        """As primary: when the promises end that keep it from committing."""
        self.superseded = self.superseded_ns = 0
        """As primary: the epoch of a later view that others of this one speak of, 0 for none; when they
        last did."""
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

    # -- life

    def start(self, now_ns: int) -> None:
        """Write down what recovery concluded, then take the place the latest view known gives."""
        log = self.log
        self.history.remember("start", now_ns, self.adopted.reign, log.base, log.commit, log.last)
        if self.recorded_base != (log.base, log.base_term):
            anew = not log.entries and log.base <= self.recorded_base[0]
            log.write_base(replaced_record(log.base, log.base_term) if anew else None)
        if not self.fresh:
            self.promises.restart(now_ns)
        if self.context.view.epoch > self.adopted.epoch:
            self.view(now_ns, self.context.view)
        else:
            self.assume_role(now_ns)

    def wake(self, now_ns: int) -> None:
        """Carry out what is due."""
        if self.role is PRIMARY:
            if now_ns >= self.rounds.due_ns:
                self.tick(now_ns)
            if now_ns >= self.hold_due_ns:
                self.hold_due_ns = NEVER
                self.advance_commit(now_ns)
            if now_ns >= self.rounds.commit_due_ns:
                self.followers.pending = True
        elif now_ns >= self.asked.retry_ns:
            self.asked.wake(now_ns, self.adopted.reign, self.adopted.primary)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The least of the deadlines in force."""
        if self.role is PRIMARY:
            return min(self.rounds.due_ns, self.rounds.commit_due_ns, self.hold_due_ns)
        return self.asked.retry_ns

    def take(self, now_ns: int) -> Effects:
        """Close the batch of this turn."""
        if self.role is PRIMARY:
            if self.followers.pending:
                self.end_primary_turn(now_ns)
        elif self.acknowledgement_due or self.asked.waiting:
            self.end_backup_turn(now_ns)
        taken, self.effects = self.effects, Effects()
        self.disk.effects = self.effects
        return taken

    @property
    def busy(self) -> bool:
        """Whether `take` has anything to do or to hand over."""
        if self.role is PRIMARY:
            if self.followers.pending:
                return True
        elif self.acknowledgement_due or (self.asked.waiting and not self.asked.asked):
            return True
        return bool(self.effects)

    def persisted(self, now_ns: int, records: int) -> None:
        """Records are durable: a primary's own log counts, and what waited for the view goes on."""
        self.log.persisted(records)
        self.incoming.release()
        if self.role is PRIMARY:
            self.advance_commit(now_ns)
            self.joining.consider(now_ns)
        elif self.role is not OUTSIDE:
            self.follow_commit()

    # -- fencing

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """A message from a peer."""
        handler = self.handlers.get(type(message))
        if handler is None:
            self.drop(sender, message, "not a message of primary-backup")
        elif sender == self.node or sender < 1:
            self.drop(sender, message, "impossible sender")
        elif self.admits(now_ns, sender, message):
            handler(now_ns, sender, message)

    def admits(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Whether a message is of the epoch in force. The sender of an older one is told. Views come from the
        control group alone, whatever a peer says of a newer one."""
        if self.adopted.fences(message.term):
            self.drop(sender, message, "an epoch that is over")
            if not isinstance(message, Fenced):
                self.disk.send(sender, Fenced(self.adopted.reign))
            return False
        if epoch_of(message.term) > self.adopted.epoch:
            self.drop(sender, message, "an epoch not adopted yet")
            self.supersede(now_ns, sender, epoch_of(message.term))
            return False
        return True

    def on_fenced(self, now_ns: int, sender: NodeId, message: Fenced) -> None:
        """Of this very epoch: nothing new. (A later one was noticed by `admits`.)"""
        self.drop(sender, message, "fenced in the epoch in force")

    def supersede(self, now_ns: int, sender: NodeId, epoch: int) -> None:
        """A replica of this view has adopted a later one: whoever leads there, this primary does not, and
        what it would take in could only be lost. That is a peer's word, so it counts for `silent_ns`. If it
        is true the next heartbeats are answered with it again, until the control group gives out the view."""
        if sender not in self.followers.progress:
            return
        if not self.superseded:
            self.history.remember("superseded", now_ns, epoch, "by", sender)
            self.context.note("primary_backup.superseded", epoch=epoch, adopted=self.adopted.epoch)
            self.suspend_reads()
            self.asked.refuse(SUPERSEDED)
        self.superseded, self.superseded_ns = epoch, now_ns

    # -- views and roles

    def view(self, now_ns: int, view: View) -> None:
        """The control group gave out a view."""
        if view.epoch <= self.adopted.epoch:
            return
        if view.epoch > MAX_EPOCH or len(set(view.nodes)) != len(view.nodes):
            raise self.history.broken(
                f"view {view.epoch} of nodes {view.nodes} is none: nodes come once, epochs end"
            )
        self.history.remember("view", now_ns, view.epoch, view.nodes, view.joining)
        self.retire()
        self.adopted.adopt(view)
        self.assume_role(now_ns)

    def assume_role(self, now_ns: int) -> None:
        """Be what the view in force says. While the state machine is being swapped nothing could be
        applied: a primary leads when that is done."""
        role = self.adopted.role()
        if role is OUTSIDE or (role is PRIMARY and self.incoming.installing):
            self.role = OUTSIDE
            self.asked.refuse("this replica is not an active member")
        elif role is not self.role:
            self.role = role
            if role is PRIMARY:
                self.begin_leading(now_ns)
            else:
                self.begin_following()

    def retire(self) -> None:
        """The role ends with its view."""
        self.role = OUTSIDE
        self.suspend_reads()
        self.rounds.end()
        self.followers.part()
        self.joining.deciding = self.joining.declared = ()
        self.hold_due_ns, self.superseded = NEVER, 0
        self.acknowledgement_due = self.incoming.diverged = False

    def suspend_reads(self) -> None:
        """Who asked here waits for what comes, who asked elsewhere asks again there."""
        self.asked.waiting = [*self.rounds.take(), *self.asked.take()]

    def begin_following(self) -> None:
        """Tell the primary where this log ends, lest it has to find out."""
        self.follow_anew()
        present = Present(self.adopted.reign, self.log.last, self.log.last_term)
        self.disk.send(self.adopted.primary, present)

    def follow_anew(self) -> None:
        """Nothing is known of the primary's log. With sync it holds everything that was committed, but that
        is found out as well: what is acknowledged was compared."""
        self.log.matched = self.told_commit = 0
        self.incoming.diverged = self.acknowledgement_due = False

    def begin_leading(self, now_ns: int) -> None:
        """A start of a primary: numbered, durably, before anything is said in it; and an entry that commits
        what was found."""
        adopted, log = self.adopted, self.log
        adopted.begin_reign(adopted.next_reign())
        self.follow_anew()
        self.rounds.begin(now_ns)
        self.rounds.waiting = self.asked.take()
        self.joining.settled_commit = log.commit
        self.followers.term = adopted.reign
        everyone = {*adopted.view.nodes, *adopted.view.joining} - {self.node}
        self.followers.gather(now_ns, sorted(everyone), log.last + 1)
        self.losses.begin()
        self.joining.choose()
        self.adopted.first_index = log.last + 1
        self.history.remember("primary", now_ns, adopted.reign, self.adopted.first_index)
        self.append(NOOP, b"")
        self.start_round(now_ns)

    # -- the log, as a primary

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append to the log, unless the primary is elsewhere, or too much is not replicated yet."""
        if self.superseded:
            self.reply(request, Refused(REASON_NO_LEADER, SUPERSEDED))
        elif self.role is not PRIMARY:
            reason = REASON_NOT_LEADER if self.leader else REASON_NO_LEADER
            self.reply(request, Refused(reason, "not the primary", self.leader))
        elif detail := self.overburdened(payload) or self.beyond_loss_bound(payload):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.append(COMMAND, payload)
            self.reply(request, Accepted(self.log.last))

    def append(self, kind: int, payload: bytes) -> None:
        """Put an entry of this reign in the log; it goes out at the end of the turn, and to the disk at the
        same time."""
        self.log.write([Entry(self.adopted.reign, kind, payload)])
        self.losses.unreplicated_bytes += len(payload)
        self.followers.pending = True

    def beyond_loss_bound(self, payload: bytes) -> str:
        """Why this proposal could make more be lost than the options allow; empty where it could not. Where
        nobody else may take over, nothing can."""
        return "" if self.options.sync or not self.joining.deciding else self.losses.refusal(payload)

    def end_primary_turn(self, now_ns: int) -> None:
        """Close the batch: reads, then entries, then the commit index where nothing carried it."""
        self.followers.pending = False
        if self.rounds.wanted and self.may_serve_reads():
            self.rounds.begin_reads()
            if self.serves_at_once(now_ns):
                self.rounds.answer_reads()
            else:
                self.start_round(now_ns)
        self.followers.replicate(now_ns, self.log.last)
        self.rounds.announce_commit(now_ns, self.options.eager_commit)

    def own_match(self) -> int:
        """A primary counts itself for what is durable here, as it counts any other."""
        return self.log.durable

    def agreed_match(self) -> int:
        """The largest index held by all that count: with sync every member, with async the primary."""
        matches = [peer.match for peer in self.joining.deciding] if self.options.sync else []
        return min([self.own_match(), *matches])

    def hold_until_ns(self) -> int:
        """As primary: when the last promise ends that was made to a primary without whom this view can
        commit."""
        return self.promises.bind_until_ns((*self.adopted.view.nodes, *self.adopted.counted))

    def advance_commit(self, now_ns: int) -> None:
        """Commit what all that count hold. A new primary commits what it found with the first entry of its
        own reign, and nothing before no earlier primary can serve reads by a lease any more."""
        index = self.agreed_match()
        if index <= self.log.commit or self.superseded:
            return
        hold_ns = self.hold_until_ns()
        if hold_ns > now_ns:
            self.hold_due_ns = min(self.hold_due_ns, hold_ns)
        elif self.log.term(index) == self.adopted.reign:
            self.log.commit_to(index)
            self.followers.pending = True

    def answering(self, now_ns: int, sender: NodeId, message: Any, index: int) -> Progress | None:
        """What is known of the sender of an answer to this very reign; None where it is none. index: the
        highest it claims to know."""
        peer = self.followers.progress.get(sender)
        if index > self.log.last:
            self.drop(sender, message, "beyond the log")
        elif peer is None or message.term != self.adopted.reign:
            self.drop(sender, message, "not of this reign")
        else:
            peer.heard_ns = now_ns
            return peer
        return None

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> None:
        """A replica holds more, or does not fit."""
        followers = self.followers
        claimed = message.match if message.diverged else max(message.match, message.rejected)
        peer = self.answering(now_ns, sender, message, claimed)
        if peer is None:
            return
        if message.diverged:
            if peer.transfer is None:
                followers.begin_snapshot(now_ns, peer)
        elif message.rejected:
            followers.back_track(peer, message.rejected, message.hint_index, message.hint_term)
            if peer.retracted:
                self.losses.count(self.joining.deciding)
        elif followers.acknowledged(now_ns, peer, message.match):
            self.losses.count(self.joining.deciding)
            self.advance_commit(now_ns)
            self.joining.consider(now_ns)

    def on_present(self, now_ns: int, sender: NodeId, message: Present) -> None:
        """A replica has adopted this view, or came back: go on from where its log ends."""
        peer, log = self.followers.progress.get(sender), self.log
        if peer is None or epoch_of(message.term) != self.adopted.epoch:
            self.drop(sender, message, "not of this view")
            return
        peer.heard_ns = now_ns
        last = min(message.last_index, log.last)
        if peer.state is not SNAPSHOT or log.last_at_or_below(last, message.last_term) > log.base:
            self.followers.probe_from(peer, last, message.last_term)

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """Joining nodes that may become members of the next view."""
        return self.joining.declared

    # -- the log, as a backup

    def accepts_primary(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Whether the sender is the primary of the epoch in force, in its latest start known here."""
        reign = message.term
        if sender != self.adopted.primary or start_of(reign) == 0:
            self.drop(sender, message, "not from the primary")
        elif self.role is OUTSIDE:
            self.drop(sender, message, "not a member")
        elif reign < self.adopted.reign:
            self.drop(sender, message, "an earlier start of the primary")
        else:
            if reign > self.adopted.reign:
                self.adopted.begin_reign(reign)
                self.follow_anew()
            return True
        return False

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """Entries, if the one before them is the same here and there."""
        if flaw := flaw_of(message):
            self.drop(sender, message, flaw)
        elif not self.accepts_primary(now_ns, sender, message) or self.incoming.installing:
            return
        elif self.incoming.diverged:
            self.incoming.plead_divergence(message)
        elif self.incoming.take_over(message):
            self.acknowledgement_due = True
            self.told_commit = max(self.told_commit, message.commit)
            self.follow_commit()

    def follow_limit(self) -> int:
        """As much of what the primary has committed as this log is known to share with it."""
        return min(self.told_commit, self.log.matched)

    def follow_commit(self) -> None:
        """Commit what the primary has, once the view it was said under is durable: a state machine that is
        flushed sooner would be of a view nobody here remembers."""
        index, incoming = self.follow_limit(), self.incoming
        free = not incoming.installing and not incoming.diverged and self.disk.hard_state_durable()
        if index > self.log.commit and free:
            self.log.commit_to(index)

    def end_backup_turn(self, now_ns: int) -> None:
        """Answer the Appends of this turn, ask for the reads of this turn."""
        adopted = self.adopted
        if self.acknowledgement_due:
            self.acknowledgement_due = False
            if self.role is not OUTSIDE and not self.incoming.diverged:
                self.acknowledge(adopted.primary, AppendReply(adopted.reign, self.log.matched))
        if self.asked.waiting and self.role is not OUTSIDE:
            self.asked.ask(now_ns, adopted.reign, adopted.primary)

    def acknowledge(self, primary: NodeId, reply: AppendReply) -> None:
        """Only a durable log may be acknowledged."""
        self.disk.send_durable(primary, reply)

    # -- heartbeats, and what they confirm

    def tick(self, now_ns: int) -> None:
        """On the heartbeat grid: a round, and whatever was lost is sent again."""
        self.rounds.due_ns = next_on_grid(now_ns, self.options.heartbeat_ns)
        if self.superseded and now_ns - self.superseded_ns >= self.options.silent_ns:
            self.superseded = 0
            self.advance_commit(now_ns)
        self.start_round(now_ns)
        self.followers.retransmit(now_ns, self.log.last)
        self.joining.consider(now_ns)
        self.joining.settled_commit = self.log.commit

    def start_round(self, now_ns: int) -> None:
        """Ask every member whether it has adopted a later view."""
        self.rounds.start(now_ns)
        self.rounds.confirm(self.confirmed_round())

    def confirmed_round(self) -> int:
        """The last round that every member that counts has answered."""
        return min((peer.round for peer in self.joining.deciding), default=self.rounds.round)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """The primary lives: an idle group does this and little else."""
        if self.accepts_primary(now_ns, sender, message):
            self.told_commit = max(self.told_commit, message.commit)
            self.follow_commit()
            if message.round:
                self.promises.give(now_ns, sender)
                self.disk.send(sender, HeartbeatReply(self.adopted.reign, message.round, self.log.matched))

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> None:
        """A replica confirms the epoch."""
        possible = message.round <= self.rounds.round
        peer = self.answering(now_ns, sender, message, message.received if possible else NEVER)
        if peer is None:
            return
        peer.received = message.received
        if message.received < peer.match and peer.state is REPLICATE and not peer.inflight:
            # It restarted: it has the entries, but does not know that they are this primary's.
            peer.become_probe(peer.match + 1)
            self.followers.pending = True
        if message.round > peer.round:
            peer.round = message.round
            self.rounds.confirm(self.confirmed_round())

    # -- reads

    def read(self, now_ns: int, request: RequestId) -> None:
        """Ask for an index at which a local read is linearizable."""
        if self.superseded:
            self.reply(request, Refused(REASON_NO_LEADER, SUPERSEDED))
        elif self.role is OUTSIDE:
            detail = (
                "this replica is not an active member"
                if self.adopted.epoch
                else "the membership is not known yet"
            )
            self.reply(request, Refused(REASON_NO_LEADER, detail, self.leader))
        elif self.role is PRIMARY:
            self.rounds.read(request, self.serves_at_once(now_ns))
        else:
            self.asked.waiting.append(request)

    def may_serve_reads(self) -> bool:
        """Whether an entry of this reign is committed. Until then this primary may not know of every entry
        that was committed in earlier views."""
        return self.log.commit >= self.adopted.first_index

    def serves_at_once(self, now_ns: int) -> bool:
        """Whether a read may be answered without a round: alone in the view, by lease, or where an async
        primary promises no more than its own state."""
        if not self.may_serve_reads():
            return False
        return not self.joining.deciding or not self.options.sync or self.has_lease(now_ns)

    def has_lease(self, now_ns: int) -> bool:
        """Whether every member that counts still keeps its promise."""
        sent_ns = self.rounds.sent_ns(self.confirmed_round())
        return self.options.reads == LEASE and now_ns < sent_ns + self.options.lease_duration_ns

    def on_read_index(self, now_ns: int, sender: NodeId, message: ReadIndex) -> None:
        """A backup asks on behalf of its clients."""
        if self.role is not PRIMARY or self.superseded:
            self.disk.send(sender, ReadIndexReply(message.term, message.number, 0, refused=True))
        elif sender not in self.followers.progress:
            self.drop(sender, message, "not a member")
        else:
            self.rounds.ask(sender, message, self.serves_at_once(now_ns))

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """The primary's answer; older batches' answers are not ours."""
        if message.number != self.asked.number or not self.asked.asked or sender != self.adopted.primary:
            return
        if message.refused:
            self.asked.refuse("the primary is not ready")
        elif self.incoming.known():  # Otherwise it is asked again: by then that may be known.
            self.asked.answered(now_ns, message.index)

    # -- snapshots

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """The next chunk, or the first of another snapshot."""
        if flaw := flaw_of_snapshot(message):
            self.drop(sender, message, flaw)
        elif self.accepts_primary(now_ns, sender, message) and not self.incoming.installing:
            if self.incoming.wants(message):
                self.incoming.stage(now_ns, sender, message)
            else:
                self.acknowledgement_due = True

    def snapshot_staged(self, now_ns: int) -> None:
        """The disk keeps up again: go on."""
        following = self.role not in {OUTSIDE, PRIMARY}
        self.incoming.staged(self.adopted.reign, self.adopted.primary if following else 0)

    def snapshot_refused(self, now_ns: int) -> None:
        """Nothing is being installed any more."""
        super().snapshot_refused(now_ns)
        self.assume_role(now_ns)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """The state machine now stands at the snapshot, and so does the log."""
        arrived, log, incoming = self.incoming.installed(index), self.log, self.incoming
        anew = incoming.replaces or index <= log.base
        log.install(index, arrived.term, keep=not incoming.replaces)
        log.write_base(replaced_record(index, log.base_term) if anew else None)
        incoming.diverged = incoming.replaces = False
        if arrived.source == self.adopted.reign:
            log.matched = max(log.matched, index)
            self.acknowledgement_due = True
        self.assume_role(now_ns)

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """The receiver says where it is."""
        if peer := self.answering(now_ns, sender, message, 0):
            self.followers.snapshot_answered(now_ns, peer, message)

    def checkpoint(self) -> Sequence[Record]:
        """What a new journal segment begins with."""
        records = [hard_state_record(*self.adopted.written), *self.log.checkpoint()]
        arriving = self.incoming.arriving
        if self.incoming.installing and self.incoming.replaces and arriving is not None:
            records.append(replacing_record(arriving.index, arriving.term))
        return records

    # -- looking inside

    @property
    def leader(self) -> NodeId:
        """The primary of the view in force; 0 while that seems to be over, or it does not lead yet."""
        primary = self.adopted.primary
        return 0 if self.superseded or (primary == self.node and self.role is not PRIMARY) else primary

    @property
    def current(self) -> View:
        """The view in force here."""
        return self.adopted.view

    @property
    def members(self) -> Members:
        """The view as a membership."""
        return self.adopted.members

    @property
    def position(self) -> tuple[int, int]:
        """(reign, index) of the last durable entry; nothing where that is about to be given up for the
        primary's history."""
        index, incoming = self.log.durable, self.incoming
        given_up = incoming.diverged or (incoming.installing and incoming.replaces)
        return (0, 0) if given_up else (self.log.term(index), index)

    def status(self) -> Mapping[str, Any]:
        """For people and dashboards."""
        view, losses, options = self.adopted.view, self.losses, self.options
        alone = not self.joining.deciding
        return {
            "role": self.role.name.lower(),
            "term": view.epoch,
            "epoch": view.epoch,
            "start": start_of(self.adopted.reign),
            "leader": self.leader,
            "mode": options.mode,
            "reads": options.reads,
            "members": {"voters": list(view.nodes), "outgoing": [], "learners": list(view.joining)},
            "superseded": self.superseded,
            "diverged": self.incoming.diverged,
            "installing": self.incoming.installing,
            "caught_up": list(self.caught_up),
            "unreplicated_entries": 0 if alone else self.log.last - losses.secured,
            "unreplicated_bytes": 0 if alone else losses.unreplicated_bytes,
            "loss_bound_entries": options.loss_entries,
            "loss_bound_bytes": options.loss_bytes,
            **super().status(),
        }

    def flaw(self) -> str:
        """What the parts contradict each other in; empty where nothing does."""
        adopted, log, incoming, view = self.adopted, self.log, self.incoming, self.adopted.view
        if flaw := adopted.flaw() or self.rounds.flaw():
            return flaw
        if epoch_of(log.last_term) > adopted.epoch:
            return f"an entry of reign {log.last_term} under reign {adopted.reign}"
        if bool(incoming.last) > bool(incoming.installing) or (incoming.installing and not incoming.arriving):
            return "the last chunk of no snapshot is kept back, or one that nobody sent is installed"
        if self.role is PRIMARY:
            return self.flaw_of_primary()
        if self.rounds.due_ns != NEVER or self.followers.peers or self.joining.declared or self.superseded:
            return "leadership outlived the primary"
        if self.role is OUTSIDE:
            waits = self.asked.waiting or self.asked.asked
            return "reads wait where nothing is served" if waits else ""
        if self.node not in (*view.nodes[1:], *view.joining):
            return "it follows in a view it is no part of"
        if self.options.sync and incoming.diverged:
            return "it has applied what a sync primary does not have"
        return ""

    def flaw_of_primary(self) -> str:
        """The same, of a primary."""
        adopted, log, first = self.adopted, self.log, self.adopted.first_index
        if adopted.primary != self.node or not start_of(adopted.reign) or self.rounds.due_ns == NEVER:
            return "it leads a view that is not its own, or has not started, or does not tick"
        if self.asked.asked or self.incoming.installing or self.incoming.diverged:
            return "a primary that asks another for reads, or whose state machine is being replaced"
        if not 0 < first <= log.last or log.last_term != adopted.reign:
            return f"no entry of its reign: first {first}, last {log.last}"
        if first <= log.commit > log.durable:
            return f"committed up to {log.commit}, durable up to {log.durable}"
        return self.joining.flaw()
