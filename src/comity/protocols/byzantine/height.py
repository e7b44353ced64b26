"""The consensus state of one Tendermint height: proposals, votes and certificates."""

from comity.protocols.byzantine.charter import Charter
from comity.protocols.byzantine.messages import (
    NIL,
    PRECOMMIT,
    PREVOTE,
    PROPOSE,
    Certificate,
    Proposal,
    Vote,
    has_valid_signature,
)
from comity.protocols.byzantine.signatures import digest_of
from comity.replica import NEVER, NodeId

ROUND_WINDOW = 2
"""Votes and proposals are kept only within this many rounds of ours, to bound a Byzantine flood."""


class Height:
    """A replica's consensus state for the height being decided. Callers verify the votes that they add."""

    def __init__(self, number: int, charter: Charter) -> None:
        self.number = number
        self.charter = charter
        self.quorum = charter.quorum
        self.round = 0
        self.step = PROPOSE
        """The last step in which this replica voted in this round, or PROPOSE if it has not voted."""
        self.deadline_ns = NEVER
        """The timeout of the current step, or NEVER if it is not running."""
        self.locked_certificate: Certificate | None = None
        """The prevote certificate behind our last precommit of a block: lockedValue and lockedRound."""
        self.latest_prevote_certificate: Certificate | None = None
        """The latest known prevote certificate: validValue and validRound."""
        self.decision: Certificate | None = None
        """The commit certificate for this height, once one is known."""
        self.prevote_round_by_block: dict[bytes, int] = {}
        """For each block digest, the latest round in which a quorum prevoted for it."""
        self.proposals: dict[int, Proposal] = {}
        """The proposals, by round."""
        self.votes: dict[tuple[int, int], dict[NodeId, Vote]] = {}
        """The votes, by (round, step) and then by voter."""
        self.latest_step_by_voter: dict[NodeId, tuple[int, int]] = {}
        """The latest (round, step) in which each replica has voted."""
        self.own_messages: list[Vote | Proposal] = []
        """This replica's last two votes or proposals, kept for retransmission."""

    def enter_round(self, round_: int) -> None:
        """Move to a later round, and discard the votes and proposals of distant rounds."""
        self.round, self.step, self.deadline_ns = round_, PROPOSE, NEVER
        self.votes = {key: votes for key, votes in self.votes.items() if self.is_round_in_window(key[0])}
        self.proposals = {at: each for at, each in self.proposals.items() if self.is_round_in_window(at)}

    def is_round_in_window(self, round_: int) -> bool:
        """Return True if `round_` is close enough to the current round for its messages to be kept."""
        return abs(round_ - self.round) <= ROUND_WINDOW

    def earlier_vote(self, vote: Vote) -> Vote | None:
        """Return the vote already counted for the same replica, round and step, or None."""
        return self.votes.get((vote.round, vote.step), {}).get(vote.node)

    def is_new_vote(self, vote: Vote) -> bool:
        """Return True if `vote` could add information, so that its signature is worth verifying."""
        if earlier := self.earlier_vote(vote):
            return earlier.block != vote.block
        return vote.step == PRECOMMIT or self.prevote_round_by_block.get(vote.block) != vote.round

    def count_vote(self, vote: Vote) -> None:
        """Count a vote, unless its replica has already voted in that round and step."""
        # Track every voter's progress, but keep the votes of nearby rounds only.
        self.latest_step_by_voter[vote.node] = max(
            self.latest_step_by_voter.get(vote.node, (0, 0)), (vote.round, vote.step)
        )
        if self.is_round_in_window(vote.round):
            self.votes.setdefault((vote.round, vote.step), {}).setdefault(vote.node, vote)
            self.certify(vote.round, vote.step)

    def add_proposal(self, proposal: Proposal) -> None:
        """Record a round's first proposal, and check whether earlier votes already certify it."""
        round_ = proposal.vote.round
        if self.is_round_in_window(round_) and round_ not in self.proposals:
            self.proposals[round_] = proposal
            self.certify(round_, PREVOTE)
            self.certify(round_, PRECOMMIT)

    def votes_for(self, round_: int, step: int, block: bytes) -> list[Vote]:
        """Return the votes for digest `block`, which may be `NIL`, in a round and step."""
        return [vote for vote in self.votes.get((round_, step), {}).values() if vote.block == block]

    def certify(self, round_: int, step: int) -> None:
        """Build a certificate if a quorum has voted for the round's proposal in `step`."""
        proposal = self.proposals.get(round_)
        if (
            proposal is not None
            and len(votes := self.votes_for(round_, step, proposal.vote.block)) >= self.quorum
        ):
            signed = [(vote.node, vote.signature) for vote in votes]
            certificate = Certificate(self.number, round_, votes[0].step, proposal.block, signed)
            self.add_certificate(certificate, proposal.vote.block)

    def add_certificate(self, certificate: Certificate, block: bytes) -> None:
        """Record a certificate for the digest `block`.

        Precommits decide the height. Prevotes replace the paper's validValue if their round is later.
        """
        if certificate.step == PRECOMMIT:
            self.decision = certificate
            return
        self.prevote_round_by_block[block] = max(certificate.round, self.prevote_round_by_block.get(block, 0))
        if (
            self.latest_prevote_certificate is None
            or certificate.round > self.latest_prevote_certificate.round
        ):
            self.latest_prevote_certificate = certificate

    def is_quorum(self, votes: list[Vote]) -> bool:
        """Return True if `votes` are validly signed by a quorum of distinct replicas."""
        return len({vote.node for vote in votes}) == len(votes) >= self.quorum and all(
            self.earlier_vote(vote) == vote or has_valid_signature(self.charter, vote) for vote in votes
        )

    def lock(self, certificate: Certificate) -> None:
        """Lock on the block of a prevote certificate, before precommitting it."""
        self.locked_certificate = certificate
        self.add_certificate(certificate, digest_of(certificate.block))

    def lock_allows(self, block: bytes) -> bool:
        """Return True if our lock permits a prevote for the digest `block` (lines 23 and 29 of the
        algorithm).

        It does if we hold no lock, or if a quorum prevoted for the block in or after the locked round.
        """
        return (
            self.locked_certificate is None
            or self.prevote_round_by_block.get(block, -1) >= self.locked_certificate.round
        )

    def has_nil_quorum(self) -> bool:
        """Return True if a quorum has voted nil in the current step."""
        return len(self.votes_for(self.round, self.step, NIL)) >= self.quorum

    def has_any_quorum(self) -> bool:
        """Return True if a quorum of replicas has voted, for any block or nil, in the current step or a later
        one.
        """
        here = self.round, self.step
        return sum([reached >= here for reached in self.latest_step_by_voter.values()]) >= self.quorum

    def honest_round(self) -> int:
        """Return the latest round that f+1 replicas, and thus at least one honest replica, have reached."""
        rounds = sorted([round_ for round_, _ in self.latest_step_by_voter.values()], reverse=True)
        max_faulty = self.charter.max_faulty
        return rounds[max_faulty] if len(rounds) > max_faulty else 0
