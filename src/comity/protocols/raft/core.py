"""The Raft state machine of one replica. README.md maps the rules of the paper and thesis to methods."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any

from comity.protocols.raft.conf_change import ConfChanges
from comity.protocols.raft.configurations import Change, Configurations, describe, leave_joint
from comity.protocols.raft.elections import CANDIDATE, FOLLOWER, LEADER, Elections
from comity.protocols.raft.messages import (
    RESPONSES,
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
from comity.protocols.raft.read_quorum import FALLBACK_NS, ReadQuorum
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
    Reply,
    RequestId,
    Send,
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
    next_aligned_ns,
)

_kind_of, _match_of, _round_of = attrgetter("kind"), attrgetter("match"), attrgetter("round")


class RaftCore(LoggedCore):
    """A Raft replica (Ongaro & Ousterhout 2014; Ongaro's thesis, 2014).

    The constructor raises `UnusableRecord` if the WAL cannot be recovered.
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
        self.soft_state = self.elections.soft_state()
        """The role, leader and term as of the last `sync_role`."""
        self.followers = Replicator(
            context.node, log, options, Append, InstallSnapshot, options.election_max_ns
        )
        self.followers.members = encode_members(context.members)
        self.rounds = HeartbeatRounds(self.followers, Heartbeat, ReadIndexReply, options.commit_notify_ns)
        self.read_quorum = ReadQuorum(self.rounds)
        number = context.stream("raft.reads").word() >> 3
        self.read_index = ReadIndexClient(disk, ReadIndex, number, options.retry_ns, options.election_ns)
        self.conf_changes = ConfChanges(options, self.configurations, self.followers)
        self.transfer = LeadershipTransfer(self.followers, options.election_ns)
        self.quiescence = Quiescence(
            context, self.configurations, self.elections, self.followers, self.rounds
        )
        self.acknowledgement_due = False
        """Follower only: whether to send an AppendReply at the end of this turn. One covers all Appends."""
        self.first_index = 0
        """Leader only: the index of the no-op that began this term."""
        self.conf_change_pending = False
        """Leader only: whether a membership change may need further steps when the commit index advances."""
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

    # -- lifecycle

    def start(self, now_ns: int) -> None:
        """Persist any state that recovery had to correct, and start the election timer."""
        log, elections = self.log, self.elections
        if self.recorded_base != (log.base, log.base_term):
            log.write_base()
        if self.recorded_term != elections.term:
            elections.write_hard_state()
        self.history.remember("start", now_ns, elections.term, log.base, log.commit, log.last)
        elections.start(now_ns, self.fresh)
        self.sync_role(now_ns)

    def wake(self, now_ns: int) -> None:
        """Handle the timers that have expired."""
        elections = self.elections
        if elections.role is LEADER:
            if now_ns >= self.rounds.deadline_ns:
                self.tick(now_ns)
            if now_ns >= self.read_quorum.deadline_ns:
                self.start_round(now_ns)
            if now_ns >= self.transfer.deadline_ns:
                self.transfer.abort()
            if now_ns >= self.rounds.commit_deadline_ns:
                self.followers.has_pending_sends = True
        else:
            if now_ns >= elections.deadline_ns:
                elections.on_timer(now_ns)
            if now_ns >= self.read_index.retry_ns and elections.leader:
                self.read_index.on_timer(now_ns, elections.term, elections.leader)
        self.sync_role(now_ns)

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest deadline of the timers that apply to the current role."""
        if self.elections.role is LEADER:
            rounds = self.rounds
            return min(
                rounds.deadline_ns,
                rounds.commit_deadline_ns,
                self.transfer.deadline_ns,
                self.read_quorum.deadline_ns,
            )
        return min(self.elections.deadline_ns, self.read_index.retry_ns)

    def take(self, now_ns: int) -> Effects:
        """Send the messages batched during this turn and return the turn's effects."""
        if self.elections.role is LEADER:
            if self.followers.has_pending_sends:
                self.end_leader_turn(now_ns)
        elif self.acknowledgement_due or self.read_index.waiting_reads:
            self.end_follower_turn(now_ns)
        taken = self.effects
        self.effects = self.disk.effects = Effects()
        return taken

    @property
    def busy(self) -> bool:
        """Whether there are effects to return, or work to do at the end of the turn."""
        if self.elections.role is LEADER:
            if self.followers.has_pending_sends:
                return True
        elif self.acknowledgement_due or (self.read_index.waiting_reads and not self.read_index.inflight):
            return True
        return bool(self.effects)

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Validate a peer's message and dispatch it to its handler."""
        elections = self.elections
        handler = self.handlers.get(type(message))
        if self.quiescence.quiesced:
            self.quiescence.on_message(now_ns, sender, message)
        if handler is None:
            self.drop(sender, message, "not a message of raft")
        elif sender == self.node or sender < 1:
            self.drop(sender, message, "impossible sender")
        elif message.term <= elections.term:
            handler(now_ns, sender, message)
        elif reason := elections.reject_term_reason(sender, message):
            self.drop(sender, message, reason)
        # A request with a higher term is left to its handler, because a pre-vote or a vote request under a
        # live leader must not change our term.
        elif isinstance(message, RESPONSES):
            self.on_higher_term_response(now_ns, message.term)
        else:
            handler(now_ns, sender, message)
        if elections.changed:
            self.sync_role(now_ns)

    def on_higher_term_response(self, now_ns: int, term: int) -> None:
        """Step down because a response carried a higher term (5.1).

        Often that term has no leader: its candidate lost or crashed. With pre-vote enabled, a deposed leader
        therefore campaigns at once, and its followers may vote for it (see `Elections.refuses_votes`).
        """
        led = self.elections.role is LEADER
        self.elections.become_follower(now_ns, term, 0)
        self.sync_role(now_ns)
        if led and self.options.pre_vote:  # Without pre-vote this could disrupt a new leader.
            self.elections.campaign(now_ns)

    def persisted(self, now_ns: int, records: int) -> None:
        """Advance the durable index, which may commit entries or let a candidate count its own vote."""
        self.log.persisted(records)
        elections = self.elections
        if elections.role is LEADER:
            self.advance_commit(now_ns)
        elif elections.role is CANDIDATE:
            elections.count_own_vote(now_ns)
        if elections.changed:
            self.sync_role(now_ns)

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """React to a hint that `peer` has exited.

        A leadership transfer to it times out at once. If it was the leader, an early campaign is scheduled,
        unless lease reads are enabled.
        """
        if peer == self.transfer.target:
            self.transfer.deadline_ns = now_ns
        # The hint may be wrong. With lease reads, an early election could then violate a valid lease.
        if peer == self.elections.leader != self.node and not self.options.lease_reads:
            self.quiescence.end(now_ns)
            self.elections.leader_lost(now_ns)
            self.sync_role(now_ns)

    def node_changed(self, now_ns: int, node: NodeId) -> None:
        """Wake the group from quiescence if the change in the liveness of `node` requires it."""
        self.quiescence.node_changed(now_ns, node)

    # -- roles

    def sync_role(self, now_ns: int) -> None:
        """Update the other components after a change of role, leader or term.

        Must run before any other rule is applied.
        """
        if not self.elections.changed:
            return
        was, now = self.soft_state, self.elections.soft_state()
        self.soft_state, self.elections.changed = now, False
        if was.role is LEADER:
            self.end_leading(now.leader or self.elections.vote)
        if was.leader != now.leader:
            self.read_index.reject_all("the leader is gone")
        if was.term != now.term:
            self.log.matched = self.log.commit  # Only committed entries are in every later leader's log.
        if now.role is LEADER:
            self.begin_leading(now_ns)

    def begin_leading(self, now_ns: int) -> None:
        """Initialize leader state and append the no-op that commits earlier terms' entries (5.4.2; 6.4)."""
        self.followers.term = self.elections.term
        self.update_followers(now_ns)
        self.rounds.begin(now_ns)
        self.conf_change_pending = True  # The previous leader may have left a change unfinished.
        self.first_index = self.append(NOOP, b"")

    def end_leading(self, successor: NodeId) -> None:
        """Clear leader state and fail the pending reads and administrative requests."""
        self.transfer.end(successor)
        # The outcome is unknown: the next leader either completes the change or overwrites it.
        self.conf_changes.reply(Unknown("leadership was lost during the request"))
        self.rounds.reject_peer_reads()
        for request in self.rounds.drain():
            self.reply(request, Refused(REASON_NO_LEADER, "leadership was lost"))
        self.rounds.end()
        self.read_quorum.clear()
        self.followers.clear()
        self.log.matched = self.log.commit
        self.first_index = 0

    def update_followers(self, now_ns: int) -> None:
        """Replicate to the members of all tracked configurations.

        A node that is being removed gets entries until its removal commits, so that it learns of it.
        """
        self.read_quorum.peers.clear()
        self.followers.set_followers(
            now_ns, sorted(self.configurations.everyone() | {self.node}), self.log.last + 1
        )

    def accepts_leader(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Accept `sender` as leader of the message's term, which must not be stale.

        Returns False, and drops the message, if that term already has another leader.
        """
        elections = self.elections
        if message.term == elections.term and sender == elections.leader and elections.role is FOLLOWER:
            elections.on_leader_contact(now_ns)
        elif not elections.accept_leader(now_ns, sender, message.term):
            self.drop(sender, message, "a second leader in one term")
            return False
        else:
            self.sync_role(now_ns)
        return True

    # -- the log, as a leader (5.3)

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append `payload` to the log. Reject it on a non-leader, during a transfer, or under overload."""
        successor = self.transfer.target
        if self.elections.role is not LEADER:
            self.reply(request, Refused(REASON_NOT_LEADER, "not the leader", self.elections.leader))
        elif successor:
            self.reply(request, Refused(REASON_BUSY, "a leadership transfer is in progress", successor))
        elif self.log.uncommitted_bytes and (detail := self.overload_reason(payload)):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.effects.reply.append(Reply(request, Accepted(self.append(COMMAND, payload))))

    def append(self, kind: int, payload: bytes) -> int:
        """Append an entry of the current term and return its index.

        It is replicated at the end of the turn, in parallel with the local write (thesis 10.2.1).
        """
        self.log.write([Entry(self.elections.term, kind, payload)])
        self.followers.has_pending_sends = True
        return self.log.last

    def hasten_commit_notice(self, now_ns: int) -> None:
        self.rounds.hasten_commit_notice(now_ns)

    def end_leader_turn(self, now_ns: int) -> None:
        """Start a heartbeat round for waiting reads if they need one, and send new entries and the commit
        index.
        """
        if self.quiescence.proposal_round or self.quiescence.quiesced:
            self.quiescence.end(now_ns)
        if self.transfer.target:
            self.transfer.advance()
        followers, rounds = self.followers, self.rounds
        followers.has_pending_sends = False
        if (
            (rounds.waiting_reads or rounds.waiting_peer_reads)
            and not rounds.read_round
            and self.may_serve_reads()
        ):
            self.start_read_round(now_ns)
        followers.replicate(now_ns, self.log.last)
        rounds.announce_commit(now_ns, self.options.eager_commit)

    def on_append_reply(self, now_ns: int, sender: NodeId, message: AppendReply) -> None:
        """Update a follower's progress and the commit index, or retry at an earlier index after a
        rejection.
        """
        match, rejected = message.match, message.rejected
        peer = self.responder_progress(now_ns, sender, message, max(match, rejected) if rejected else match)
        if peer is None:
            return
        if rejected:
            self.followers.on_append_rejected(peer, rejected, message.hint_index, message.hint_term)
        elif self.followers.on_ack(now_ns, peer, match):
            if match > self.log.commit:
                self.advance_commit(now_ns)
            if self.transfer.target:
                # The transfer target may have caught up now.
                self.followers.has_pending_sends = True

    def responder_progress(self, now_ns: int, sender: NodeId, message: Any, index: int) -> Progress | None:
        """Return the progress of a response's sender and record the contact, or None to ignore the response.

        `index` is the highest log index that the response refers to.
        """
        if self.elections.role is not LEADER or message.term != self.elections.term:
            return None
        peer = self.followers.progress.get(sender)
        if peer is None:
            self.drop(sender, message, "not a member")
        elif index > self.log.last:
            self.drop(sender, message, "beyond the log")
        else:
            peer.last_contact_ns = now_ns
            return peer
        return None

    def own_match(self) -> int:
        """Return the leader's own match index. As for followers, only durable entries count."""
        return self.log.durable

    def quorum_match(self) -> int:
        """Return the largest index that is durable on a quorum."""
        return self.configurations.quorum_value(self.followers.progress, _match_of)

    def may_commit(self, index: int) -> bool:
        """Return True if the entry at `index` is of the current term.

        Only such entries are committed by counting replicas. Earlier ones commit with them (5.4.2).
        """
        return self.log.term(index) == self.elections.term

    def advance_commit(self, now_ns: int) -> None:
        """Advance the commit index to the quorum's match index, if that is safe."""
        own = self.followers.progress[self.node]
        own.match = max(own.match, self.own_match())
        index = self.quorum_match()
        if index > self.log.commit and self.may_commit(index):
            self.commit_to(index)
            self.followers.has_pending_sends = True
            if self.conf_change_pending:
                self.advance_conf_change(now_ns)

    def commit_to(self, index: int) -> None:
        """Commit the log, and any configurations in it, up to `index`."""
        self.log.commit_to(index)
        if len(self.configurations.entries) > 1:
            self.configurations.commit_to(index)

    # -- the log, as a follower (5.3)

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """Handle AppendEntries (figure 2)."""
        log = self.log
        previous = message.previous_index
        if message.term < self.elections.term:
            # The reply's term makes the stale leader step down.
            self.disk.send(sender, AppendReply(self.elections.term, 0))
        elif reason := flaw_of(message, MEMBERS):
            self.drop(sender, message, reason)
        elif not self.accepts_leader(now_ns, sender, message):
            return
        elif previous == log.last and message.previous_term == log.last_term:
            # The usual case: the entries extend the log, so nothing is skipped or overwritten.
            if entries := message.entries:
                log.write(entries)
                if MEMBERS in map(_kind_of, entries):
                    self.configurations.reload_from(log, previous + 1)
            log.matched = log.last
            self.acknowledgement_due = True
            if message.commit > log.commit:
                self.follow_commit(message.commit)
        elif not log.holds(previous, message.previous_term):
            # The consistency check failed. The hint lets the leader skip a whole term per probe.
            hint = log.hint(previous, message.previous_term)
            self.disk.send(sender, AppendReply(self.elections.term, 0, previous, *hint))
        else:
            if first := log.take_over(previous, message.entries):
                self.configurations.reload_from(log, first)
            log.matched = max(log.matched, previous + len(message.entries))
            self.acknowledgement_due = True
            if message.commit > log.commit:
                self.follow_commit(message.commit)

    def follow_commit(self, index: int) -> None:
        """Adopt the leader's commit index, capped at the prefix known to match the leader's log."""
        index = min(index, self.log.matched)
        # Nothing may be applied while a snapshot is replacing the state machine.
        if index > self.log.commit and not self.incoming.installing:
            self.commit_to(index)

    def end_follower_turn(self, now_ns: int) -> None:
        """Acknowledge this turn's Appends, and send one ReadIndex for the waiting reads."""
        elections = self.elections
        if self.acknowledgement_due:
            self.acknowledgement_due = False
            if elections.leader and elections.role is FOLLOWER:
                self.acknowledge(elections.leader, AppendReply(elections.term, self.log.matched))
        if self.read_index.waiting_reads and elections.leader:
            self.quiescence.end(now_ns)
            self.read_index.send_batch(now_ns, elections.term, elections.leader)

    def acknowledge(self, leader: NodeId, reply: AppendReply) -> None:
        """Send `reply` once the entries that it acknowledges are durable."""
        self.effects.send_durable.append(Send(leader, reply))

    # -- heartbeats

    def tick(self, now_ns: int) -> None:
        """Run the heartbeat timer: check the quorum, start a round, and retransmit lost messages."""
        self.rounds.deadline_ns = next_aligned_ns(now_ns, self.options.heartbeat_ns)
        # After two election timeouts a reachable majority has elected another leader. A shorter limit would
        # depose a leader whose followers are only busy.
        timeout_ns = 2 * self.options.election_max_ns + self.context.timeout_extension_ns()
        if self.rounds.quorum_timed_out(now_ns, timeout_ns) and self.options.check_quorum:
            self.context.note("raft.no_quorum", term=self.elections.term)
            self.elections.become_follower(now_ns, self.elections.term, 0)
            self.read_quorum.clear()
            return
        self.start_round(now_ns, self.quiescence.should_propose(now_ns))
        self.followers.retransmit(now_ns, self.log.last)
        self.transfer.send_timeout_now()

    def start_round(self, now_ns: int, quiet: bool = False) -> None:
        """Start a heartbeat round among all followers and count the leader's own acknowledgement."""
        self.read_quorum.clear()
        self.rounds.start(now_ns, quiet)
        self.followers.progress[self.node].round = self.rounds.round
        if len(self.configurations.members.voters) == 1:  # Any other quorum needs a follower's reply.
            self.confirm_quorum_round()
        if quiet:
            self.quiescence.on_agreement(self.node, self.rounds.round)

    def confirm_quorum_round(self) -> None:
        """Confirm the latest heartbeat round that a quorum has acknowledged."""
        self.rounds.confirm(self.configurations.quorum_value(self.followers.progress, _round_of))

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Reset the election timer, adopt the commit index, and acknowledge the heartbeat round."""
        term = self.elections.term
        if message.term < term:
            self.disk.send(sender, HeartbeatReply(term, message.round, 0))
        elif self.accepts_leader(now_ns, sender, message):
            if message.commit > self.log.commit:
                self.follow_commit(message.commit)
            # Round 0 is only a commit notice and needs no reply.
            if message.round:
                quiet = message.quiet and self.quiescence.on_proposal(now_ns, message.commit)
                self.disk.send(sender, HeartbeatReply(message.term, message.round, self.log.matched, quiet))

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> None:
        """Count a follower's acknowledgement of a heartbeat round."""
        # A reply to a round that was never started is dropped, by giving it an index beyond the log.
        possible = message.round <= self.rounds.round
        peer = self.responder_progress(now_ns, sender, message, message.received if possible else NEVER)
        if peer is None:
            return
        peer.received = message.received
        if message.received < peer.match and peer.state is REPLICATE:
            # The follower restarted. It has the entries, but cannot commit them until a probe shows that they
            # match our log.
            peer.become_probe(peer.match + 1)
            self.followers.has_pending_sends = True
        if message.round > peer.round:
            peer.round = message.round
            if message.round > self.rounds.confirmed_round:
                self.confirm_quorum_round()
                if not self.rounds.read_round:  # No read waits for a round in flight.
                    self.read_quorum.deadline_ns = NEVER
                    if not self.read_quorum.peers and message.round == self.rounds.confirmed_round:
                        self.read_quorum.select(now_ns, self.members)
        if message.quiet:
            self.quiescence.on_agreement(sender, message.round)

    # -- reads (thesis 6.4)

    def read(self, now_ns: int, request: RequestId) -> None:
        """Request an index at which a local read is linearizable (ReadIndex)."""
        if self.elections.role is LEADER:
            self.rounds.read(request, self.can_read_under_lease(now_ns))
        elif self.elections.leader:
            self.read_index.waiting_reads.append(request)
        else:
            self.reply(request, Refused(REASON_NO_LEADER, "no leader is known"))

    def start_read_round(self, now_ns: int) -> None:
        """Start the heartbeat round that confirms the waiting reads."""
        rounds, read_quorum = self.rounds, self.read_quorum
        rounds.begin_reads()
        if read_quorum.peers:
            read_quorum.deadline_ns = now_ns + FALLBACK_NS
            rounds.start_among(now_ns, read_quorum.peers)
            self.followers.progress[self.node].round = rounds.round
        else:
            self.start_round(now_ns)

    def may_serve_reads(self) -> bool:
        """Return True once an entry of this term is committed.

        Until then the commit index may be behind that of an earlier leader (6.4, step 1).
        """
        return self.log.commit >= self.first_index

    def has_lease(self, now_ns: int) -> bool:
        """Return True if the read lease is valid, so that no other leader can have been elected."""
        return (
            self.options.lease_reads
            and self.transfer.timeout_now_term != self.elections.term
            and now_ns < self.rounds.confirmed_ns + self.options.lease_duration_ns
        )

    def can_read_under_lease(self, now_ns: int) -> bool:
        """Return True if a read may be served under the lease, without a heartbeat round."""
        return self.has_lease(now_ns) and self.may_serve_reads()

    def on_read_index(self, now_ns: int, sender: NodeId, message: ReadIndex) -> None:
        """Handle a follower's ReadIndex request."""
        elections = self.elections
        if message.term > elections.term:
            elections.become_follower(now_ns, message.term, 0)
        if elections.role is not LEADER or message.term < elections.term:
            self.disk.send(sender, ReadIndexReply(elections.term, message.number, 0, refused=True))
        elif sender not in self.followers.progress:
            self.drop(sender, message, "not a member")
        else:
            self.rounds.on_read_index(sender, message, self.can_read_under_lease(now_ns))

    def on_read_index_reply(self, now_ns: int, sender: NodeId, message: ReadIndexReply) -> None:
        """Complete or reject the in-flight batch of reads. Replies for earlier batches are ignored."""
        if message.number != self.read_index.batch_id or not self.read_index.inflight:
            return
        if message.refused or message.term < self.elections.term:
            self.read_index.reject_all("the leader is gone")
        elif sender == self.elections.leader:
            self.follow_commit(message.index)
            self.read_index.on_reply(now_ns, message.index)

    # -- snapshots (7)

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Handle InstallSnapshot (figure 13). Chunks are addressed by cursor instead of offset."""
        if message.term < self.elections.term:
            self.disk.send(sender, SnapshotReply(self.elections.term, message.index, b""))
        elif reason := flaw_of_snapshot(message):
            self.drop(sender, message, reason)
        elif self.accepts_leader(now_ns, sender, message):
            if message.index <= self.log.commit:
                # We already have everything in the snapshot. Report our position so that the leader stops.
                self.acknowledgement_due = True
            else:
                self.incoming.stage(now_ns, sender, message)

    def snapshot_staged(self, now_ns: int) -> None:
        """Record that the node has stored a received snapshot chunk, and resume the transfer if it was
        paused.
        """
        self.incoming.on_chunk_staged(self.elections.term, self.elections.leader)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """Reset the log and membership to the snapshot just installed (figure 13, steps 6 to 8)."""
        arrived, log = self.incoming.on_installed(index), self.log
        log.install(index, arrived.term)
        log.matched = max(log.matched, index)
        log.write_base()
        self.configurations.install(index, arrived.members)
        self.configurations.reload_from(log, index + 1)
        self.acknowledgement_due = True

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """Continue a snapshot transfer from the cursor that the follower requests."""
        if peer := self.responder_progress(now_ns, sender, message, 0):
            self.followers.on_snapshot_reply(now_ns, peer, message)

    def checkpoint(self) -> Sequence[Record]:
        """Return the records that start a new WAL segment: the hard state and the compaction point."""
        return [hard_state_record(self.elections.term, self.elections.vote), *self.log.checkpoint()]

    # -- membership changes (6; thesis 4) and leadership transfer (thesis 3.10)

    def administer(self, now_ns: int, request: RequestId, operation: Any) -> None:
        """Start a membership change or leadership transfer. Only the leader accepts these."""
        self.quiescence.end(now_ns)
        leader, successor = self.elections.leader, self.transfer.target
        if not isinstance(operation, Change | TransferLeadership):
            self.reply(request, Refused(REASON_INVALID, f"raft has no {type(operation).__name__}"))
        elif self.elections.role is not LEADER:
            reason = REASON_NOT_LEADER if leader else REASON_NO_LEADER
            self.reply(request, Refused(reason, "not the leader", leader))
        elif successor:
            self.reply(request, Refused(REASON_BUSY, "a leadership transfer is in progress", successor))
        elif isinstance(operation, TransferLeadership):
            self.transfer.begin(now_ns, request, operation.node, self.members)
        elif self.change_in_progress():
            self.reply(request, Refused(REASON_BUSY, "another membership change is in progress", self.node))
        elif (step := self.conf_changes.begin(now_ns, request, operation)) is not None:
            self.append_members(now_ns, step)

    def change_in_progress(self) -> bool:
        """Return True if a new membership change has to wait.

        Only one change runs at a time. Until an entry of this term commits, an earlier leader's change may
        still be committed or overwritten.
        """
        return self.configurations.changing or not self.may_serve_reads()

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """Leader only: the other voters, and the learners that are ready for promotion."""
        return self.conf_changes.caught_up()

    @property
    def steady(self) -> bool:
        """Whether this replica leads and no membership change is in progress."""
        return self.elections.role is LEADER and not self.change_in_progress()

    def append_members(self, now_ns: int, members: Members) -> None:
        """Append a configuration entry, which takes effect immediately (thesis 4.1)."""
        self.configurations.append(self.append(MEMBERS, encode_members(members)), members)
        self.history.remember("members", members.voters, members.outgoing, members.learners)
        self.conf_change_pending = True
        self.update_followers(now_ns)

    def advance_conf_change(self, now_ns: int) -> None:
        """Once the latest configuration is committed, leave it if it is joint, or else finish the change."""
        members, commit = self.members, self.configurations.entries[-1][0]
        if commit > self.log.commit:
            return
        if members.joint:
            self.append_members(now_ns, leave_joint(members))
            return
        self.conf_changes.reply(Done(describe(members)))
        self.conf_change_pending = False
        # Tell the removed nodes that their removal is committed before we stop sending to them.
        self.rounds.send_commit(
            [peer for peer in self.followers.peers if peer.node not in members.everyone()]
        )
        self.update_followers(now_ns)
        if self.node not in members.voters:
            self.step_down_after_removal(now_ns)

    def step_down_after_removal(self, now_ns: int) -> None:
        """Step down after this leader's own removal has committed (thesis 4.2.2).

        The most up-to-date voter is told to campaign, which saves an election timeout.
        """
        term, successor = self.elections.term, self.transfer.best_target(now_ns, self.members)
        self.rounds.send_commit(self.followers.peers)
        if successor is not None:  # Any entries it lacks were sent before this message.
            self.disk.send(successor.node, TimeoutNow(term))
        self.elections.become_follower(now_ns, term, 0)
        self.elections.transferring = successor is not None

    # -- introspection

    @property
    def transferring(self) -> bool:
        """Whether there is no leader because of a planned leadership transfer."""
        return self.elections.transferring

    @property
    def leader(self) -> NodeId:
        """The current leader as far as this replica knows, or 0."""
        return self.elections.leader

    @property
    def term(self) -> int:
        return self.elections.term

    @property
    def vote(self) -> NodeId:
        """The node that this replica voted for in the current term, or 0."""
        return self.elections.vote

    @property
    def members(self) -> Members:
        """The active configuration: the last one in the log, committed or not."""
        return self.configurations.members

    def status(self) -> Mapping[str, Any]:
        """Return the replica's role, term, members and log positions for status reports."""
        elections, members = self.elections, self.members
        role = "learner" if self.node in members.learners else elections.role.name.lower().replace("_", "-")
        return {
            "role": role,
            "term": elections.term,
            "vote": elections.vote,
            "leader": elections.leader,
            "members": describe(members),
            "transferee": self.transfer.target,
            **super().status(),
        }

    def find_violation(self) -> str:
        """Describe a violated invariant of this replica, or return ""."""
        elections, log, rounds = self.elections, self.log, self.rounds
        parts = elections.find_violation() or rounds.find_violation() or self.quiescence.find_violation()
        if violation := parts or self.configurations.find_violation(log.commit, self.first_index):
            return violation
        if elections.changed or self.soft_state != elections.soft_state():
            return f"unhandled change to {elections.soft_state()}"
        if 0 < self.incoming.installing <= log.commit:
            return f"snapshot {self.incoming.installing} is installed, but {log.commit} is applied"
        if elections.role is not LEADER:
            if not log.commit <= log.matched:
                return f"commit {log.commit} <= matched {log.matched}"
            timer_ns = min(rounds.deadline_ns, self.read_quorum.deadline_ns)
            if timer_ns != NEVER or self.transfer.target or self.followers.peers:
                return "a non-leader has leader state"
            return (
                "reads are in flight without a leader"
                if self.read_index.inflight and not elections.leader
                else ""
            )
        own = self.followers.progress.get(self.node)
        if own is None or own.match > log.durable:
            return "the leader's own match index exceeds its durable index"
        if not 0 < self.first_index <= log.last or log.last_term != elections.term:
            return f"no entry of its term: first {self.first_index}, last {log.last}"
        return "a leader has a ReadIndex request in flight" if self.read_index.inflight else ""

    def deep_check(self) -> None:
        """Check all invariants, including those that need a scan of the log."""
        super().deep_check()
        fresh = Configurations(self.members, Recovered(applied=self.log.commit), self.log)
        if fresh.entries[1:] != self.configurations.entries[1:]:
            raise self.history.broken("the configurations differ from those in the log")
