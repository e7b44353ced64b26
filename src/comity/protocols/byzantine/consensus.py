"""Tendermint's rounds of voting, which decide one block at each height.

"Line N" refers to algorithm 1 of Buchman, Kwon & Milosevic (2018).
"""

from collections import deque
from typing import Literal

import msgspec

from comity.protocols.byzantine import messages, signatures
from comity.protocols.byzantine.block_store import charter_after
from comity.protocols.byzantine.catch_up import CatchUp, ConsensusMessage
from comity.protocols.byzantine.charter import amended
from comity.protocols.byzantine.height import Height
from comity.protocols.byzantine.mempool import Mempool
from comity.protocols.byzantine.messages import (
    NIL,
    PRECOMMIT,
    PREVOTE,
    PROPOSE,
    Certificate,
    DoubleVote,
    Proposal,
    Vote,
    has_valid_signature,
    new_block,
)
from comity.protocols.byzantine.options import ByzantineOptions
from comity.protocols.byzantine.roster import Roster
from comity.protocols.byzantine.signatures import digest_of
from comity.replica import NEVER, NodeId


class Consensus:
    """Proposes, prevotes and precommits, and counts the votes of peers, until `height` has a decision."""

    def __init__(
        self, height: Height, roster: Roster, mempool: Mempool, catch_up: CatchUp, options: ByzantineOptions
    ) -> None:
        self.roster, self.mempool, self.catch_up, self.options = roster, mempool, catch_up, options
        self.context, self.node, self.block_store = roster.context, roster.node, roster.block_store
        self.height = height
        """The consensus state of the height being decided."""
        self.unsynced_votes: deque[tuple[int, Vote]] = deque()
        """Our own votes that await fsync, each with the number of WAL records that must be durable before it
        is counted.
        """
        self.suspected: set[NodeId] = set()
        """The peers that missed a proposal or exited, and have not voted since. In rounds 0 to f, this
        replica does not wait for their proposals.
        """
        self.step_began_ns = 0
        """When the timer of the current step was started."""
        self.dropped = 0
        """The number of peer messages dropped as invalid."""
        self.dirty = True
        """Whether an input since the end of the last turn may have enabled a consensus rule."""
        self.retries_since_vote = 0
        """How often the retry timer has fired since this replica last voted or began a height."""

    # -- the rules

    def apply_next_rule(self, now_ns: int) -> bool:
        """Apply one enabled rule of the current height. Return False if there is none."""
        height, certificate = self.height, self.height.latest_prevote_certificate
        # A height starts only when there is something to decide.
        has_started = height.latest_step_by_voter or height.own_messages or self.mempool
        if not self.roster.is_voter or not has_started:
            return False
        if (later := height.honest_round()) > height.round:
            self.begin_round(later)
        elif height.step == PROPOSE:
            return self.prevote(now_ns)
        elif height.step == PREVOTE and certificate is not None and certificate.round == height.round:
            height.lock(certificate)  # Line 36.
            self.block_store.record_vote(certificate)
            self.vote(PRECOMMIT, digest_of(certificate.block))
        elif not (
            height.has_nil_quorum()
            or (height.has_any_quorum() and self.step_timed_out(now_ns, self.options.vote_ns))
        ):
            return False
        elif height.step == PREVOTE:
            self.vote(PRECOMMIT, NIL)  # Lines 44 and 61.
        else:
            self.begin_round(height.round + 1)  # Line 65.
        return True

    def begin_round(self, round_: int) -> None:
        """Enter a new round (line 11)."""
        self.height.enter_round(round_)
        self.broadcast_prevote_certificate()

    def prevote(self, now_ns: int) -> bool:
        """Propose or prevote for the current round if possible (lines 14 to 33, 57). Return True if
        we voted.
        """
        height, charter = self.height, self.roster.charter
        proposer, proposal = charter.proposer(height.number, height.round), height.proposals.get(height.round)
        if proposer == self.node:
            valid = height.latest_prevote_certificate
            block = valid.block if valid else messages.encode(self.build_block())
            self.vote(PREVOTE, digest_of(block), block)
        elif proposal is not None and height.lock_allows(digest := proposal.vote.block):
            is_valid = digest in height.prevote_round_by_block or self.is_valid_block(proposal.block)
            self.vote(PREVOTE, digest if is_valid else NIL)
        # Skip the timeout in early rounds only, in case the proposer is merely slow.
        elif proposal is None and proposer in self.suspected and height.round <= charter.max_faulty:
            self.vote(PREVOTE, NIL)
        elif self.step_timed_out(now_ns, self.options.propose_ns) and not self.prolong_for_block(now_ns):
            self.suspected.add(proposer)
            self.vote(PREVOTE, NIL)
        else:
            return False
        return True

    def prolong_for_block(self, now_ns: int) -> bool:
        """Prolong the step, and return True, while a large message is arriving or this replica's own requests
        may be travelling. The size of the waiting requests limits what a faulty peer gains by being slow.
        """
        waited_ns, peers = now_ns - self.step_began_ns, self.roster.peers
        if waited_ns >= self.mempool.transfer_ns():
            return False
        if not (self.mempool.queues.get(self.node) or any(map(self.context.is_arriving, peers))):
            return False
        self.height.deadline_ns = now_ns + self.options.retry_ns
        return True

    def step_timed_out(self, now_ns: int, first_ns: int) -> bool:
        """Return True if the current step has timed out. The first call in a step starts the timer.

        `first_ns` is the timeout in round 0. Each later round adds half of it.
        """
        height = self.height
        if height.deadline_ns == NEVER:
            self.step_began_ns = now_ns
            height.deadline_ns = now_ns + first_ns + height.round * first_ns // 2
        return now_ns >= height.deadline_ns

    def broadcast_prevote_certificate(self) -> None:
        """Broadcast the latest prevote certificate that we know of.

        A Byzantine voter may have let only one replica see a quorum and lock. Unless the others see that
        quorum too, they never propose a block that the locked replica can vote for.
        """
        if self.height.latest_prevote_certificate is not None:
            self.roster.broadcast(self.height.latest_prevote_certificate)

    def vote(self, step: Literal[1, 2], digest: bytes, block: bytes = b"") -> None:
        """Sign a vote for the block `digest`, and broadcast it once it is durable.

        If the encoded `block` is given, it is sent with the vote as this round's proposal.
        """
        height = self.height
        vote = Vote(height.number, height.round, step, digest, self.node)
        signature = signatures.sign(self.context.secret, vote.digest(self.roster.charter.vote_scope))
        vote = msgspec.structs.replace(vote, signature=signature)
        outgoing: Vote | Proposal = vote
        if block:
            outgoing = Proposal(vote, block)
            height.add_proposal(outgoing)
        height.step, height.deadline_ns = step, NEVER
        height.own_messages = [*height.own_messages[-1:], outgoing]
        self.block_store.record_vote(vote)
        self.unsynced_votes.append((self.block_store.record_count, vote))
        self.roster.broadcast_durable(outgoing)
        self.retries_since_vote = 0

    def persisted(self, records: int) -> None:
        """Count our own votes among the first `records` WAL records, which are now durable."""
        while self.unsynced_votes and self.unsynced_votes[0][0] <= records:
            if (vote := self.unsynced_votes.popleft()[1]).height == self.height.number:
                self.height.count_vote(vote)
                self.dirty = True

    # -- blocks: the paper's getValue() and valid(v)

    def build_block(self) -> messages.Block:
        """Return a new block to propose. An amendment that raises the format gets a block of its own.

        Each replica proposes such a block only once, because it fails as long as too few support the format.
        """
        requests = self.mempool.select_block_requests()
        for request in requests:
            if request.kind == messages.AMENDMENT:
                following = amended(self.roster.charter, request.payload)
                if following.format != self.roster.charter.format and self.roster.can_read(following):
                    self.mempool.remove([request.digest(self.roster.keyspace_id)])
                    return new_block(0, [request], following.format)
        return new_block(self.context.wall_ms(), requests, self.roster.charter.format)

    def is_valid_block(self, data: bytes) -> bool:
        """Return True if the block's time, size and format are in range, and its requests are authorized and
        signed.

        This is the paper's valid(v).
        """
        block, charter, keyspace_id = messages.read_block(data), self.roster.charter, self.roster.keyspace_id
        return (
            block is not None
            and self.has_valid_format(block)
            and block.stamp_ms <= self.context.wall_ms() + self.options.ahead_ms
            and sum([len(request.payload) for request in block.requests]) <= self.options.block_bytes
            and all(self.mempool.is_valid(charter, each.digest(keyspace_id), each) for each in block.requests)
        )

    def has_valid_format(self, block: messages.Block) -> bool:
        """Return True if a block is in the charter's format, or raises it to one that this node supports."""
        if block.format == self.roster.charter.format:
            return True
        following = (
            charter_after(self.roster.charter, block) if block.may_raise_format else self.roster.charter
        )
        return following.format == block.format and self.roster.can_read(following)

    # -- votes of peers

    def is_current_height(self, sender: NodeId, message: ConsensusMessage) -> bool:
        """Return True if `message` is for the current height. Messages for later heights are buffered."""
        if message.height > self.height.number:
            self.catch_up.buffer(sender, message)
        return message.height == self.height.number

    def record_validation(self, valid: bool) -> bool:
        """Record the result of validating a peer's message, and return `valid`.

        An invalid message is counted as dropped. A valid one makes the consensus rules run at the end of the
        turn.
        """
        self.dropped += not valid
        self.dirty |= valid
        return valid

    def on_vote(self, now_ns: int, sender: NodeId, vote: Vote) -> None:
        """Verify and count a prevote or precommit."""
        self.suspected.discard(sender)
        is_new = self.is_current_height(sender, vote) and self.height.is_new_vote(vote)
        if is_new and self.record_validation(has_valid_signature(self.roster.charter, vote)):
            self.count_vote(vote)

    def on_proposal(self, now_ns: int, sender: NodeId, proposal: Proposal) -> None:
        """Record a proposal if it is signed by its round's proposer, and count it as that replica's
        prevote.
        """
        vote = proposal.vote
        if self.is_current_height(sender, proposal) and self.record_validation(
            (vote.node, vote.step) == (self.roster.charter.proposer(vote.height, vote.round), PREVOTE)
            and vote.block == digest_of(proposal.block)
            and (self.height.earlier_vote(vote) == vote or has_valid_signature(self.roster.charter, vote))
        ):
            self.height.add_proposal(proposal)
            self.count_vote(vote)

    def on_certificate(self, now_ns: int, sender: NodeId, certificate: Certificate) -> None:
        """Verify and accept a quorum certificate, even if its signers sent us conflicting votes."""
        if self.is_current_height(sender, certificate) and self.record_validation(
            self.height.is_quorum(votes := certificate.votes())
        ):
            for vote in votes:
                self.count_vote(vote)
            self.height.add_certificate(certificate, votes[0].block)

    def count_vote(self, vote: Vote) -> None:
        """Count a verified vote, or report equivocation if it conflicts with an earlier one."""
        earlier = self.height.earlier_vote(vote)
        if earlier is None:
            self.height.count_vote(vote)
        elif earlier.block != vote.block:
            self.on_equivocation(DoubleVote(earlier, vote))

    def on_equivocation(self, proof: DoubleVote) -> None:
        """Store and broadcast the first valid proof of equivocation against a replica."""
        vote = proof.first
        is_new = vote.node not in self.block_store.double_votes
        if is_new and self.record_validation(proof.is_valid(self.roster.charter)):
            self.block_store.record_equivocation(proof)
            self.roster.broadcast(proof)
            self.context.note(
                "a replica has voted twice", liar=vote.node, height=vote.height, round=vote.round
            )
