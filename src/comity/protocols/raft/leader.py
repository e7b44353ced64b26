"""The rules of a Raft leader: replication, commitment, heartbeat rounds, reads and membership changes."""

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from comity.protocols.raft.conf_change import ConfChanges
from comity.protocols.raft.configurations import describe, leave_joint
from comity.protocols.raft.elections import Elections
from comity.protocols.raft.messages import AppendReply, HeartbeatReply, SnapshotReply, TimeoutNow
from comity.protocols.raft.quiescence import Quiescence
from comity.protocols.raft.read_quorum import FALLBACK_NS, ReadQuorum
from comity.protocols.raft.transfer import LeadershipTransfer
from comity.replica import (
    NEVER,
    REASON_NO_LEADER,
    Done,
    Members,
    NodeId,
    Refused,
    Reply,
    Unknown,
    encode_members,
)
from comity.replica.logged import MEMBERS, NOOP, REPLICATE, Entry, HeartbeatRounds, Progress, next_aligned_ns

_match_of, _round_of = attrgetter("match"), attrgetter("round")


class RaftLeader:
    """What a replica does while it leads. `drop` counts and logs an invalid message."""

    def __init__(
        self,
        elections: Elections,
        rounds: HeartbeatRounds,
        quiescence: Quiescence,
        drop: Callable[[NodeId, Any, str], None],
    ) -> None:
        self.elections, self.rounds, self.quiescence, self.drop = elections, rounds, quiescence, drop
        self.context, self.node, self.options = elections.context, elections.node, elections.options
        self.configurations, self.followers = elections.configurations, rounds.followers
        self.log, self.disk = rounds.log, rounds.disk
        self.read_quorum = ReadQuorum(rounds)
        self.conf_changes = ConfChanges(self.options, self.configurations, self.followers)
        self.transfer = LeadershipTransfer(self.followers, self.options.election_ns)
        self.first_index = 0
        """The index of the no-op that began this term, or 0 while this replica does not lead."""
        self.conf_change_pending = False
        """Whether a membership change may need further steps when the commit index advances."""

    def begin(self, now_ns: int) -> None:
        """Initialize leader state and append the no-op that commits earlier terms' entries (5.4.2; 6.4)."""
        self.followers.term = self.elections.term
        self.update_followers(now_ns)
        self.rounds.begin(now_ns)
        self.conf_change_pending = True  # The previous leader may have left a change unfinished.
        self.first_index = self.append(NOOP, b"")

    def end(self, successor: NodeId) -> None:
        """Clear leader state and fail the pending reads and administrative requests."""
        self.transfer.end(successor)
        # The outcome is unknown: the next leader either completes the change or overwrites it.
        self.conf_changes.reply(Unknown("leadership was lost during the request"))
        self.rounds.reject_peer_reads()
        for request in self.rounds.drain():
            self.disk.effects.reply.append(Reply(request, Refused(REASON_NO_LEADER, "leadership was lost")))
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

    def wake(self, now_ns: int) -> None:
        """Handle the timers that have expired."""
        if now_ns >= self.rounds.deadline_ns:
            self.tick(now_ns)
        if now_ns >= self.read_quorum.deadline_ns:
            self.start_round(now_ns)
        if now_ns >= self.transfer.deadline_ns:
            self.transfer.abort()
        if now_ns >= self.rounds.commit_deadline_ns:
            self.followers.has_pending_sends = True

    def end_turn(self, now_ns: int) -> None:
        """Start a heartbeat round for waiting reads if they need one, and send new entries and the commit
        index.
        """
        if self.quiescence.proposal_round or self.quiescence.quiesced:
            self.quiescence.end(now_ns)
        if self.transfer.target:
            self.transfer.advance(now_ns)
        self.followers.has_pending_sends = False
        self.start_read_round(now_ns)
        self.followers.replicate(now_ns, self.log.last)
        self.rounds.announce_commit(now_ns, self.options.eager_commit)

    # -- the log (5.3)

    def append(self, kind: int, payload: bytes) -> int:
        """Append an entry of the current term and return its index.

        It is replicated at the end of the turn, in parallel with the local write (thesis 10.2.1).
        """
        self.log.write([Entry(self.elections.term, kind, payload)])
        self.followers.has_pending_sends = True
        return self.log.last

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

    def on_snapshot_reply(self, now_ns: int, sender: NodeId, message: SnapshotReply) -> None:
        """Continue a snapshot transfer from the cursor that the follower requests."""
        if peer := self.responder_progress(now_ns, sender, message, 0):
            self.followers.on_snapshot_reply(now_ns, peer, message)

    def responder_progress(self, now_ns: int, sender: NodeId, message: Any, index: int) -> Progress | None:
        """Return the progress of a response's sender and record the contact, or None to ignore the response.

        `index` is the highest log index that the response refers to.
        """
        if not self.elections.leads(message.term):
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

    def committable_index(self) -> int:
        """The commit rule: return the index to which the commit index may advance, or 0 if it must stay."""
        self.followers.progress[self.node].match = self.own_match()
        index = self.quorum_match()
        return index if index > self.log.commit and self.may_commit(index) else 0

    def advance_commit(self, now_ns: int) -> None:
        """Commit the log, and any configurations in it, as far as the commit rule allows."""
        if index := self.committable_index():
            self.log.commit_to(index)
            self.configurations.commit_to(index)
            self.followers.has_pending_sends = True
            if self.conf_change_pending:
                self.advance_conf_change(now_ns)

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
        self.start_round(now_ns, self.quiescence.decide_to_propose(now_ns))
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

    def on_heartbeat_reply(self, now_ns: int, sender: NodeId, message: HeartbeatReply) -> None:
        """Count a follower's acknowledgement of a heartbeat round."""
        # A reply to a round that was never started is dropped, by giving it an index beyond the log.
        possible = message.round <= self.rounds.round
        peer = self.responder_progress(now_ns, sender, message, message.received if possible else NEVER)
        if peer is None:
            if possible and self.elections.leads(message.term):
                self.keep_probing(now_ns, sender)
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
                        self.read_quorum.select(now_ns, self.configurations.members)
        if message.quiet:
            self.quiescence.on_agreement(sender, message.round)

    def keep_probing(self, now_ns: int, node: NodeId) -> None:
        """Count a follower that reports more than our log as alive. It has another history, and learns that
        only from an Append.
        """
        if (peer := self.followers.progress.get(node)) is not None:
            peer.last_contact_ns = now_ns

    # -- reads (thesis 6.4)

    def start_read_round(self, now_ns: int) -> None:
        """Start the heartbeat round that confirms the waiting reads, if there are any and they may begin."""
        rounds, read_quorum = self.rounds, self.read_quorum
        if not (rounds.needs_read_round and self.may_serve_reads()):
            return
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

    def is_confirmed_by(self, nodes: set[NodeId] | frozenset[NodeId]) -> bool:
        """Return True if reads need no heartbeat round once `nodes` were in this term after they began.

        A ReadIndex request shows that of its sender, as a heartbeat's reply would. If the nodes are a quorum,
        no later leader had been elected by then.
        """
        return self.configurations.members.quorum(nodes) and self.may_serve_reads()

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

    # -- membership changes (6; thesis 4)

    def change_in_progress(self) -> bool:
        """Return True if a new membership change has to wait.

        Only one change runs at a time. Until an entry of this term commits, an earlier leader's change may
        still be committed or overwritten.
        """
        return self.configurations.changing or not self.may_serve_reads()

    def append_members(self, now_ns: int, members: Members) -> None:
        """Append a configuration entry, which takes effect immediately (thesis 4.1)."""
        self.configurations.append(self.append(MEMBERS, encode_members(members)), members)
        self.disk.history.remember("members", members.voters, members.outgoing, members.learners)
        self.conf_change_pending = True
        self.update_followers(now_ns)

    def advance_conf_change(self, now_ns: int) -> None:
        """Once the latest configuration is committed, leave it if it is joint, or else finish the change."""
        members, commit = self.configurations.members, self.configurations.entries[-1][0]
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
        term, successor = self.elections.term, self.transfer.best_target(now_ns, self.configurations.members)
        self.rounds.send_commit(self.followers.peers)
        if successor is not None:  # Any entries it lacks were sent before this message.
            self.disk.send(successor.node, TimeoutNow(term))
        self.elections.become_follower(now_ns, term, 0)
        self.elections.transferring = successor is not None
