"""The Raft state machine of one replica: checks the term of each event, and passes it to the current role.

README.md maps the rules of the paper and thesis to methods.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from comity.protocols.raft.conf_change import CHANGE_IN_PROGRESS, LEADER_IS_NEW
from comity.protocols.raft.configurations import Change, Configurations, describe
from comity.protocols.raft.elections import CANDIDATE, LEADER, Elections
from comity.protocols.raft.follower import RaftFollower
from comity.protocols.raft.leader import RaftLeader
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
from comity.protocols.raft.records import hard_state_record, recover
from comity.replica import (
    NEVER,
    REASON_BUSY,
    REASON_INVALID,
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
    Reply,
    RequestId,
    TransferLeadership,
    encode_members,
)
from comity.replica.logged import (
    COMMAND,
    MEMBERS,
    Handler,
    HeartbeatRounds,
    IncomingSnapshot,
    LoggedCore,
    ReadIndexClient,
    Replicator,
    flaw_of,
    flaw_of_snapshot,
)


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
        self.committed_terms = self.elections.committed_terms
        self.soft_state = self.elections.soft_state()
        """The role, leader and term as of the last `sync_role`."""
        self.followers = Replicator(
            context.node,
            log,
            options,
            Append,
            self.chunk_message,
            options.election_max_ns,
            context.in_transit,
        )
        self.followers.members = encode_members(context.members)
        self.rounds = HeartbeatRounds(self.followers, Heartbeat, ReadIndexReply, options.commit_notify_ns)
        number = context.stream("raft.reads").word() >> 3
        self.read_index = ReadIndexClient(disk, ReadIndex, number, options.retry_ns, options.election_ns)
        self.quiescence = Quiescence(
            context, self.configurations, self.elections, self.followers, self.rounds
        )
        elections = self.elections
        self.as_leader = leader = RaftLeader(elections, self.rounds, self.quiescence, self.drop)
        self.as_follower = RaftFollower(elections, self.quiescence, self.read_index)
        self.handlers: dict[type, Handler] = {
            Heartbeat: self.on_heartbeat,
            HeartbeatReply: leader.on_heartbeat_reply,
            Append: self.on_append,
            AppendReply: leader.on_append_reply,
            ReadIndex: self.on_read_index,
            ReadIndexReply: self.as_follower.on_read_index_reply,
            RequestPreVote: elections.on_request_pre_vote,
            PreVoteReply: elections.on_pre_vote_reply,
            RequestVote: elections.on_request_vote,
            VoteReply: elections.on_vote_reply,
            InstallSnapshot: self.on_install_snapshot,
            SnapshotReply: leader.on_snapshot_reply,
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
            self.as_leader.wake(now_ns)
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
                self.as_leader.transfer.deadline_ns,
                self.as_leader.read_quorum.deadline_ns,
            )
        return min(self.elections.deadline_ns, self.read_index.retry_ns)

    def take(self, now_ns: int) -> Effects:
        """Send the messages batched during this turn and return the turn's effects."""
        if self.committed_terms.latest_term != self.elections.term:
            self.committed_terms.record()
        if self.elections.role is LEADER:
            if self.followers.has_pending_sends:
                self.as_leader.end_turn(now_ns)
        elif self.as_follower.acknowledgement_due or self.read_index.waiting_reads:
            self.as_follower.end_turn(now_ns)
        taken = self.effects
        self.effects = self.disk.effects = Effects()
        return taken

    @property
    def busy(self) -> bool:
        """Whether there are effects to return, or work to do at the end of the turn."""
        if self.elections.role is LEADER:
            if self.followers.has_pending_sends:
                return True
        elif self.as_follower.acknowledgement_due or (
            self.read_index.waiting_reads and not self.read_index.inflight
        ):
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
            self.as_leader.advance_commit(now_ns)
        elif elections.role is CANDIDATE:
            elections.count_own_vote(now_ns)
        if elections.changed:
            self.sync_role(now_ns)

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """React to a hint that `peer` has exited.

        A leadership transfer to it times out at once. If it was the leader, an early campaign is scheduled,
        unless lease reads are enabled.
        """
        if peer == self.as_leader.transfer.target:
            self.as_leader.transfer.deadline_ns = now_ns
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
            self.as_leader.end(now.leader or self.elections.vote)
        if was.leader != now.leader:
            self.read_index.reject_all("the leader is gone")
        if was.term != now.term:
            self.log.matched = self.log.commit  # Only committed entries are in every later leader's log.
        if now.role is LEADER:
            self.as_leader.begin(now_ns)

    def accepts_leader(self, now_ns: int, sender: NodeId, message: Any) -> bool:
        """Accept `sender` as leader of the message's term, and reset the election timer (5.1, 5.2).

        Returns False if that term is stale. If it has another leader, the message is also dropped.
        """
        elections = self.elections
        if elections.follows(sender, message.term):
            elections.on_leader_contact(now_ns)
        elif message.term < elections.term:
            return False
        elif not elections.accept_leader(now_ns, sender, message.term):
            self.drop(sender, message, "a second leader in one term")
            return False
        else:
            self.sync_role(now_ns)
        return True

    # -- a leader's messages. The reply to a stale one has the current term, so that its sender steps down.

    def on_append(self, now_ns: int, sender: NodeId, message: Append) -> None:
        """Handle AppendEntries (figure 2)."""
        if message.term < self.elections.term:
            self.disk.send(sender, AppendReply(self.elections.term, 0))
        elif reason := flaw_of(message, MEMBERS):
            self.drop(sender, message, reason)
        elif self.accepts_leader(now_ns, sender, message):
            self.as_follower.on_append(sender, message)

    def on_heartbeat(self, now_ns: int, sender: NodeId, message: Heartbeat) -> None:
        """Handle a heartbeat, which is also a notice of the commit index."""
        if self.accepts_leader(now_ns, sender, message):
            self.as_follower.on_heartbeat(now_ns, sender, message)
        elif message.term < self.elections.term:
            self.disk.send(sender, HeartbeatReply(self.elections.term, message.round, 0))

    def on_install_snapshot(self, now_ns: int, sender: NodeId, message: InstallSnapshot) -> None:
        """Handle InstallSnapshot (figure 13). Chunks are addressed by cursor instead of offset."""
        if message.term < self.elections.term:
            self.disk.send(sender, SnapshotReply(self.elections.term, message.index, b""))
        elif reason := flaw_of_snapshot(message):
            self.drop(sender, message, reason)
        elif self.accepts_leader(now_ns, sender, message):
            self.as_follower.on_snapshot_chunk(now_ns, sender, message)

    # -- writes (5.3)

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Append `payload` to the log. Reject it on a non-leader, during a transfer, or under overload."""
        successor = self.as_leader.transfer.target
        if self.elections.role is not LEADER:
            self.reply(request, Refused(REASON_NOT_LEADER, "not the leader", self.elections.leader))
        elif successor:
            self.reply(request, Refused(REASON_BUSY, "a leadership transfer is in progress", successor))
        elif self.log.uncommitted_bytes and (detail := self.overload_reason(payload)):
            self.reply(request, Refused(REASON_OVERLOADED, detail, self.node))
        else:
            self.effects.reply.append(Reply(request, Accepted(self.as_leader.append(COMMAND, payload))))

    def hasten_commit_notice(self, now_ns: int) -> None:
        self.rounds.hasten_commit_notice(now_ns)

    # -- reads (thesis 6.4)

    def read(self, now_ns: int, request: RequestId) -> None:
        """Request an index at which a local read is linearizable (ReadIndex)."""
        if self.elections.role is LEADER:
            self.rounds.read(request, self.as_leader.can_read_under_lease(now_ns))
        elif self.elections.leader:
            self.read_index.waiting_reads.append(request)
        else:
            self.reply(request, Refused(REASON_NO_LEADER, "no leader is known"))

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
            leader = self.as_leader
            at_once = leader.is_confirmed_by({self.node, sender}) or leader.can_read_under_lease(now_ns)
            self.rounds.on_read_index(sender, message, at_once)

    # -- snapshots (7)

    def chunk_message(self, *fields: Any) -> InstallSnapshot:
        """Return the message for a chunk, given the fields that all protocols share."""
        return replace(InstallSnapshot(*fields), starts=self.committed_terms.of_whole_log())

    def snapshot_staged(self, now_ns: int) -> None:
        """Record that the node has stored a received snapshot chunk, and resume the transfer if it was
        paused.
        """
        self.incoming.on_chunk_staged(self.elections.term, self.elections.leader)

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        self.as_follower.on_snapshot_installed(index)

    def checkpoint(self) -> Sequence[Record]:
        """Return the records that start a new WAL segment: hard state, compaction point and terms."""
        hard_state = hard_state_record(self.elections.term, self.elections.vote)
        return [hard_state, *self.log.checkpoint(), *self.committed_terms.checkpoint()]

    # -- membership changes (6; thesis 4) and leadership transfer (thesis 3.10)

    def administer(self, now_ns: int, request: RequestId, operation: Any) -> None:
        """Start a membership change or leadership transfer. Only the leader accepts these."""
        self.quiescence.end(now_ns)
        leader, successor = self.elections.leader, self.as_leader.transfer.target
        if not isinstance(operation, Change | TransferLeadership):
            self.reply(request, Refused(REASON_INVALID, f"raft does not support {type(operation).__name__}"))
        elif self.elections.role is not LEADER:
            reason = REASON_NOT_LEADER if leader else REASON_NO_LEADER
            self.reply(request, Refused(reason, "not the leader", leader))
        elif successor:
            self.reply(request, Refused(REASON_BUSY, "a leadership transfer is in progress", successor))
        elif isinstance(operation, TransferLeadership):
            self.as_leader.transfer.begin(now_ns, request, operation.node, self.members)
        elif self.as_leader.change_in_progress():
            detail = CHANGE_IN_PROGRESS if self.as_leader.may_serve_reads() else LEADER_IS_NEW
            self.reply(request, Refused(REASON_BUSY, detail, self.node))
        elif (step := self.as_leader.conf_changes.begin(now_ns, request, operation)) is not None:
            self.as_leader.append_members(now_ns, step)

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """Leader only: the other voters, and the learners that are ready for promotion."""
        return self.as_leader.conf_changes.caught_up()

    @property
    def steady(self) -> bool:
        """Whether this replica leads and no membership change is in progress."""
        return self.elections.role is LEADER and not self.as_leader.change_in_progress()

    # -- introspection

    @property
    def other_history_ns(self) -> int:
        return self.elections.other_history_ns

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
            "transferee": self.as_leader.transfer.target,
            **super().status(),
        }

    def find_violation(self) -> str:
        """Describe a violated invariant of this replica, or return ""."""
        elections, log, rounds = self.elections, self.log, self.rounds
        parts = elections.find_violation() or rounds.find_violation() or self.quiescence.find_violation()
        if violation := parts or self.configurations.find_violation(log.commit, self.as_leader.first_index):
            return violation
        if elections.changed or self.soft_state != elections.soft_state():
            return f"unhandled change to {elections.soft_state()}"
        if 0 < self.incoming.installing <= log.commit:
            return f"snapshot {self.incoming.installing} is installed, but {log.commit} is applied"
        if elections.role is not LEADER:
            if not log.commit <= log.matched:
                return f"commit {log.commit} <= matched {log.matched}"
            timer_ns = min(rounds.deadline_ns, self.as_leader.read_quorum.deadline_ns)
            if timer_ns != NEVER or self.as_leader.transfer.target or self.followers.peers:
                return "a non-leader has leader state"
            return (
                "reads are in flight without a leader"
                if self.read_index.inflight and not elections.leader
                else ""
            )
        own = self.followers.progress.get(self.node)
        if own is None or own.match > log.durable:
            return "the leader's own match index exceeds its durable index"
        if not 0 < self.as_leader.first_index <= log.last or log.last_term != elections.term:
            return f"no entry has the current term: first {self.as_leader.first_index}, last {log.last}"
        return "a leader has a ReadIndex request in flight" if self.read_index.inflight else ""

    def deep_check(self) -> None:
        """Check all invariants, including those that need a scan of the log."""
        super().deep_check()
        fresh = Configurations(self.members, Recovered(applied=self.log.commit), self.log)
        if fresh.entries[1:] != self.configurations.entries[1:]:
            raise self.history.broken("the configurations differ from those in the log")
