"""Quiescence: an idle Raft group stops its heartbeats and election timers.

When all followers have the whole log and it is committed, the leader asks them in a heartbeat to quiesce. A
follower that agrees stops its election timer. Once all agree, the leader stops its heartbeats. Node-level
liveness then stands in for the heartbeats of each group. Any activity wakes a replica.

Safety is unaffected: terms, votes and commits follow the usual rules, and a quiesced leader still confirms
reads with a round unless its lease is valid. Liveness holds because some replica is always awake when needed.
A deposed or restarted leader is awake. A leader stays awake until every live follower has agreed. A node that
goes down or comes back wakes the replicas that depend on it.
"""

from comity.protocols.raft.configurations import Configurations
from comity.protocols.raft.elections import LEADER, Elections
from comity.protocols.raft.messages import Heartbeat, HeartbeatReply, Message, RequestPreVote, RequestVote
from comity.replica import NEVER, CoreContext, NodeId
from comity.replica.logged import LONG_AGO_NS, HeartbeatRounds, Replicator, next_aligned_ns


class Quiescence:
    """The quiescence state of one replica, and the rules for entering and leaving it."""

    def __init__(
        self,
        context: CoreContext,
        configurations: Configurations,
        elections: Elections,
        followers: Replicator,
        rounds: HeartbeatRounds,
    ) -> None:
        options = self.options = elections.options
        self.allowed = (
            context.silent is not None and options.quiet_ns > 0 and options.pre_vote and options.check_quorum
        )
        """Whether this group may quiesce at all."""
        self.silent_nodes = () if context.silent is None else context.silent
        """The nodes that the failure detector considers down. The node runtime updates this collection."""
        self.configurations, self.elections = configurations, elections
        self.followers, self.rounds, self.log = followers, rounds, followers.log
        self.quiesced = False
        self.agreed_nodes: set[NodeId] = set()
        """Leader only: the replicas that agreed to quiesce in the latest round."""
        self.proposal_round = 0
        """Leader only: the heartbeat round that proposed quiescence, or 0 after any activity."""
        self.last_activity_ns = LONG_AGO_NS
        """Leader only: the time of the last activity."""
        self.last_index_at_activity = 0
        """Leader only: the last log index at the time of the last activity."""

    # -- as a leader

    def decide_to_propose(self, now_ns: int) -> bool:
        """Return True if the next heartbeat should propose quiescence. Call once per heartbeat interval.

        The group must have been idle for `quiet_ns`, and every live follower must have the whole log.
        """
        log, rounds, options = self.log, self.rounds, self.options
        self.agreed_nodes.clear()
        if rounds.had_reads or log.last != self.last_index_at_activity or log.commit < log.last:
            rounds.had_reads, self.last_index_at_activity, self.last_activity_ns = False, log.last, now_ns
        idle = (
            self.allowed
            and not self.followers.backlog.size_bytes  # A later heartbeat must release it.
            and now_ns - self.last_activity_ns >= options.quiet_ns
            and all(peer.match == log.last or not self.must_agree(peer.node) for peer in self.followers.peers)
        )
        self.proposal_round = rounds.round + 1 if idle else 0
        return idle

    def on_agreement(self, node: NodeId, number: int) -> None:
        """Record that `node` quiesced in round `number`. The leader quiesces once all live followers have,
        and a quorum has confirmed the round.
        """
        rounds = self.rounds
        if self.quiesced or number != self.proposal_round:
            return
        self.agreed_nodes.add(node)
        peers = self.followers.peers
        if rounds.confirmed_round == number and all(
            peer.node in self.agreed_nodes or not self.must_agree(peer.node) for peer in peers
        ):
            self.quiesced = True
            rounds.deadline_ns = rounds.commit_deadline_ns = (
                NEVER  # The round carried the final commit index.
            )

    def must_agree(self, node: NodeId) -> bool:
        """Return True if `node` is live, so that it must agree before the leader quiesces."""
        return node not in self.silent_nodes

    # -- as a follower

    def on_proposal(self, now_ns: int, commit: int) -> bool:
        """Quiesce if our log ends at the leader's `commit` and is committed. Return True if quiesced."""
        if commit == self.log.commit == self.log.last:
            self.quiesced = self.elections.quiesced = True
            self.elections.deadline_ns = NEVER
        elif self.quiesced:
            self.end(now_ns)
        return self.quiesced

    # -- waking up

    def on_message(self, now_ns: int, sender: NodeId, message: Message) -> None:
        """Wake a quiesced replica on an incoming message.

        The exceptions are the quiescing heartbeats of this term, their replies, and vote requests that a
        follower will refuse.
        """
        elections = self.elections
        if isinstance(message, Heartbeat | HeartbeatReply):
            if not message.quiet or message.term != elections.term:
                self.end(now_ns)
        elif not isinstance(message, RequestPreVote | RequestVote) or elections.role is LEADER:
            self.end(now_ns)
        elif sender == elections.leader:
            self.end(now_ns, leader_alive=False)  # A leader that campaigns has stepped down.
        elif isinstance(message, RequestVote) and message.transfer:
            self.end(now_ns)

    def end(self, now_ns: int, leader_alive: bool = True) -> None:
        """Leave quiescence and restart the timers. `leader_alive` is False if the leader may be gone."""
        self.proposal_round = 0
        if not self.quiesced:
            return
        elections = self.elections
        self.quiesced = elections.quiesced = False
        if elections.role is LEADER:
            self.last_activity_ns = now_ns
            self.rounds.deadline_ns = next_aligned_ns(now_ns, self.options.heartbeat_ns)
            # These followers were silent by agreement, so their silence must not count as a failure.
            for peer in self.followers.peers:
                if peer.node in self.agreed_nodes and peer.node not in self.silent_nodes:
                    peer.last_contact_ns = now_ns
        elif leader_alive:
            elections.leader_contact_ns = now_ns
            elections.set_timer(now_ns)
        else:
            # Campaign no earlier than an awake follower would: the leader may hold a lease (thesis 6.4.1).
            elections.set_campaign_timer(max(now_ns, elections.leader_contact_ns + self.options.election_ns))

    def node_changed(self, now_ns: int, node: NodeId) -> None:
        """Wake up if the change in the liveness of `node` requires action from this replica.

        Waking every group for a node that was only slow would add load to a cluster that is already busy.
        """
        silent, elections = self.silent_nodes, self.elections
        if elections.role is not LEADER:
            if node == elections.leader and node in silent:
                self.end(now_ns, leader_alive=False)
        elif node not in silent:
            if node not in self.agreed_nodes:
                # The node was down when the group quiesced and may need to catch up.
                self.end(now_ns)
        elif not self.configurations.members.quorum(self.configurations.everyone() - set(silent)):
            # The quorum is lost. Run the timers again, so that CheckQuorum makes us step down.
            self.end(now_ns)

    def find_violation(self) -> str:
        """Describe a violated invariant of quiescence, or return ""."""
        elections, log = self.elections, self.log
        timer_ns = self.rounds.deadline_ns if elections.role is LEADER else elections.deadline_ns
        if self.quiesced != (timer_ns == NEVER):
            return f"quiesced is {self.quiesced}, but the timer is due at {timer_ns}"
        if self.quiesced and (not elections.leader or log.commit < log.last):
            return f"quiesced under leader {elections.leader}, with {log.commit} of {log.last} committed"
        return ""
