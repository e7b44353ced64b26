"""Elections: terms, votes and roles.

Section numbers refer to the Raft paper (5.1, 5.2, 5.4.1) or, where marked, to Ongaro's thesis (3.10, 4.2.3,
9.6).
"""

import enum
from typing import NamedTuple

from comity.protocols.raft.committed_terms import CommittedTerms
from comity.protocols.raft.configurations import Configurations
from comity.protocols.raft.messages import (
    RESPONSES,
    Message,
    PreVoteReply,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from comity.protocols.raft.options import RaftOptions
from comity.protocols.raft.records import DurableState, hard_state_record
from comity.replica import NEVER, CoreContext, IllegalTransition, NodeId, Send, within_reach
from comity.replica.logged import LONG_AGO_NS, DurableLog, IncomingSnapshot


class Role(enum.IntEnum):
    """The Raft role of a replica. A learner is a follower that does not vote."""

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
        PRE_CANDIDATE: "the election timer expired",
        CANDIDATE: "a leadership transfer, or pre-vote is off",
    },
    PRE_CANDIDATE: {
        PRE_CANDIDATE: "the campaign timed out",
        CANDIDATE: "a majority of pre-votes",
        FOLLOWER: "a leader, a higher term, or a lost vote",
    },
    CANDIDATE: {
        PRE_CANDIDATE: "the campaign timed out",
        CANDIDATE: "the election timed out, and pre-vote is off",
        LEADER: "a majority of votes",
        FOLLOWER: "a leader, a higher term, or a lost vote",
    },
    LEADER: {FOLLOWER: "a higher term, or no quorum"},
}
"""The legal role changes, as {from: {to: cause}} (figure 4, plus pre-vote from thesis 9.6)."""

MAX_TERM_STEP = 1 << 16
"""The most by which a replica's first election after a restart raises the term."""


class SoftState(NamedTuple):
    """A replica's role, known leader and term."""

    role: Role
    leader: NodeId
    term: int


class Elections:
    """The election state of one replica: role, term, vote, election timer and votes received.

    `changed` is set when the role, leader or term changes, and cleared by `RaftCore.sync_role`.
    """

    def __init__(
        self,
        context: CoreContext,
        options: RaftOptions,
        durable: DurableState,
        log: DurableLog,
        configurations: Configurations,
        incoming: IncomingSnapshot,
    ) -> None:
        self.context, self.options = context, options
        self.node = context.node
        self.log, self.disk, self.history = log, log.disk, log.disk.history
        self.configurations = configurations
        self.incoming = incoming
        self.committed_terms = CommittedTerms(log, durable.starts, context.may_record_terms)
        self.role = FOLLOWER
        self.term = durable.term
        self.vote: NodeId = durable.vote
        """The node that this replica voted for in the current term, or 0."""
        self.written_hard_state = (self.term, self.vote)
        """The (term, vote) last written to the WAL. Equals the current pair between calls."""
        # The leader of the current term, or 0 if none is known.
        self.leader: NodeId = 0
        self.transferring = False
        """Whether a leadership transfer is under way and the new leader is not known yet."""
        self.changed = False
        self.leader_contact_ns = LONG_AGO_NS
        """The time of the last message from the leader. Waking from quiescence under a live leader counts as
        one. It is reset to `LONG_AGO_NS` when the leader seems to have exited or has handed over leadership.
        """
        self.last_leader: NodeId = 0
        """The latest known leader, which may be this replica, even if the term has advanced since."""
        self.max_leader_gap_ns = 0
        """The longest recent gap between messages from the leader. Decays by 1/64 per message."""
        self.quiesced = False
        """Follower only: whether the group is quiesced, so node liveness stands in for heartbeats."""
        self.timeout_rng = context.stream("raft.election")
        self.may_repeat_term = context.may_be_old_copy
        """Whether this replica may have forgotten terms, and has yet to campaign since its start."""
        self.timeout_ns = self.random_timeout()
        """The current randomly drawn election timeout."""
        self.deadline_ns = NEVER
        """The election deadline, or `NEVER` while leading or quiesced. Heartbeats do not move it; `on_timer`
        extends it when it expires.
        """
        self.campaign_count = 0
        """The number of campaigns since a leader was last known."""
        self.yielded_to_rival = False
        """Whether this replica has delayed its campaign for a rival candidate since it last knew a leader."""
        self.grace_given = False
        """Whether the election timer fired late, and the campaign was already postponed once
        because of that.
        """
        self.votes: dict[NodeId, bool] = {}
        """The answers in the current pre-vote or election, by voter: True if granted."""
        self.other_history_ns = LONG_AGO_NS
        """When a candidate last had an up-to-date log that lacked entries which are committed here."""
        self.no_votes_until_ns = LONG_AGO_NS
        """The time until which votes are refused after a restart, because a read lease may still be valid."""

    def soft_state(self) -> SoftState:
        return SoftState(self.role, self.leader, self.term)

    def leads(self, term: int) -> bool:
        """Return True if this replica is the leader of `term`. Only then does a response count (5.1)."""
        return term == self.term and self.role is LEADER

    def follows(self, sender: NodeId, term: int) -> bool:
        """Return True if `term` is the current term, and this replica follows `sender` in it (5.1)."""
        return term == self.term and sender == self.leader and self.role is FOLLOWER

    # -- timers

    def random_timeout(self) -> int:
        """Return a random election timeout. Randomization makes split votes rare (5.2)."""
        return self.timeout_rng.between(self.options.election_ns, self.options.election_max_ns)

    def on_leader_contact(self, now_ns: int) -> None:
        """Record a message from the current leader."""
        self.max_leader_gap_ns = max(
            now_ns - self.leader_contact_ns, self.max_leader_gap_ns - self.max_leader_gap_ns // 64
        )
        self.leader_contact_ns = now_ns

    def adaptive_timeout_ns(self) -> int:
        """Return the election timeout, extended if there were recently long gaps between the leader's
        messages.
        """
        return max(self.timeout_ns, min(4 * self.max_leader_gap_ns, 2 * self.options.election_max_ns))

    def set_timer(self, now_ns: int) -> None:
        """Restart the election timer with a new random timeout."""
        self.timeout_ns = self.random_timeout()
        self.deadline_ns = now_ns + self.timeout_ns

    def set_campaign_timer(self, now_ns: int) -> None:
        """Schedule another campaign soon, because there is no leader to wait for.

        The delay doubles with each attempt, to suit slow networks and disks. A new group does not back off,
        because its members are only waiting for each other to start.
        """
        doublings = min(max(self.campaign_count - 1, 0), 20) if self.term or self.log.last else 0
        base = min(self.options.campaign_ns << doublings, self.options.election_ns)
        self.deadline_ns = now_ns + self.timeout_rng.between(base, 2 * base)

    def start(self, now_ns: int, fresh: bool) -> None:
        """Start the election timer. `fresh` means that this replica started with an empty disk."""
        voters = self.configurations.members.voters
        if fresh and voters and self.node == voters[0]:
            # In a new group the lowest voter campaigns early, so that startup takes no election timeout.
            self.deadline_ns = now_ns + self.options.bootstrap_ns
        else:
            self.set_timer(now_ns)
        if voters == (self.node,) and not self.configurations.changing:
            self.campaign(now_ns)  # A sole voter wins at once.
        elif self.options.lease_reads and not fresh:
            # Before the restart we may have backed a lease, so wait one out (thesis 6.4.1).
            self.no_votes_until_ns = now_ns + self.options.election_ns

    def on_timer(self, now_ns: int) -> None:
        """Handle the election timer: campaign, unless the leader has been heard from in the meantime."""
        due_ns = self.deadline_ns
        if self.role is FOLLOWER:
            extension_ns = self.context.timeout_extension_ns() if self.leader else 0
            if extension_ns and now_ns < self.leader_contact_ns + self.timeout_ns + extension_ns:
                self.deadline_ns = now_ns + self.options.election_ns  # The extension may end sooner.
                return
            due_ns = max(due_ns, self.leader_contact_ns + self.adaptive_timeout_ns())
        late = now_ns - due_ns > self.options.campaign_ns and not self.grace_given
        if due_ns > now_ns or late:
            # A late timer means that this process was paused. Heartbeats or votes may be waiting in its
            # sockets, so allow one grace period to read them.
            self.grace_given = late
            self.deadline_ns = now_ns + self.options.campaign_ns if late else due_ns
            return
        self.grace_given = False
        if self.leader and self.node in self.configurations.members.learners and not self.incoming.installing:
            self.leader_lost(now_ns)  # A voter forgets its leader by campaigning, which a learner never does.
        self.campaign(now_ns)

    def leader_lost(self, now_ns: int) -> None:
        """Forget the leader, which seems to be gone, and schedule a campaign after a short random delay."""
        self.history.remember("leader lost", now_ns, self.leader)
        self.leader, self.changed = 0, True
        self.leader_contact_ns = LONG_AGO_NS
        if self.may_campaign():
            delay_ns = self.timeout_rng.between(self.options.hint_min_ns, self.options.hint_max_ns)
            self.deadline_ns = min(self.deadline_ns, now_ns + delay_ns)

    # -- campaigning

    def may_campaign(self) -> bool:
        """Return True if this replica is a voter and is not installing a snapshot, which blocks applying."""
        return not self.incoming.installing and self.configurations.is_voter(self.node)

    def campaign(self, now_ns: int, transfer: bool = False) -> None:
        """Start a pre-vote or an election. `transfer` means that the leader requested it."""
        if not self.may_campaign():
            self.set_timer(now_ns)
            return
        self.campaign_count += 1
        if transfer or not self.options.pre_vote:
            self.become_candidate(now_ns, transfer)
        else:
            self.become_pre_candidate(now_ns)

    def tally(self, now_ns: int) -> None:
        """Count the votes: advance on a quorum, or become a follower once a quorum is impossible."""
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
        """Return the voters of both voter sets except this replica, sorted."""
        members = self.configurations.members
        return sorted({*members.voters, *members.outgoing} - {self.node})

    # -- roles

    def become(self, now_ns: int, role: Role, leader: NodeId = 0) -> None:
        """Change role. Raises `IllegalTransition` if `TRANSITIONS` does not allow the change."""
        if role not in TRANSITIONS[self.role]:
            what = f"{self.role.name} may not become {role.name}"
            raise IllegalTransition(f"{self.history.owner}: {what}", self.history.events())
        if role is not self.role:
            self.context.note("raft.role", role=role.name, term=self.term)
        self.history.remember(role.name, now_ns, self.term)
        self.role, self.leader, self.changed = role, leader, True
        if leader:
            self.campaign_count, self.yielded_to_rival, self.transferring = 0, False, False

    def become_pre_candidate(self, now_ns: int) -> None:
        """Start a pre-vote, which changes neither term nor vote (thesis 9.6)."""
        self.become(now_ns, PRE_CANDIDATE)
        self.votes = {self.node: True}
        self.set_campaign_timer(now_ns)
        starts = self.committed_terms.of_whole_log()
        request = RequestPreVote(self.term + 1, self.log.last, self.log.last_term, starts)
        self.disk.effects.send += [Send(voter, request) for voter in self.other_voters()]
        self.tally(now_ns)

    def become_candidate(self, now_ns: int, transfer: bool = False) -> None:
        """Start an election in a new term. Our own vote counts only once it is durable."""
        self.become(now_ns, CANDIDATE)
        self.transferring = transfer
        self.enter_term(self.next_term(), self.node)
        self.may_repeat_term = False
        self.votes = {}
        if transfer:
            # There is no rival to split the vote, and an early retry would discard the votes of busy peers.
            self.set_timer(now_ns)
        else:
            self.set_campaign_timer(now_ns)
        starts = self.committed_terms.of_whole_log()
        request = RequestVote(self.term, self.log.last, self.log.last_term, transfer, starts)
        for voter in self.other_voters():
            self.disk.send_durable(voter, request)

    def next_term(self) -> int:
        """Return the term of a new election.

        If a majority was put back to old copies, the next terms were used in a history that it has forgotten.
        A random step avoids them, so that a replica that remembers that history can tell the two apart.
        """
        step = self.context.stream("raft.term").between(1, MAX_TERM_STEP) if self.may_repeat_term else 1
        return self.term + step

    def count_own_vote(self, now_ns: int) -> None:
        """Count our own vote once it is durable, so that a crash cannot make us vote twice in this term."""
        if self.node not in self.votes and self.disk.hard_state_durable():
            self.votes[self.node] = True
            self.tally(now_ns)

    def become_leader(self, now_ns: int) -> None:
        self.become(now_ns, LEADER, self.node)
        self.deadline_ns, self.last_leader = NEVER, self.node

    def become_follower(self, now_ns: int, term: int, leader: NodeId, vote: NodeId = 0) -> None:
        """Follow `leader` (0 if unknown) in `term`. If the term is new, record `vote` as our vote in it."""
        origin = self.role
        if term < self.term or (leader and origin is LEADER and term == self.term):
            raise self.history.broken(f"{origin.name} of term {self.term} cannot follow {leader} in {term}")
        self.become(now_ns, FOLLOWER, leader)
        if term > self.term:
            self.enter_term(term, vote)
        if leader or origin is LEADER:
            self.set_timer(now_ns)
        elif origin is not FOLLOWER:
            # Our campaign failed and no leader is known, so retry sooner than a full timeout.
            self.set_campaign_timer(now_ns)

    def enter_term(self, term: int, vote: NodeId) -> None:
        """Advance to `term` with `vote` (0 for none), and persist both."""
        self.term, self.vote = term, vote
        self.write_hard_state()

    def write_hard_state(self) -> None:
        """Write term and vote to the WAL. Messages that depend on them are held until the fsync."""
        self.disk.write_hard_state(hard_state_record(self.term, self.vote))
        self.written_hard_state = (self.term, self.vote)

    def accept_leader(self, now_ns: int, sender: NodeId, term: int) -> bool:
        """Follow `sender` in `term`, which must not be stale. Return False if the term has another leader.

        The sender need not be in our configuration, which may be out of date (thesis 4.1).
        """
        if term == self.term and (self.role is LEADER or self.leader not in {0, sender}):
            return False
        if term > self.term or self.leader != sender or self.role is not FOLLOWER:
            self.become_follower(now_ns, term, sender)
        self.leader_contact_ns, self.last_leader = now_ns, sender
        return True

    def reject_term_reason(self, sender: NodeId, message: Message) -> str:
        """Return why the higher term in `message` must not be adopted, or "" if it may be."""
        configurations = self.configurations
        # Requests may come from a node that joined in a configuration we have not seen (thesis 4.1).
        # Responses may not: we only send requests to members and to our leader.
        if (
            isinstance(message, RESPONSES)
            and sender != self.leader
            and sender not in configurations.everyone()
        ):
            return "an answer of a stranger"
        # Terms never decrease, so one corrupt message could use up the term space for good. A joining node
        # (no voters known) is exempt: it holds no data and has to follow its leader.
        if configurations.members.voters and not within_reach(
            message.term, self.term, self.context.wall_ms()
        ):
            return "a term ahead of time"
        return ""

    # -- voting

    def has_live_leader(self, now_ns: int) -> bool:
        """Return True if this replica believes that a leader is alive.

        A leader does if CheckQuorum is on. A follower does while quiesced, and for the minimum election
        timeout after hearing from the leader.
        """
        if self.role is LEADER:
            # Without CheckQuorum a partitioned leader never steps down, so leading proves nothing.
            return self.options.check_quorum
        return self.quiesced or now_ns - self.leader_contact_ns < self.options.election_ns

    def refuses_votes(self, now_ns: int, sender: NodeId) -> bool:
        """Return True if `sender` gets no vote now, however up to date its log is. A vote request for a
        leadership transfer is exempt.

        Leader stickiness: an election under a live leader disrupts the group (thesis 4.2.3) and could violate
        its read lease (6.4.1).
        """
        # The last leader itself may ask: by campaigning it shows that it has given up its lease.
        sticky = self.has_live_leader(now_ns) and sender != self.last_leader
        return sticky or now_ns < self.no_votes_until_ns

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Return True if a log that ends at (index, term) is at least as up to date as ours (5.4.1)."""
        return (term, index) >= (self.log.last_term, self.log.last)

    def check_candidate(self, now_ns: int, request: RequestVote | RequestPreVote) -> bool:
        """Return True if a candidate's log is up to date and of our history. Note one of another history."""
        if not self.is_up_to_date(request.last_index, request.last_term):
            return False
        if self.committed_terms.are_missing_from(request.starts):
            self.other_history_ns = now_ns
            return False
        return True

    def on_request_pre_vote(self, now_ns: int, sender: NodeId, message: RequestPreVote) -> None:
        """Tell `sender` whether it would get our vote. Changes neither term nor vote (thesis 9.6)."""
        granted = (
            self.check_candidate(now_ns, message)
            and message.term > self.term
            and not self.refuses_votes(now_ns, sender)
            and not self.wins_tie_break(sender, message)
        )
        if granted and not self.yielded_to_rival and self.role is FOLLOWER:
            # Delay our own campaign to avoid a split vote. Only once, so that a candidate that keeps failing
            # cannot keep us from campaigning.
            self.yielded_to_rival = True
            self.deadline_ns = max(self.deadline_ns, now_ns + self.options.campaign_ns)
        self.disk.send(sender, PreVoteReply(self.term, message.term, granted))

    def wins_tie_break(self, sender: NodeId, message: RequestPreVote) -> bool:
        """Return True if we are a pre-candidate with the same term and log as `sender`, and a lower node ID.

        This applies only to our first attempt, because we may be unable to win.
        """
        return (
            self.role is PRE_CANDIDATE
            and self.campaign_count <= 1
            and self.node < sender
            and message.term == self.term + 1
            and (message.last_index, message.last_term) == (self.log.last, self.log.last_term)
        )

    def on_pre_vote_reply(self, now_ns: int, sender: NodeId, message: PreVoteReply) -> None:
        """Count a pre-vote if it is for the term that we are campaigning for."""
        if self.role is PRE_CANDIDATE and message.asked == self.term + 1:
            self.votes[sender] = message.granted or self.votes.get(sender, False)
            self.tally(now_ns)

    def on_request_vote(self, now_ns: int, sender: NodeId, message: RequestVote) -> None:
        """Handle RequestVote (figure 2)."""
        barred = not message.transfer and self.refuses_votes(now_ns, sender)
        if message.term < self.term or (barred and message.term == self.term):
            self.disk.send(sender, VoteReply(self.term, False))
            return
        if barred:
            # Do not adopt the higher term, which would depose a live leader (thesis 4.2.3).
            return
        up_to_date = self.check_candidate(now_ns, message)
        if message.term > self.term:
            led = self.role is LEADER
            self.become_follower(now_ns, message.term, 0, vote=sender if up_to_date else 0)
            self.transferring = message.transfer
            if led and message.transfer and message.last_index < self.log.commit:
                # The target of an aborted transfer lacks a committed entry, so it cannot win.
                self.deadline_ns, self.leader_contact_ns = now_ns, LONG_AGO_NS
        elif up_to_date and self.vote == 0 and self.leader == 0:
            if self.role is PRE_CANDIDATE:
                self.become_follower(now_ns, self.term, 0)
            self.vote = sender
            self.write_hard_state()
        granted = up_to_date and self.vote == sender
        if granted:
            if message.transfer:
                self.leader_contact_ns = (
                    LONG_AGO_NS  # The leader that started the transfer has given up its lease.
                )
            self.set_timer(now_ns)
            self.history.remember("vote", now_ns, self.term, sender)
        self.disk.send_durable(sender, VoteReply(self.term, granted))

    def on_vote_reply(self, now_ns: int, sender: NodeId, message: VoteReply) -> None:
        """Count a vote if it belongs to the current election."""
        if self.role is CANDIDATE and message.term == self.term:
            self.votes[sender] = message.granted or self.votes.get(sender, False)
            self.tally(now_ns)

    def on_timeout_now(self, now_ns: int, sender: NodeId, message: TimeoutNow) -> None:
        """Campaign immediately, because the leader is transferring leadership to us (thesis 3.10)."""
        if message.term == self.term and sender == self.leader and self.role is FOLLOWER:
            self.campaign(now_ns, transfer=True)

    # -- introspection

    def find_violation(self) -> str:
        """Describe a violated invariant of the election state, or return ""."""
        if self.written_hard_state != (self.term, self.vote):
            return f"the stored term and vote are {self.written_hard_state}, not ({self.term}, {self.vote})"
        if self.log.last_term > self.term or (self.term == 0 and self.vote):
            return f"term {self.term} conflicts with last log term {self.log.last_term} or vote {self.vote}"
        if (self.role is LEADER) != (self.leader == self.node) or (self.deadline_ns == NEVER) != (
            self.role is LEADER or self.quiesced
        ):
            return f"role {self.role.name} conflicts with leader {self.leader} or deadline {self.deadline_ns}"
        counted = self.votes.get(self.node, False)
        if self.role in {CANDIDATE, LEADER} and (
            self.vote != self.node or (counted and not self.disk.hard_state_durable())
        ):
            return f"{self.role.name} votes for {self.vote}, or counts a vote of its own that is not durable"
        if self.role in {PRE_CANDIDATE, CANDIDATE} and self.leader:
            return "a candidate has a leader"
        if self.role is PRE_CANDIDATE and not self.options.pre_vote:
            return "the node is a pre-candidate, but pre-vote is off"
        return ""
