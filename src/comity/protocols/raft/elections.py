"""Elections: terms, votes, roles (paper 5.1, 5.2, 5.4.1; thesis 3.10, 4.2.3, 9.6)."""

from __future__ import annotations

import enum
from typing import NamedTuple

from comity.protocols.raft.configurations import Configurations
from comity.protocols.raft.messages import (
    ANSWERS,
    Message,
    PreVoteReply,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from comity.protocols.raft.options import RaftOptions
from comity.protocols.raft.records import Durable, hard_state_record
from comity.replica import NEVER, CoreContext, IllegalTransition, NodeId, Send, within_reach
from comity.replica.logged import LONG_AGO_NS, DurableLog, IncomingSnapshot


class Role(enum.IntEnum):
    """What a replica is doing. A learner is a follower without a vote."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


FOLLOWER = Role.FOLLOWER
PRE_CANDIDATE = Role.PRE_CANDIDATE
CANDIDATE = Role.CANDIDATE
LEADER = Role.LEADER

TRANSITIONS: dict[Role, dict[Role, str]] = {
    FOLLOWER: {
        FOLLOWER: "another leader or term",
        PRE_CANDIDATE: "no leader is heard",
        CANDIDATE: "the leader hands over, or there is no pre-vote",
    },
    PRE_CANDIDATE: {
        PRE_CANDIDATE: "nobody has won",
        CANDIDATE: "an election could be won",
        FOLLOWER: "a leader, a later term, or no chance",
    },
    CANDIDATE: {
        PRE_CANDIDATE: "nobody has won",
        CANDIDATE: "nobody has won, and there is no pre-vote",
        LEADER: "a majority of votes",
        FOLLOWER: "a leader, a later term, or no chance",
    },
    LEADER: {FOLLOWER: "a later term, or no majority answers"},
}
"""from -> {to: why} (figure 4, with the pre-vote of thesis 9.6). `Elections.become` refuses all others."""


class SoftState(NamedTuple):
    """Where a replica stands in its group."""

    role: Role
    leader: NodeId
    term: int


class Elections:
    """Who leads, and in which term: the roles of one replica, its vote, and the votes it is given.

    `changed` says that role, leader or term are others than the core has acted on.
    """

    def __init__(
        self,
        context: CoreContext,
        options: RaftOptions,
        durable: Durable,
        log: DurableLog,
        configurations: Configurations,
        incoming: IncomingSnapshot,
    ) -> None:
        self.context, self.options = context, options
        self.node = context.node
        self.log, self.disk, self.history = log, log.disk, log.disk.history
        self.configurations = configurations
        self.incoming = incoming
        self.role = FOLLOWER
        self.term = durable.term
        self.vote: NodeId = durable.vote
        self.written = (self.term, self.vote)
        """The term and vote written last."""
        self.leader: NodeId = 0
        self.transferring = False
        """Whether the last leader handed over on purpose, and its successor is not known yet."""
        """The leader of the term, 0 while none is known."""
        self.changed = False
        self.contact_ns = LONG_AGO_NS
        """When the leader was heard of last."""
        self.contact: NodeId = 0
        """Who that was, even if there is a later term now."""
        self.silence_ns = 0
        """The longest silence of a leader lately; it is forgotten slowly."""
        self.vouched = False
        """As a quiet follower: the leader's node lives, and so the leader does."""
        self.timeouts = context.stream("raft.election")
        self.timeout_ns = self.draw_timeout()
        self.due_ns = NEVER
        """When to campaign, unless a leader was heard of since; a heartbeat does not touch it."""
        self.attempt = 0
        """Campaigns since a leader was last known."""
        self.deferred = False
        """Whether this replica already stood back for another's campaign since then."""
        self.roused = False
        """Whether this replica woke up late and gave its leader another moment."""
        self.votes: dict[NodeId, bool] = {}
        self.bars_votes_until_ns = LONG_AGO_NS

    def standing(self) -> SoftState:
        """Role, leader and term as they are now."""
        return SoftState(self.role, self.leader, self.term)

    # -- timers

    def draw_timeout(self) -> int:
        """A new election timeout (5.2: randomised, so that split votes are rare)."""
        return self.timeouts.between(self.options.election_ns, self.options.election_max_ns)

    def heard(self, now_ns: int) -> None:
        """The leader that this replica follows has spoken again."""
        self.silence_ns = max(now_ns - self.contact_ns, self.silence_ns - self.silence_ns // 64)
        self.contact_ns = now_ns

    def patience_ns(self) -> int:
        """How long the leader may be silent: longer where it often is, for then machines are busy."""
        return max(self.timeout_ns, min(4 * self.silence_ns, 2 * self.options.election_max_ns))

    def set_timer(self, now_ns: int) -> None:
        """Campaign after a full, newly drawn timeout."""
        self.timeout_ns = self.draw_timeout()
        self.due_ns = now_ns + self.timeout_ns

    def set_campaign_timer(self, now_ns: int) -> None:
        """Campaign again soon: nobody leads, and round trips are short compared with timeouts. The wait
        doubles with each attempt, for networks and disks that are slow; but not in a new group, whose
        members only wait for one another to start."""
        doublings = min(max(self.attempt - 1, 0), 20) if self.term or self.log.last else 0
        base = min(self.options.campaign_ns << doublings, self.options.election_ns)
        self.due_ns = now_ns + self.timeouts.between(base, 2 * base)

    def start(self, now_ns: int, fresh: bool) -> None:
        """Arm the first timer. fresh: this replica's disk was empty."""
        voters = self.configurations.members.voters
        if fresh and voters and self.node == voters[0]:
            self.due_ns = now_ns + self.options.bootstrap_ns
        else:
            self.set_timer(now_ns)
        if voters == (self.node,) and not self.configurations.changing:
            self.campaign(now_ns)  # It decides alone.
        elif self.options.lease_reads and not fresh:
            # Before the crash this replica may have helped a leader to a lease (thesis 6.4.1).
            self.bars_votes_until_ns = now_ns + self.options.election_ns

    def wake(self, now_ns: int) -> None:
        """The deadline has come: campaign, unless a leader was heard of since, or may have been."""
        if self.role is FOLLOWER:
            due_ns = max(self.due_ns, self.contact_ns + self.patience_ns())
            late = now_ns - due_ns > self.options.campaign_ns and not self.roused
            if due_ns > now_ns or late:
                # Late: this process itself stood still. What was said meanwhile is read first.
                self.roused = late
                self.due_ns = now_ns + self.options.campaign_ns if late else due_ns
                return
        self.roused = False
        self.campaign(now_ns)

    def leader_lost(self, now_ns: int) -> None:
        """The leader's process is gone, so there is no use in waiting for it."""
        self.history.remember("leader lost", now_ns, self.leader)
        self.leader, self.changed = 0, True
        self.contact_ns = LONG_AGO_NS
        if self.may_campaign():
            delay_ns = self.timeouts.between(self.options.hint_min_ns, self.options.hint_max_ns)
            self.due_ns = min(self.due_ns, now_ns + delay_ns)

    # -- campaigning

    def may_campaign(self) -> bool:
        """Whether this replica votes, and its state machine is not being swapped: then it could not apply
        anything."""
        return not self.incoming.installing and self.configurations.votes(self.node)

    def campaign(self, now_ns: int, transfer: bool = False) -> None:
        """Try to become leader. transfer: the leader asked for it."""
        if not self.may_campaign():
            self.set_timer(now_ns)
            return
        self.attempt += 1
        if transfer or not self.options.pre_vote:
            self.become_candidate(now_ns, transfer)
        else:
            self.become_pre_candidate(now_ns)

    def tally(self, now_ns: int) -> None:
        """Count the votes: won, lost, or not decided."""
        members = self.configurations.members
        if members.quorum({node for node, vote in self.votes.items() if vote}):
            if self.role is PRE_CANDIDATE:
                self.become_candidate(now_ns)
            else:
                self.become_leader(now_ns)
            return
        refused = {node for node, vote in self.votes.items() if not vote}
        if not members.quorum({*members.voters, *members.outgoing} - refused):
            self.become_follower(now_ns, self.term, 0)

    def other_voters(self) -> list[NodeId]:
        """Whom to ask for votes."""
        members = self.configurations.members
        return sorted({*members.voters, *members.outgoing} - {self.node})

    # -- roles

    def become(self, now_ns: int, role: Role, leader: NodeId = 0) -> None:
        """Take another role; raises `IllegalTransition` where `TRANSITIONS` has no such step."""
        if role not in TRANSITIONS[self.role]:
            what = f"{self.role.name} may not become {role.name}"
            raise IllegalTransition(f"{self.history.owner}: {what}", self.history.events())
        if role is not self.role:
            self.context.note("raft.role", role=role.name, term=self.term)
        self.history.remember(role.name, now_ns, self.term)
        self.role, self.leader, self.changed = role, leader, True
        if leader:
            self.attempt, self.deferred, self.transferring = 0, False, False

    def become_pre_candidate(self, now_ns: int) -> None:
        """Ask whether an election could be won (thesis 9.6); term and vote stay."""
        self.become(now_ns, PRE_CANDIDATE)
        self.votes = {self.node: True}
        self.set_campaign_timer(now_ns)
        request = RequestPreVote(self.term + 1, self.log.last, self.log.last_term)
        self.disk.effects.send += [Send(voter, request) for voter in self.other_voters()]
        self.tally(now_ns)

    def become_candidate(self, now_ns: int, transfer: bool = False) -> None:
        """Start an election in a new term. The own vote counts once it is durable."""
        self.become(now_ns, CANDIDATE)
        self.transferring = transfer
        self.enter_term(self.term + 1, self.node)
        self.votes = {}
        self.set_campaign_timer(now_ns)
        request = RequestVote(self.term, self.log.last, self.log.last_term, transfer)
        for voter in self.other_voters():
            self.disk.send_durable(voter, request)

    def count_own_vote(self, now_ns: int) -> None:
        """A candidate's vote for itself counts once no crash could let it vote for another in this term."""
        if self.node not in self.votes and self.disk.hard_state_durable():
            self.votes[self.node] = True
            self.tally(now_ns)

    def become_leader(self, now_ns: int) -> None:
        """The election is won."""
        self.become(now_ns, LEADER, self.node)
        self.due_ns = NEVER

    def become_follower(self, now_ns: int, term: int, leader: NodeId, vote: NodeId = 0) -> None:
        """Follow `leader` (0: nobody yet) in `term`, having voted for `vote` in it if it is new."""
        origin = self.role
        if term < self.term or (leader and origin is LEADER and term == self.term):
            raise self.history.broken(f"{origin.name} of term {self.term} told to follow {leader} in {term}")
        self.become(now_ns, FOLLOWER, leader)
        if term > self.term:
            self.enter_term(term, vote)
        if leader or origin is LEADER:
            self.set_timer(now_ns)
        elif origin is not FOLLOWER:
            self.set_campaign_timer(now_ns)

    def enter_term(self, term: int, vote: NodeId) -> None:
        """A later term, and the vote given in it; 0 for none."""
        self.term, self.vote = term, vote
        self.write_hard_state()

    def write_hard_state(self) -> None:
        """Term and vote, durable before anything that depends on them leaves."""
        self.disk.write_hard_state(hard_state_record(self.term, self.vote))
        self.written = (self.term, self.vote)

    def accepts(self, now_ns: int, sender: NodeId, term: int) -> bool:
        """Whether the sender leads this replica in `term`, which is not stale. A leader outside the
        configuration is one too (thesis 4.1): it may be newer than what this replica knows."""
        if term == self.term and (self.role is LEADER or self.leader not in {0, sender}):
            return False
        if term > self.term or self.leader != sender or self.role is not FOLLOWER:
            self.become_follower(now_ns, term, sender)
        self.contact_ns, self.contact = now_ns, sender
        return True

    def doubt(self, sender: NodeId, message: Message) -> str:
        """Why a later term is not entered on a peer's word; empty where it is.

        Appends, heartbeats and requests for votes come from whoever may, also from nodes that joined since
        (thesis 4.1). Answers can only come from those who were asked. A node that knows no voters is joining
        and holds nothing yet: it goes wherever its leader is.
        """
        configurations = self.configurations
        if isinstance(message, ANSWERS) and sender != self.leader and sender not in configurations.everyone():
            return "an answer of a stranger"
        if configurations.members.voters and not within_reach(
            message.term, self.term, self.context.wall_ms()
        ):
            return "a term ahead of time"
        return ""

    # -- voting

    def hears_leader(self, now_ns: int) -> bool:
        """Whether this replica leads, or a leader spoke to it within the least election timeout: then an
        election would only disturb (thesis 4.2.3), and could break a lease (6.4.1)."""
        if self.role is LEADER:
            return self.options.check_quorum
        return self.vouched or now_ns - self.contact_ns < self.options.election_ns

    def bars_votes(self, now_ns: int, sender: NodeId) -> bool:
        """Whether votes are refused now, however good the candidate. The leader that was heard may ask for
        them itself: it was deposed, and its lease is over."""
        hears_it = self.hears_leader(now_ns) and sender != self.contact
        return hears_it or now_ns < self.bars_votes_until_ns

    def up_to_date(self, index: int, term: int) -> bool:
        """Whether a log that ends at (index, term) is at least as up to date as this one (5.4.1)."""
        return (term, index) >= (self.log.last_term, self.log.last)

    def on_request_pre_vote(self, now_ns: int, sender: NodeId, message: RequestPreVote) -> None:
        """Would this replica vote for the sender? Says so without changing anything durable."""
        granted = (
            message.term > self.term
            and self.up_to_date(message.last_index, message.last_term)
            and not self.bars_votes(now_ns, sender)
            and not self.goes_first(sender, message)
        )
        if granted and not self.deferred and self.role is FOLLOWER:
            # One candidate at a time: stand back a little, once, for the one who asked first.
            self.deferred = True
            self.due_ns = max(self.due_ns, now_ns + self.options.campaign_ns)
        self.disk.send(sender, PreVoteReply(self.term, message.term, granted))

    def goes_first(self, sender: NodeId, message: RequestPreVote) -> bool:
        """Of two with equal logs who ask at the same time the lower number goes first, in their first
        attempt only: it may be unable to win."""
        return (
            self.role is PRE_CANDIDATE
            and self.attempt <= 1
            and self.node < sender
            and message.term == self.term + 1
            and (message.last_index, message.last_term) == (self.log.last, self.log.last_term)
        )

    def on_pre_vote_reply(self, now_ns: int, sender: NodeId, message: PreVoteReply) -> None:
        """Count it, if it was asked for."""
        if self.role is PRE_CANDIDATE and message.asked == self.term + 1:
            self.votes[sender] = message.granted or self.votes.get(sender, False)
            self.tally(now_ns)

    def on_request_vote(self, now_ns: int, sender: NodeId, message: RequestVote) -> None:
        """RequestVote RPC, receiver implementation (figure 2)."""
        barred = not message.transfer and self.bars_votes(now_ns, sender)
        if message.term < self.term or (barred and message.term == self.term):
            self.disk.send(sender, VoteReply(self.term, False))
            return
        if barred:
            return
        up_to_date = self.up_to_date(message.last_index, message.last_term)
        if message.term > self.term:
            self.become_follower(now_ns, message.term, 0, vote=sender if up_to_date else 0)
            self.transferring = message.transfer
        elif up_to_date and self.vote == 0 and self.leader == 0:
            if self.role is PRE_CANDIDATE:
                self.become_follower(now_ns, self.term, 0)
            self.vote = sender
            self.write_hard_state()
        granted = up_to_date and self.vote == sender
        if granted:
            if message.transfer:
                self.contact_ns = LONG_AGO_NS  # The leader that asked for it has given up its lease.
            self.set_timer(now_ns)
            self.history.remember("vote", now_ns, self.term, sender)
        self.disk.send_durable(sender, VoteReply(self.term, granted))

    def on_vote_reply(self, now_ns: int, sender: NodeId, message: VoteReply) -> None:
        """Count it, if it is of this election."""
        if self.role is CANDIDATE and message.term == self.term:
            self.votes[sender] = message.granted or self.votes.get(sender, False)
            self.tally(now_ns)

    def on_timeout_now(self, now_ns: int, sender: NodeId, message: TimeoutNow) -> None:
        """The leader hands over (thesis 3.10)."""
        if message.term == self.term and sender == self.leader and self.role is FOLLOWER:
            self.campaign(now_ns, transfer=True)

    # -- looking inside

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if self.written != (self.term, self.vote):
            return f"term and vote {self.written} were written, not ({self.term}, {self.vote})"
        if self.log.last_term > self.term or (self.term == 0 and self.vote):
            return f"last term {self.log.last_term}, vote {self.vote} in term {self.term}"
        if (self.role is LEADER) != (self.leader == self.node) or (self.due_ns == NEVER) != (
            self.role is LEADER or self.vouched
        ):
            return f"{self.role.name} follows {self.leader} and campaigns at {self.due_ns}"
        counted = self.votes.get(self.node, False)
        if self.role in {CANDIDATE, LEADER} and (
            self.vote != self.node or (counted and not self.disk.hard_state_durable())
        ):
            return f"{self.role.name} votes for {self.vote}, or counts a vote of its own that is not durable"
        if self.role in {PRE_CANDIDATE, CANDIDATE} and self.leader:
            return "a candidate that follows"
        if self.role is PRE_CANDIDATE and not self.options.pre_vote:
            return "a pre-candidate without pre-vote"
        return ""
