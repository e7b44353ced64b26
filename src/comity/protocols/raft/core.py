"""One replica of one Raft group. Its parts keep the books; the rules of the paper are here.

README.md says which rule of the paper and the thesis is kept by which method.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from comity.protocols.raft.conf_change import ConfChanges
from comity.protocols.raft.configurations import Change, Configurations, describe, left
from comity.protocols.raft.elections import CANDIDATE, FOLLOWER, LEADER, Elections
from comity.protocols.raft.messages import (
    ANSWERS,
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestPreVote,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from comity.protocols.raft.options import RaftOptions
from comity.protocols.raft.quiescence import Quiescence
from comity.protocols.raft.records import hard_state_record, recover
from comity.protocols.raft.transfer import LeadershipTransfer
from comity.replica import (
    NEVER,
    REASON_BUSY,
    REASON_INVALID,
    REASON_NO_LEADER,
    REASON_NOT_LEADER,
    REASON_OVERLOADED,
    Accepted,
    CoreContext,
    Done,
    Effects,
    Members,
    NodeId,
    Record,
    Recovered,
    Refused,
    RequestId,
    TransferLeadership,
    Unknown,
    encode_members,
)
from comity.replica.logged import (
    COMMAND,
    MEMBERS,
    NOOP,
    REPLICATE,
    Entry,
    Handler,
    HeartbeatRounds,
    IncomingSnapshot,
    LoggedCore,
    Progress,
    ReadIndexClient,
    Replicator,
    flaw_of,
    flaw_of_snapshot,
    next_on_grid,
)


class RaftCore(LoggedCore):
    """A complete Raft replica (Ongaro & Ousterhout 2014; Ongaro's thesis, 2014).

    Raises `UnusableRecord` at construction where the journal cannot be used.
    """

    protocol = "raft"
    options: RaftOptions

    def __init__(self, context: CoreContext, options: RaftOptions, recovered: Recovered) -> None:
        durable = recover(recovered)
        super().__init__(context, recovered, durable.replay)
        self.options = options
        self.recorded_term = durable.recorded_term
        log, disk = self.log, self.disk
        self.configurations = Configurations(context.members, recovered, log)
        self.incoming = IncomingSnapshot(disk, SnapshotReply)
        self.elections = Elections(context, options, durable, log, self.configurations, self.incoming)
        self.standing = self.elections.standing()
        """The role, leader and term that this core has acted on."""
        self.followers = Replicator(
            context.node, log, options, Append, InstallSnapshot, options.election_max_ns
        )
        self.followers.members = encode_members(context.members)
        self.rounds = HeartbeatRounds(self.followers, Heartbeat, ReadIndexReply, options.commit_notify_ns)
        number = context.stream("raft.reads").word() >> 3
        self.asked = ReadIndexClient(disk, ReadIndex, number, options.retry_ns, options.election_ns)
        self.changes = ConfChanges(options, self.configurations, self.followers)
        self.handover = LeadershipTransfer(self.followers, options.election_ns)
        self.quiet = Quiescence(context, self.configurations, self.elections, self.followers, self.rounds)
        self.acknowledgement_due = False
        """As a follower: whether an Append of this turn is to be answered, once for all of them."""
        self.first_index = 0
        """As a leader: the index of the entry that its term began with."""
        self.leaving = False
        """As a leader: whether the log still goes to nodes that a change removes."""
        elections = self.elections
        self.handlers: dict[type, Handler] = {
            Heartbeat: self.on_heartbeat,
            HeartbeatReply: self.on_heartbeat_reply,
            Append: self.on_append,
            AppendReply: self.on_append_reply,
            ReadIndex: self.on_read_index,
            ReadIndexReply: self.on_read_index_reply,
            RequestPreVote: elections.on_request_pre_vote,
            PreVoteReply: elections.on_pre_vote_reply,
            RequestVote: elections.on_request_vote,
            VoteReply: elections.on_vote_reply,
            InstallSnapshot: self.on_install_snapshot,
            SnapshotReply: self.on_snapshot_reply,
            TimeoutNow: elections.on_timeout_now,
        }

    # -- life

    def start(self, now_ns: int) -> None:
        """Write down what recovery concluded, arm the first election."""
        log, elections = self.log, self.elections
        if self.recorded_base != (log.base, log.base_term):
            log.write_base()
        if self.recorded_term != elections.term:
            elections.write_hard_state()
        self.history.remember("start", now_ns, elections.term, log.base, log.commit, log.last)
        elections.start(now_ns, self.fresh)
        self.follow_role(now_ns)

    def wake(self, now_ns: int) -> None:
        """Carry out what is due."""
        elections = self.elections
        if elections.role is LEADER:
            if now_ns >= self.rounds.due_ns:
                self.tick(now_ns)
            if now_ns >= self.handover.due_ns:
                self.handover.give_up()
            if now_ns >= self.rounds.commit_due_ns:
                self.followers.pending = True
        else:
            if now_ns >= elections.due_ns:
                elections.wake(now_ns)
            if now_ns >= self.asked.retry_ns and elections.leader:
                self.asked.wake(now_ns, elections.term, elections.leader)
        self.follow_role(now_ns)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The least of the deadlines in force."""
        if self.elections.role is LEADER:
            rounds = self.rounds
            return min(rounds.due_ns, rounds.commit_due_ns, self.handover.due_ns)
        return min(self.elections.due_ns, self.asked.retry_ns)

    def take(self, now_ns: int) -> Effects:
        """Close the batch of this turn."""
        if self.elections.role is LEADER:
            if self.followers.pending:
                self.end_leader_turn(now_ns)
        elif self.acknowledgement_due or self.asked.waiting:
            self.end_follower_turn(now_ns)
        taken, self.effects = self.effects, Effects()
        self.disk.effects = self.effects
        return taken

    @property
    def busy(self) -> bool:
        """Whether `take` has anything to do or to hand over."""
        if self.elections.role is LEADER:
            if self.followers.pending:
                return True
        elif self.acknowledgement_due or (self.asked.waiting and not self.asked.asked):
            return True
        return bool(self.effects)

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """A message from a peer."""
        elections = self.elections
        handler = self.handlers.get(type(message))
        if self.quiet.on:
            self.quiet.heard(now_ns, sender, message)
        if handler is None:
            self.drop(sender, message, "not a message of raft")
        elif sender == self.node or sender < 1:
            self.drop(sender, message, "impossible sender")
        elif message.term <= elections.term:
            handler(now_ns, sender, message)
        elif doubt := elections.doubt(sender, message):
            self.drop(sender, message, doubt)
        elif isinstance(message, ANSWERS):
            self.answered_later(now_ns, message.term)
        else:
            handler(now_ns, sender, message)
        if elections.changed:
            self.follow_role(now_ns)

    def answered_later(self, now_ns: int, term: int) -> None:
        """An answer has a later term (5.1). Often nobody leads that one: somebody campaigned in vain, and
        perhaps crashed. Whoever led until now asks at once whether it may again, see `bars_votes`."""
        led = self.elections.role is LEADER
        self.elections.become_follower(now_ns, term, 0)
        self.follow_role(now_ns)
        if led and self.options.pre_vote:  # Without, it would disturb who may lead by now.
            self.elections.campaign(now_ns)

    def persisted(self, now_ns: int, records: int) -> None:
        """Records are durable: a candidate's own vote counts, and a leader's own log."""
        self.log.persisted(records)
        if self.elections.role is LEADER:
            self.advance_commit(now_ns)
        elif self.elections.role is CANDIDATE:
            self.elections.count_own_vote(now_ns)
        if self.elections.changed:
            self.follow_role(now_ns)

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """A hint: with leases it is worth nothing, for it may be wrong, and then a lease may be in force. A
        leader that hands over to that peer leads on."""
        if peer == self.handover.successor:
            self.handover.due_ns = now_ns
        if peer == self.elections.leader != self.node and not self.options.lease_reads:
            self.quiet.end(now_ns)
            self.elections.leader_lost(now_ns)
            self.follow_role(now_ns)

    def node_changed(self, now_ns: int, node: NodeId) -> None:
        """It may wake a quiet group."""
        self.quiet.node_changed(now_ns, node)

    # -- roles

    def follow_role(self, now_ns: int) -> None:
        """Do what a change of role, leader or term asks for, before any other rule runs."""
        if not self.elections.changed:
            return
        was, now = self.standing, self.elections.standing()
        self.standing, self.elections.changed = now, False
        if was.role is LEADER:
            self.end_leading(now.leader or self.elections.vote)
        if was.leader != now.leader:
            self.asked.refuse("the leader is gone")
        if was.term != now.term:
            self.log.matched = self.log.commit  # Only committed entries are in every later leader's log.
        if now.role is LEADER:
            self.begin_leading(now_ns)

    def begin_leading(self, now_ns: int) -> None:
        """Nothing is known of the followers yet. The first entry of the term commits what came before it
        (5.4.2; 6.4, step 1)."""
        self.followers.term = self.elections.term
        self.gather_followers(now_ns)
        self.rounds.begin(now_ns)
        self.leaving = True  # A predecessor's change may be under way.
        self.first_index = self.append(NOOP, b"")

    def end_leading(self, successor: NodeId) -> None:
        """A later term, or no quorum. Whoever leads next finishes a change that is in the log of a quorum,
        or undoes it."""
        self.handover.end(successor)
        self.changes.answer(Unknown("leadership was lost during the request"))
        self.rounds.refuse_peers()
        for request in self.rounds.take():
            self.reply(request, Refused(REASON_NO_LEADER, "leadership was lost"))
        self.rounds.end()
        self.followers.part()
        self.log.matched = self.log.commit
        self.first_index = 0

    def gather_followers(self, now_ns: int) -> None:
        """The log goes to the members, and to those that are only leaving, until the entry that removes
        them is committed, so that they learn of it."""
        self.followers.gather(now_ns, sorted(self.configurations.everyone() | {self.node}), self.log.last + 1)

    def accepts_leader(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Whether the sender leads this replica, in a term that is not stale."""
        elections = self.elections
        if message.term == elections.term and sender == elections.leader and elections.role is FOLLOWER:
            elections.heard(now_ns)
        elif not elections.accepts(now_ns, sender, message.term):
            self.drop(sender, message, "a second leader in one term")
            return False
        else:
            self.follow_role(now_ns)
        return True

    # -- the log, as a leader (5.3)

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append to the log, unless leadership is elsewhere, on its way, or overburdened."""
        successor = self.handover.successor
        if self.elections.role is not LEADER:
            self.reply(request, Refused(REASON_NOT_LEADER, "not the leader", self.elections.leader))
        elif successor:
            self.reply(request, Refused(REASON_BUSY, "a leadership transfer is in progress", successor))
        elif detail := self.overburdened(payload):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.reply(request, Accepted(self.append(COMMAND, payload)))

    def append(self, kind: int, payload: bytes) -> int:
        """Put an entry of this term in the log; it goes out at the end of the turn, and to the disk at the
        same time (thesis 10.2.1)."""
        self.log.write([Entry(self.elections.term, kind, payload)])
        self.followers.pending = True
        return self.log.last

    def end_leader_turn(self, now_ns: int) -> None:
        """Close the batch: reads, then entries, then the commit index where nothing carried it."""
        self.quiet.end(now_ns)
        if self.handover.successor:
            self.handover.pursue()
        followers, rounds = self.followers, self.rounds
        followers.pending = False
        if rounds.wanted and self.may_serve_reads():
            rounds.begin_reads()
            self.start_round(now_ns)
        followers.replicate(now_ns, self.log.last)
        rounds.announce_commit(now_ns, self.options.eager_commit)

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> None:
        """A follower holds more, or does not fit."""
        peer = self.follower(now_ns, sender, message, max(message.match, message.rejected))
        if peer is None:
            return
        if message.rejected:
            self.followers.back_track(peer, message.rejected, message.hint_index, message.hint_term)
        elif self.followers.acknowledged(now_ns, peer, message.match):
            self.advance_commit(now_ns)
            if self.handover.successor:
                self.followers.pending = True

    def follower(self, now_ns: int, sender: NodeId, message: Any, index: int) -> Progress | None:
        """What is known of the sender of an answer, if it answers this leader. index: the highest it
        claims to know."""
        if self.elections.role is not LEADER or message.term != self.elections.term:
            return None
        peer = self.followers.progress.get(sender)
        if peer is None:
            self.drop(sender, message, "not a member")
        elif index > self.log.last:
            self.drop(sender, message, "beyond the log")
        else:
            peer.heard_ns = now_ns
            return peer
        return None

    def own_match(self) -> int:
        """A leader counts itself for what is durable here, as it counts any other."""
        return self.log.durable

    def agreed_match(self) -> int:
        """The largest index that a quorum holds."""
        progress = self.followers.progress.items()
        return self.configurations.agreed({node: peer.match for node, peer in progress})

    def may_commit(self, index: int) -> bool:
        """Only an entry of this term is committed by counting; those before it with it (5.4.2)."""
        return self.log.term(index) == self.elections.term

    def advance_commit(self, now_ns: int) -> None:
        """Commit what a quorum holds."""
        own = self.followers.progress[self.node]
        own.match = max(own.match, self.own_match())
        index = self.agreed_match()
        if index > self.log.commit and self.may_commit(index):
            self.commit_to(index)
            self.followers.pending = True
            if self.leaving:
                self.follow_change(now_ns)

    def commit_to(self, index: int) -> None:
        """Entries up to `index` will never change."""
        self.log.commit_to(index)
        if len(self.configurations.held) > 1:
            self.configurations.committed(index)

    # -- the log, as a follower (5.3)

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """AppendEntries RPC, receiver implementation (figure 2)."""
        log = self.log
        previous = message.previous_index
        if message.term < self.elections.term:
            self.disk.send(sender, AppendReply(self.elections.term, 0))
        elif flaw := flaw_of(message, MEMBERS):
            self.drop(sender, message, flaw)
        elif not self.accepts_leader(now_ns, sender, message):
            return
        elif not log.holds(previous, message.previous_term):
            hint = log.hint(previous, message.previous_term)
            self.disk.send(sender, AppendReply(self.elections.term, 0, previous, *hint))
        else:
            if first := log.take_over(previous, message.entries):
                self.configurations.follow(log, first)
            log.matched = max(log.matched, previous + len(message.entries))
            self.acknowledgement_due = True
            if message.commit > log.commit:
                self.follow_commit(message.commit)

    def follow_commit(self, index: int) -> None:
        """Commit what the leader has committed and this log is known to share with it."""
        index = min(index, self.log.matched)
        if index > self.log.commit and not self.incoming.installing:
            self.commit_to(index)

    def end_follower_turn(self, now_ns: int) -> None:
        """Answer the Appends of this turn, ask for the reads of this turn."""
        elections = self.elections
        if self.acknowledgement_due:
            self.acknowledgement_due = False
            if elections.leader and elections.role is FOLLOWER:
                self.acknowledge(elections.leader, AppendReply(elections.term, self.log.matched))
        if self.asked.waiting and elections.leader:
            self.quiet.end(now_ns)
            self.asked.ask(now_ns, elections.term, elections.leader)

    def acknowledge(self, leader: NodeId, reply: AppendReply) -> None:
        """Only a durable log may be acknowledged."""
        self.disk.send_durable(leader, reply)

    # -- heartbeats, and what they confirm

    def tick(self, now_ns: int) -> None:
        """On the heartbeat grid: a round, and whatever was lost is sent again."""
        self.rounds.due_ns = next_on_grid(now_ns, self.options.heartbeat_ns)
        # By then the others have another leader if they can; where they are only busy it leads on.
        patience_ns = 2 * self.options.election_max_ns
        if self.rounds.unconfirmed(now_ns, patience_ns) and self.options.check_quorum:
            self.context.note("raft.no_quorum", term=self.elections.term)
            self.elections.become_follower(now_ns, self.elections.term, 0)
            return
        self.start_round(now_ns, self.quiet.proposed(now_ns))
        self.followers.retransmit(now_ns, self.log.last)
        self.handover.tell()

    def start_round(self, now_ns: int, quiet: bool = False) -> None:
        """Ask every follower whether this replica still leads. It answers itself at once."""
        self.rounds.start(now_ns, quiet)
        self.followers.progress[self.node].round = self.rounds.round
        self.count_round()
        if quiet:
            self.quiet.agrees(self.node, self.rounds.round)

    def count_round(self) -> None:
        """Has a quorum answered a later round?"""
        progress = self.followers.progress.items()
        self.rounds.confirm(self.configurations.agreed({node: peer.round for node, peer in progress}))

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """A leader lives."""
        term = self.elections.term
        if message.term < term:
            self.disk.send(sender, HeartbeatReply(term, message.round, 0))
        elif self.accepts_leader(now_ns, sender, message):
            if message.commit > self.log.commit:
                self.follow_commit(message.commit)
            if message.round:
                quiet = message.quiet and self.quiet.follow(now_ns, message.commit)
                self.disk.send(sender, HeartbeatReply(message.term, message.round, self.log.matched, quiet))

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> None:
        """A follower took part in a round."""
        possible = message.round <= self.rounds.round
        peer = self.follower(now_ns, sender, message, message.received if possible else NEVER)
        if peer is None:
            return
        peer.received = message.received
        if message.received < peer.match and peer.state is REPLICATE:
            # It restarted: it has the entries, but does not know that they are this leader's.
            peer.become_probe(peer.match + 1)
            self.followers.pending = True
        if message.round > peer.round:
            peer.round = message.round
            if message.round > self.rounds.confirmed:
                self.count_round()
        if message.quiet:
            self.quiet.agrees(sender, message.round)

    # -- reads (thesis 6.4)

    def read(self, now_ns: int, request: RequestId) -> None:
        """Ask for an index at which a local read is linearizable."""
        if self.elections.role is LEADER:
            self.rounds.read(request, self.serves_at_once(now_ns))
        elif self.elections.leader:
            self.asked.waiting.append(request)
        else:
            self.reply(request, Refused(REASON_NO_LEADER, "no leader is known"))

    def may_serve_reads(self) -> bool:
        """Whether an entry of this term is committed. Until then this leader may not know of every entry its
        predecessors committed (6.4, step 1)."""
        return self.log.commit >= self.first_index

    def has_lease(self, now_ns: int) -> bool:
        """Whether no other leader can have been elected yet."""
        return (
            self.options.lease_reads
            and self.handover.told_term != self.elections.term
            and now_ns < self.rounds.confirmed_ns + self.options.lease_duration_ns
        )

    def serves_at_once(self, now_ns: int) -> bool:
        """Whether a read may be answered without a round."""
        return self.has_lease(now_ns) and self.may_serve_reads()

    def on_read_index(self, now_ns: int, sender: NodeId, message: ReadIndex) -> None:
        """A follower asks on behalf of its clients."""
        elections = self.elections
        if message.term > elections.term:
            elections.become_follower(now_ns, message.term, 0)
        if elections.role is not LEADER or message.term < elections.term:
            self.disk.send(sender, ReadIndexReply(elections.term, message.number, 0, refused=True))
        elif sender not in self.followers.progress:
            self.drop(sender, message, "not a member")
        else:
            self.rounds.ask(sender, message, self.serves_at_once(now_ns))

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """The leader's answer; older batches' answers are not ours."""
        if message.number != self.asked.number or not self.asked.asked:
            return
        if message.refused or message.term < self.elections.term:
            self.asked.refuse("the leader is gone")
        elif sender == self.elections.leader:
            self.follow_commit(message.index)
            self.asked.answered(now_ns, message.index)

    # -- snapshots (7)

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """InstallSnapshot RPC, receiver implementation (figure 13), with cursors for offsets."""
        if message.term < self.elections.term:
            self.disk.send(sender, SnapshotReply(self.elections.term, message.index, b""))
        elif flaw := flaw_of_snapshot(message):
            self.drop(sender, message, flaw)
        elif self.accepts_leader(now_ns, sender, message):
            if message.index <= self.log.commit:
                self.acknowledgement_due = True
            else:
                self.incoming.stage(now_ns, sender, message)

    def snapshot_staged(self, now_ns: int) -> None:
        """The disk keeps up again: go on."""
        self.incoming.staged(self.elections.term, self.elections.leader)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """The state machine now stands at the snapshot, and so do log and members (figure 13, steps 6 to
        8)."""
        arrived, log = self.incoming.installed(index), self.log
        log.install(index, arrived.term)
        log.matched = max(log.matched, index)
        log.write_base()
        self.configurations.install(index, arrived.members)
        self.configurations.follow(log, index + 1)
        self.acknowledgement_due = True

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """The receiver says where it is."""
        if peer := self.follower(now_ns, sender, message, 0):
            self.followers.snapshot_answered(now_ns, peer, message)

    def checkpoint(self) -> Sequence[Record]:
        """What a new journal segment begins with."""
        return [hard_state_record(self.elections.term, self.elections.vote), *self.log.checkpoint()]

    # -- members (6; thesis 4), and handing leadership over (thesis 3.10)

    def administer(self, now_ns: int, request: RequestId, operation: Any) -> None:
        """Membership change or leader transfer; as leader only."""
        self.quiet.end(now_ns)
        leader, successor = self.elections.leader, self.handover.successor
        if not isinstance(operation, Change | TransferLeadership):
            self.reply(request, Refused(REASON_INVALID, f"raft has no {type(operation).__name__}"))
        elif self.elections.role is not LEADER:
            reason = REASON_NOT_LEADER if leader else REASON_NO_LEADER
            self.reply(request, Refused(reason, "not the leader", leader))
        elif successor:
            self.reply(request, Refused(REASON_BUSY, "a leadership transfer is in progress", successor))
        elif isinstance(operation, TransferLeadership):
            self.handover.begin(now_ns, request, operation.node, self.members)
        elif self.change_in_progress():
            self.reply(request, Refused(REASON_BUSY, "another membership change is in progress", self.node))
        elif (step := self.changes.begin(now_ns, request, operation)) is not None:
            self.append_members(now_ns, step)

    def change_in_progress(self) -> bool:
        """One change at a time, and none before this leader knows what is committed: until an entry of its
        term is, an earlier leader's change may still be undone or done."""
        return self.configurations.changing or not self.may_serve_reads()

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """As leader, the others that vote, and the learners that could from now on."""
        return self.changes.caught_up()

    @property
    def steady(self) -> bool:
        """Whether the configuration in force is committed, and not a joint one."""
        return self.elections.role is LEADER and not self.change_in_progress()

    def append_members(self, now_ns: int, members: Members) -> None:
        """A configuration is an entry of the log, and in force from then on (thesis 4.1)."""
        self.configurations.append(self.append(MEMBERS, encode_members(members)), members)
        self.history.remember("members", members.voters, members.outgoing, members.learners)
        self.leaving = True
        self.gather_followers(now_ns)

    def follow_change(self, now_ns: int) -> None:
        """Leave a joint configuration that is committed; finish a change that is."""
        members, commit = self.members, self.configurations.held[-1][0]
        if commit > self.log.commit:
            return
        if members.joint:
            self.append_members(now_ns, left(members))
            return
        self.changes.answer(Done(describe(members)))
        self.leaving = False
        # Those who were removed are told that it is committed, then nothing more.
        self.rounds.tell_commit(
            [peer for peer in self.followers.peers if peer.node not in members.everyone()]
        )
        self.gather_followers(now_ns)
        if self.node not in members.voters:
            self.step_aside(now_ns)

    def step_aside(self, now_ns: int) -> None:
        """A leader that is no longer a member manages the group until that is committed, then steps down
        (thesis 4.2.2); its successor need not wait for a timeout."""
        term, successor = self.elections.term, self.handover.best(now_ns, self.members)
        self.rounds.tell_commit(self.followers.peers)
        if successor is not None:  # What it lacks is on its way, and comes before this.
            self.disk.send(successor.node, TimeoutNow(term))
        self.elections.become_follower(now_ns, term, 0)
        self.elections.transferring = successor is not None

    # -- looking inside

    @property
    def transferring(self) -> bool:
        """Whether there is no leader because of a planned leadership transfer."""
        return self.elections.transferring

    @property
    def leader(self) -> NodeId:
        """Who leads, as far as this replica knows; 0 for nobody."""
        return self.elections.leader

    @property
    def term(self) -> int:
        """The current term, for those who watch a replica."""
        return self.elections.term

    @property
    def vote(self) -> NodeId:
        """Whom it voted for in that term, likewise."""
        return self.elections.vote

    @property
    def members(self) -> Members:
        """The configuration in force: the last one in the log, committed or not."""
        return self.configurations.members

    def status(self) -> Mapping[str, Any]:
        """For people and dashboards."""
        elections, members = self.elections, self.members
        role = "learner" if self.node in members.learners else elections.role.name.lower().replace("_", "-")
        return {
            "role": role,
            "term": elections.term,
            "vote": elections.vote,
            "leader": elections.leader,
            "members": describe(members),
            "transferee": self.handover.successor,
            **super().status(),
        }

    def flaw(self) -> str:
        """What the parts contradict each other in; empty where nothing does."""
        elections, log, rounds = self.elections, self.log, self.rounds
        parts = elections.flaw() or rounds.flaw() or self.quiet.flaw()
        if flaw := parts or self.configurations.flaw(log.commit, self.first_index):
            return flaw
        if elections.changed or self.standing != elections.standing():
            return f"nobody acted on {elections.standing()}"
        if 0 < self.incoming.installing <= log.commit:
            return f"snapshot {self.incoming.installing} is installed, but {log.commit} is applied"
        if elections.role is not LEADER:
            if not log.commit <= log.matched:
                return f"commit {log.commit} <= matched {log.matched}"
            if rounds.due_ns != NEVER or self.handover.successor or self.followers.peers:
                return "leadership outlived the leader"
            return "reads wait for nobody" if self.asked.asked and not elections.leader else ""
        own = self.followers.progress.get(self.node)
        if own is None or own.match > log.durable:
            return "it counts itself for more than is durable"
        if not 0 < self.first_index <= log.last or log.last_term != elections.term:
            return f"no entry of its term: first {self.first_index}, last {log.last}"
        return "a leader asks another for reads" if self.asked.asked else ""

    def deep_check(self) -> None:
        """Audit the whole log too."""
        super().deep_check()
        fresh = Configurations(self.members, Recovered(applied=self.log.commit), self.log)
        if fresh.held[1:] != self.configurations.held[1:]:
            raise self.history.broken("the configurations are not those in the log")
