"""Quiet groups: where nothing happens, nobody speaks and nobody waits to be spoken to.

A leader whose followers have everything, and know that it is committed, asks them in a heartbeat to be quiet.
A follower that agrees stops its election timer; once all have agreed, the leader stops its heartbeats. From
then on the hosts vouch for one another: nodes give signs of life, not groups. Whatever happens to a quiet
replica wakes it, and it is as it was.

Safety does not depend on this: terms, votes and commits are as ever, and a quiet leader answers reads after a
round, unless its last lease is still in force. Progress does, and somebody is always awake to see to it: a
leader that is deposed, or starts again, is awake, and follows or campaigns; a leader stays awake while a node
that works has not answered it; and a node that falls silent, or is heard of again, wakes those that need it.
"""

from __future__ import annotations

from comity.protocols.raft.configurations import Configurations
from comity.protocols.raft.elections import LEADER, Elections
from comity.protocols.raft.messages import Heartbeat, HeartbeatReply, Message, RequestPreVote, RequestVote
from comity.replica import NEVER, CoreContext, NodeId
from comity.replica.logged import LONG_AGO_NS, HeartbeatRounds, Replicator, next_on_grid


class Quiescence:
    """Whether one replica is quiet, and what makes it so."""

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
        self.silent = () if context.silent is None else context.silent
        self.configurations, self.elections = configurations, elections
        self.followers, self.rounds, self.log = followers, rounds, followers.log
        self.on = False
        self.agreed: set[NodeId] = set()
        """As a leader: the followers that have agreed in the last round."""
        self.round = 0
        """As a leader: the round that asked for quiet, 0 once anything has happened since."""
        self.busy_ns = LONG_AGO_NS
        """As a leader: when there was something to do last."""
        self.last = 0
        """Where the log ended then."""

    # -- as a leader

    def proposed(self, now_ns: int) -> bool:
        """On the heartbeat grid: whether followers are asked to be quiet, as there was nothing to do for a
        while, and they have everything."""
        log, rounds, options = self.log, self.rounds, self.options
        self.agreed.clear()
        if rounds.used or log.last != self.last or log.commit < log.last:
            rounds.used, self.last, self.busy_ns = False, log.last, now_ns
        idle = (
            self.allowed
            and now_ns - self.busy_ns >= options.quiet_ns
            and all(peer.match == log.last or not self.needs(peer.node) for peer in self.followers.peers)
        )
        self.round = rounds.round + 1 if idle else 0
        return idle

    def agrees(self, node: NodeId, number: int) -> None:
        """A follower is quiet since that round. The leader is, when all are that it needs."""
        rounds = self.rounds
        if self.on or number != self.round:
            return
        self.agreed.add(node)
        peers = self.followers.peers
        if rounds.confirmed == number and all(
            peer.node in self.agreed or not self.needs(peer.node) for peer in peers
        ):
            self.on = True
            rounds.due_ns = rounds.commit_due_ns = NEVER  # The round told everybody what is committed.

    def needs(self, node: NodeId) -> bool:
        """Whether a follower has to agree: a node that is silent is not waited for."""
        return node not in self.silent

    # -- as a follower

    def follow(self, now_ns: int, commit: int) -> bool:
        """The leader asks for quiet, and has committed so much: whether this replica has all of it."""
        if commit == self.log.commit == self.log.last:
            self.on = self.elections.vouched = True
            self.elections.due_ns = NEVER
        elif self.on:
            self.end(now_ns)
        return self.on

    # -- the end of it

    def heard(self, now_ns: int, sender: NodeId, message: Message) -> None:
        """A message for a quiet replica wakes it, unless it is of this very quiet, or asks a follower for a
        vote that it will not give."""
        elections = self.elections
        if isinstance(message, Heartbeat | HeartbeatReply):
            if not message.quiet or message.term != elections.term:
                self.end(now_ns)
        elif not isinstance(message, RequestPreVote | RequestVote) or elections.role is LEADER:
            self.end(now_ns)
        elif sender == elections.leader:
            self.end(now_ns, vouched=False)  # It leads no more.
        elif isinstance(message, RequestVote) and message.transfer:
            self.end(now_ns)

    def end(self, now_ns: int, vouched: bool = True) -> None:
        """Be as before. vouched: whether the leader is still known to live."""
        self.round = 0
        if not self.on:
            return
        elections = self.elections
        self.on = elections.vouched = False
        if elections.role is LEADER:
            self.busy_ns = now_ns
            self.rounds.due_ns = next_on_grid(now_ns, self.options.heartbeat_ns)
            for peer in self.followers.peers:
                if peer.node in self.agreed and peer.node not in self.silent:
                    peer.heard_ns = now_ns
        elif vouched:
            elections.contact_ns = now_ns
            elections.set_timer(now_ns)
        else:
            # Not before a follower that is awake would: its leader may have a lease (thesis 6.4.1).
            elections.set_campaign_timer(max(now_ns, elections.contact_ns + self.options.election_ns))

    def node_changed(self, now_ns: int, node: NodeId) -> None:
        """A node has fallen silent, or is heard of again. Only those wake that have to do something: all at
        once, for a node that was merely slow, would make a busy cluster busier."""
        silent, elections = self.silent, self.elections
        if elections.role is not LEADER:
            if node == elections.leader and node in silent:
                self.end(now_ns, vouched=False)
        elif node not in silent:
            if node not in self.agreed:
                self.end(now_ns)
        elif not self.configurations.members.quorum(self.configurations.everyone() - set(silent)):
            self.end(now_ns)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        elections, log = self.elections, self.log
        timer_ns = self.rounds.due_ns if elections.role is LEADER else elections.due_ns
        if self.on != (timer_ns == NEVER):
            return f"quiet {self.on}, but the timer is due at {timer_ns}"
        if self.on and (not elections.leader or log.commit < log.last):
            return f"quiet under {elections.leader or 'nobody'}, with {log.commit} of {log.last} committed"
        return ""
