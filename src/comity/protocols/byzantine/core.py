"""The Tendermint state machine of one replica.

"Line N" refers to algorithm 1 of Buchman, Kwon & Milosevic (2018).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import msgspec

from comity.protocols.byzantine import messages, signatures
from comity.protocols.byzantine.block_store import Base, BlockStore, charter_after
from comity.protocols.byzantine.catch_up import CatchUp, ConsensusMessage
from comity.protocols.byzantine.charter import Charter, amended, read_charters
from comity.protocols.byzantine.height import Height
from comity.protocols.byzantine.mempool import Mempool, is_allowed
from comity.protocols.byzantine.messages import (
    NIL,
    PRECOMMIT,
    PREVOTE,
    PROPOSE,
    Certificate,
    DoubleVote,
    Proposal,
    Request,
    Vote,
    has_valid_signature,
    new_block,
)
from comity.protocols.byzantine.options import ByzantineOptions
from comity.protocols.byzantine.signatures import digest_of
from comity.protocols.byzantine.state_transfer import TERM, StateTransferClient, StateTransferServer
from comity.replica import (
    NEVER,
    REASON_OVERLOADED,
    Accepted,
    Committed,
    Core,
    CoreContext,
    Effects,
    EntryKind,
    InvariantBroken,
    Member,
    Members,
    NodeId,
    ReadAt,
    Record,
    Recovered,
    Refused,
    Reply,
    RequestId,
    Send,
    SnapshotChunk,
    SnapshotRead,
)

RESEND_PERIOD_INTERVALS = 8
"""A stalled replica resends its votes after 1, 2 and 4 retry intervals, and then at multiples of this number.
It is also the maximum number of requests resent per interval.
"""


class ByzantineCore(Core):
    """A Tendermint replica. Each log entry is an encoded `Block`."""

    def __init__(self, context: CoreContext, options: ByzantineOptions, recovered: Recovered) -> None:
        super().__init__()
        self.context, self.options, self.node = context, options, context.node
        self.charter_versions = read_charters(context.charter)
        """The charter versions that this node was given. The log determines which one is in effect."""
        self.keyspace_id = self.charter_versions[0].identity
        self.public_key = signatures.public_key_of(context.secret) if context.secret else b""
        self.rng = context.stream("byzantine")
        self.block_store = BlockStore(self.charter_versions[0])
        self.height = self.block_store.recover(recovered.records)
        """The consensus state of the height being decided."""
        self.delivered_height = recovered.applied
        """The highest block height passed to the state machine. After a restart it may be ahead of the block
        store, whose missing heights are then decided again but not reapplied.
        """
        self.mempool = Mempool(options.block_bytes)
        self.catch_up = CatchUp(self.block_store, lambda: self.effects)
        self.transfer_server = StateTransferServer(self.node, context.secret, options, lambda: self.effects)
        self.transfer_client = StateTransferClient(options, self.rng, lambda: self.effects)
        self.unsynced_votes: deque[tuple[int, Vote]] = deque()
        """Our own votes that await fsync, each with the number of WAL records that must be durable before it
        is counted.
        """
        self.reads_by_barrier_digest: dict[bytes, RequestId] = {}
        """The linearizable reads in progress, by the digest of the empty request (barrier) submitted for
        each.
        """
        self.suspected: set[NodeId] = set()
        """The peers that missed a proposal or exited, and have not voted since. In rounds 0 to f, this
        replica does not wait for their proposals.
        """
        self.dropped = 0
        """The number of peer messages dropped as invalid."""
        self._dirty = True
        """Whether an input since the end of the last turn may have enabled a consensus rule."""
        self._last_retry_ns = self._retries_since_vote = self._retries_at_height = 0
        self._own_requests_at_last_retry: set[bytes] = set()
        """The digests of our own undecided requests at the last retry. Only these are old enough to
        resend.
        """
        self._adopt_charter()
        self.handlers: dict[type, Callable[[int, NodeId, Any], None]] = {
            Request: self.on_request,
            Vote: self.on_vote,
            Proposal: self.on_proposal,
            Certificate: self.on_certificate,
            DoubleVote: lambda _now_ns, _sender, proof: self.on_equivocation(proof),
            messages.Status: self.on_status,
            messages.SnapshotWanted: self.on_snapshot_wanted,
            messages.SnapshotOffer: self.on_offer,
            messages.SnapshotFetch: self.transfer_server.fetch,
            messages.SnapshotPiece: lambda _now_ns, _sender, piece: self.transfer_client.on_piece(piece),
        }

    def _adopt_charter(self) -> None:
        """Switch to the block store's current charter, and recompute the peers."""
        self.charter = charter = self.block_store.charter
        self.newest_charter: Charter = max(charter, self.charter_versions[-1], key=lambda each: each.version)
        is_listed = self.node in charter.replicas and charter.replicas[self.node].key == self.public_key
        self.is_voter = is_listed and self.can_read(charter)
        known = {node: each for version in self.charter_versions for node, each in version.replicas.items()}
        known |= {
            **self.block_store.base.charter.replicas,
            **charter.replicas,
            **self.newest_charter.replicas,
        }
        self.known_peers = frozenset(known) - {self.node}
        """All current and former peers. A removed one may have, or need, the decision that removed it."""
        self.peers = sorted({*charter.replicas, *self.newest_charter.replicas} - {self.node})
        addresses = [Member(node, known[node].peer, known[node].redis) for node in self.peers]
        self._members = Members(tuple(sorted(charter.replicas)), known=tuple(addresses))
        self.mempool.drop_unauthorized(charter)

    def can_read(self, charter: Charter) -> bool:
        """Return True if this node supports a charter's format. If it does not, it stops before the block
        that activates the charter, and stays out of the protocol until it is upgraded.
        """
        return charter.format <= self.context.newest_format

    # -- the turn

    def start(self, now_ns: int) -> None:
        """Broadcast this replica's status."""
        self.retry(now_ns)

    def wake(self, now_ns: int) -> None:
        """Mark this replica as having pending work, so that the expired timers are handled at the end of the
        turn.
        """
        self._dirty = True

    @property
    def busy(self) -> bool:
        """Whether an input may have enabled a consensus rule, or there are effects to return."""
        return self._dirty or bool(self.effects)

    def take(self, now_ns: int) -> Effects:
        """Apply the consensus rules until none is enabled, and return the turn's effects."""
        while self.apply_next_rule(now_ns):
            pass
        self.deliver(now_ns)
        if now_ns >= self._last_retry_ns + self._retry_interval_ns():
            self.retry(now_ns)
        self.effects.write += self.block_store.drain_records()
        self.deadline_ns = min(self.height.deadline_ns, self._last_retry_ns + self._retry_interval_ns())
        self._dirty = False
        return super().take(now_ns)

    def _retry_interval_ns(self) -> int:
        """Return the retry timer's interval: `retry_ns` while any work is outstanding, otherwise
        `idle_ns`.
        """
        waits = (
            self.mempool
            or self.height.latest_step_by_voter
            or self.transfer_server.transfers
            or self.transfer_client.needed_height
        )
        return self.options.retry_ns if waits or self.block_store.unwritten_records else self.options.idle_ns

    def broadcast(self, message: object) -> None:
        """Send a message to all peers at once, without waiting for the disk."""
        self.effects.send += [Send(peer, message) for peer in self.peers]

    def broadcast_durable(self, message: object) -> None:
        """Send a message to all peers once this turn's WAL records are durable."""
        self.effects.send_durable += [Send(peer, message) for peer in self.peers]

    def retry(self, now_ns: int) -> None:
        """Run the retry timer: resend status, votes and requests that have led to no progress.

        The paper assumes reliable gossip, but peer connections here can lose messages.
        """
        self._last_retry_ns, stalls = now_ns, self._retries_since_vote
        self._retries_since_vote += 1
        self._retries_at_height += 1
        self.block_store.flush_needed = True
        again = stalls in (1, 2, 4) or (stalls and not stalls % RESEND_PERIOD_INTERVALS)
        if stalls or not self.height.latest_step_by_voter:
            self.broadcast(self.catch_up.status())
        if again:
            self.broadcast_prevote_certificate()
            for own_message in self.height.own_messages:
                self.broadcast_durable(own_message)
        own = self.mempool.queues.get(self.node, {})
        if again or not stalls:
            for digest in [digest for digest in own if digest in self._own_requests_at_last_retry][
                :RESEND_PERIOD_INTERVALS
            ]:
                self.broadcast(own[digest])
        self._own_requests_at_last_retry = set(own)
        self.transfer_server.expire(now_ns)
        if (
            self._retries_at_height > 2
            and self.delivered_height == self.block_store.last_height
            and not self._is_apply_paused()
        ):
            self.transfer_server.on_applied(now_ns, self.delivered_height, self.charter, idle=True)
        self.transfer_client.retry(now_ns, self.height.number, self.peers)

    # -- requests

    def propose(self, now_ns: int, request: RequestId, payload: bytes) -> None:
        """Sign `payload` and submit it for ordering.

        The request is refused if the charter does not allow this replica to sign for ordinary Redis clients,
        if the payload exceeds the block size, or if this replica's mempool queue is full.
        """
        taken = self.submit_signed(messages.BATCHES, payload)
        self.effects.reply.append(Reply(request, Accepted(0) if taken else Refused(REASON_OVERLOADED)))

    def read(self, now_ns: int, request: RequestId) -> None:
        """Start a linearizable read by submitting an empty request. Its block's height is the read index."""
        if digest := self.submit_signed(messages.BARRIER, b""):
            self.reads_by_barrier_digest[digest] = request
        else:
            self.effects.reply.append(Reply(request, Refused(REASON_OVERLOADED)))

    def submit_signed(self, kind: Literal[0, 1, 2], payload: bytes) -> bytes:
        """Sign and submit a request as this replica. Return its digest, or b"" if it was rejected."""
        request = Request(kind, self.node, self.public_key, self.rng.word().to_bytes(8, "big"), payload)
        if not is_allowed(self.charter, request):
            return b""
        digest = request.digest(self.keyspace_id)
        request = msgspec.structs.replace(request, signature=signatures.sign(self.context.secret, digest))
        if not self.submit(digest, request):
            return b""
        # If we are about to propose, the request reaches the peers in our block.
        if (
            self.height.own_messages
            or self.charter.proposer(self.height.number, self.height.round) != self.node
        ):
            self.broadcast(request)
        return digest

    def submit(self, digest: bytes, request: Request) -> bool:
        """Add a verified request to the mempool. Return False if it is unauthorized or there is no room."""
        self._dirty = True
        return is_allowed(self.charter, request) and self.mempool.add(self.node, digest, request)

    # -- messages from peers

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Dispatch a peer's message. Invalid messages are counted and dropped."""
        handler = self.handlers.get(type(message))
        allowed_senders = self.known_peers if type(message) in (Certificate, messages.Status) else self.peers
        if handler is None or sender not in allowed_senders or not self.can_read(self.charter):
            self.dropped += 1
            return
        handler(now_ns, sender, message)
        if self.height.decision is not None:
            self.decide(self.height.decision)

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
        self._dirty |= valid
        return valid

    def on_request(self, now_ns: int, sender: NodeId, request: Request) -> None:
        """Verify a peer's request and add it to the mempool."""
        digest = request.digest(self.keyspace_id)
        wanted = self.is_voter and digest not in self.mempool.decided_digests
        if wanted and self.record_validation(self.mempool.is_valid(self.charter, digest, request)):
            self.mempool.add(sender, digest, request)

    def on_vote(self, now_ns: int, sender: NodeId, vote: Vote) -> None:
        """Verify and count a prevote or precommit."""
        self.suspected.discard(sender)
        if (
            self.is_current_height(sender, vote)
            and self.height.is_new_vote(vote)
            and self.record_validation(has_valid_signature(self.charter, vote))
        ):
            self.count_vote(vote)

    def on_proposal(self, now_ns: int, sender: NodeId, proposal: Proposal) -> None:
        """Record a proposal if it is signed by its round's proposer, and count it as that replica's
        prevote.
        """
        vote = proposal.vote
        if self.is_current_height(sender, proposal) and self.record_validation(
            (vote.node, vote.step) == (self.charter.proposer(vote.height, vote.round), PREVOTE)
            and vote.block == digest_of(proposal.block)
            and (self.height.earlier_vote(vote) == vote or has_valid_signature(self.charter, vote))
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
        if vote.node not in self.block_store.double_votes and self.record_validation(
            proof.is_valid(self.charter)
        ):
            self.block_store.record_equivocation(proof)
            self.broadcast(proof)
            self.context.note(
                "a replica has voted twice", liar=vote.node, height=vote.height, round=vote.round
            )

    def on_status(self, now_ns: int, sender: NodeId, status: messages.Status) -> None:
        """Compare heights with a peer: send it decisions, request decisions, or start a state transfer."""
        if status.height < self.height.number:
            self.catch_up.send_decisions(now_ns, sender, status.height, gone=sender not in self.peers)
        elif status.base >= self.height.number:
            self.transfer_client.needed_height, self._dirty = self.height.number, True
        elif status.height > self.height.number:
            self.catch_up.request_decisions(sender)

    def on_snapshot_wanted(self, now_ns: int, sender: NodeId, wanted: messages.SnapshotWanted) -> None:
        """Register a peer's snapshot request, but only if the block that it needs next has been compacted
        here.
        """
        if self.public_key and 0 < wanted.height <= self.block_store.base.height:
            self.transfer_server.on_request(now_ns, sender, wanted)
            self.block_store.flush_needed = self._dirty = True

    def on_offer(self, now_ns: int, sender: NodeId, offer: messages.SnapshotOffer) -> None:
        """Accept a snapshot offer only from its signer. A Byzantine peer could replay expired offers."""
        if offer.node == sender and self.can_read(offer.charter):
            self.transfer_client.on_offer(now_ns, self.newest_charter, offer)

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """Stop waiting for proposals from a peer that has exited, in rounds 0 to f."""
        self.suspected |= {peer} & self.known_peers
        self._dirty = True

    # -- the rules

    def apply_next_rule(self, now_ns: int) -> bool:
        """Apply one enabled consensus rule. Return False if there is none."""
        height = self.height
        if height.decision is not None:
            self.decide(height.decision)
        elif self.catch_up.early_messages and (early := self.catch_up.pop_ready()):
            self.receive(now_ns, *early)
        elif not self.is_voter or not (height.latest_step_by_voter or height.own_messages or self.mempool):
            # A height starts only when there is something to decide.
            return False
        elif (later := height.honest_round()) > height.round:
            self.begin_round(later)
        elif height.step == PROPOSE:
            return self.prevote(now_ns)
        elif (
            height.step == PREVOTE
            and height.latest_prevote_certificate is not None
            and height.latest_prevote_certificate.round == height.round
        ):
            height.lock(height.latest_prevote_certificate)  # Line 36.
            self.block_store.record_vote(height.latest_prevote_certificate)
            self.vote(PRECOMMIT, digest_of(height.latest_prevote_certificate.block))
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

    def step_timed_out(self, now_ns: int, first_ns: int) -> bool:
        """Return True if the current step has timed out. The first call in a step starts the timer.

        `first_ns` is the timeout in round 0. Each later round adds half of it.
        """
        height = self.height
        if height.deadline_ns == NEVER:
            height.deadline_ns = now_ns + first_ns + height.round * first_ns // 2
        return now_ns >= height.deadline_ns

    def begin_round(self, round_: int) -> None:
        """Enter a new round (line 11)."""
        self.height.enter_round(round_)
        self.broadcast_prevote_certificate()

    def broadcast_prevote_certificate(self) -> None:
        """Broadcast the latest prevote certificate that we know of.

        A Byzantine voter may have let only one replica see a quorum and lock. Unless the others see that
        quorum too, they never propose a block that the locked replica can vote for.
        """
        if self.height.latest_prevote_certificate is not None:
            self.broadcast(self.height.latest_prevote_certificate)

    def prevote(self, now_ns: int) -> bool:
        """Propose or prevote for the current round if possible (lines 14 to 33, 57). Return True if
        we voted.
        """
        height = self.height
        proposer, proposal = (
            self.charter.proposer(height.number, height.round),
            height.proposals.get(height.round),
        )
        if proposer == self.node:
            valid = height.latest_prevote_certificate
            block = valid.block if valid else messages.encode(self._build_block())
            self.vote(PREVOTE, digest_of(block), block)
        elif proposal is not None and height.lock_allows(digest := proposal.vote.block):
            self.vote(
                PREVOTE,
                digest
                if digest in height.prevote_round_by_block or self.is_valid_block(proposal.block)
                else NIL,
            )
        # Skip the timeout in early rounds only, in case the proposer is merely slow.
        elif proposal is None and proposer in self.suspected and height.round <= self.charter.max_faulty:
            self.vote(PREVOTE, NIL)
        elif self.step_timed_out(now_ns, self.options.propose_ns):
            self.suspected.add(proposer)
            self.vote(PREVOTE, NIL)
        else:
            return False
        return True

    def _build_block(self) -> messages.Block:
        """Return a new block to propose. An amendment that raises the format gets a block of its own.

        Each replica proposes such a block only once, because it fails as long as too few support the format.
        """
        requests = self.mempool.select_block_requests()
        for request in requests:
            if request.kind == messages.AMENDMENT:
                following = amended(self.charter, request.payload)
                if following.format != self.charter.format and self.can_read(following):
                    self.mempool.remove([request.digest(self.keyspace_id)])
                    return new_block(0, [request], following.format)
        return new_block(self.context.wall_ms(), requests, self.charter.format)

    def has_valid_format(self, block: messages.Block) -> bool:
        """Return True if a block is in the charter's format, or raises it to one that this node supports."""
        if block.format == self.charter.format:
            return True
        following = charter_after(self.charter, block) if block.may_raise_format else self.charter
        return following.format == block.format and self.can_read(following)

    def is_valid_block(self, data: bytes) -> bool:
        """Return True if the block's time, size and format are in range, and its requests are authorized and
        signed.

        This is the paper's valid(v).
        """
        block = messages.read_block(data)
        return (
            block is not None
            and self.has_valid_format(block)
            and block.stamp_ms <= self.context.wall_ms() + self.options.ahead_ms
            and sum([len(request.payload) for request in block.requests]) <= self.options.block_bytes
            and all(
                self.mempool.is_valid(self.charter, each.digest(self.keyspace_id), each)
                for each in block.requests
            )
        )

    def vote(self, step: Literal[1, 2], digest: bytes, block: bytes = b"") -> None:
        """Sign a vote for the block `digest`, and broadcast it once it is durable.

        If the encoded `block` is given, it is sent with the vote as this round's proposal.
        """
        height = self.height
        vote = Vote(height.number, height.round, step, digest, self.node)
        signature = signatures.sign(self.context.secret, vote.digest(self.charter.vote_scope))
        vote = msgspec.structs.replace(vote, signature=signature)
        outgoing: Vote | Proposal = vote
        if block:
            outgoing = Proposal(vote, block)
            height.add_proposal(outgoing)
        height.step, height.deadline_ns, height.own_messages = (
            step,
            NEVER,
            [*height.own_messages[-1:], outgoing],
        )
        self.block_store.record_vote(vote)
        self.unsynced_votes.append((self.block_store.record_count, vote))
        self.broadcast_durable(outgoing)
        self._retries_since_vote = 0

    def decide(self, certificate: Certificate) -> None:
        """Commit the certified block, complete its read barriers, and move to the next height (line 49)."""
        digests = [
            each.digest(self.keyspace_id)
            for each in self.block_store.decide(certificate, self.height.locked_certificate)
        ]
        self.mempool.remove(digests)
        for digest in digests:
            if (request := self.reads_by_barrier_digest.pop(digest, None)) is not None:
                self.effects.reply.append(Reply(request, ReadAt(certificate.height)))
        self._next_height()

    def _next_height(self) -> None:
        """Start consensus on the height after the last decided block, adopting any new charter."""
        if self.block_store.charter.version != self.charter.version:
            self._adopt_charter()
            self.context.note("charter in force", version=self.charter.version)
        self.height = Height(self.block_store.last_height + 1, self.charter)
        self._retries_since_vote = self._retries_at_height = 0
        self._dirty = True

    def deliver(self, now_ns: int) -> None:
        """Pass the decided blocks that have not been applied yet to the state machine, unless a state
        transfer has paused that.
        """
        while self.delivered_height < self.block_store.last_height and not self._is_apply_paused():
            certificate, charter = self.block_store.decision_at(self.delivered_height + 1)
            if not self.can_read(charter):
                return
            self.delivered_height += 1
            self.effects.apply.append(
                Committed(self.delivered_height, TERM, EntryKind.COMMAND, certificate.block)
            )
            self.transfer_server.on_applied(now_ns, self.delivered_height, charter, idle=False)

    def _is_apply_paused(self) -> bool:
        """Return True while a state transfer needs the state machine to stand still: a checkpoint is being
        opened, or a received snapshot is being installed.
        """
        return bool(self.transfer_server.opening_height) or self.transfer_client.installing

    # -- disk

    def persisted(self, now_ns: int, records: int) -> None:
        """Count our own votes that have become durable."""
        while self.unsynced_votes and self.unsynced_votes[0][0] <= records:
            if (vote := self.unsynced_votes.popleft()[1]).height == self.height.number:
                self.height.count_vote(vote)
                self._dirty = True

    def compact(self, now_ns: int, index: int) -> None:
        """Drop old blocks up to `index`, keeping a tail for lagging replicas.

        Blocks that follow a checkpoint being transferred are kept too, within `max_log_bytes`.
        """
        self.block_store.compact(min([index, *self.transfer_server.checkpoints]), self.options.keep_log_bytes)
        self.block_store.compact(index, self.options.max_log_bytes)

    def compaction_index(self) -> int:
        """Return the highest compacted height."""
        return self.block_store.base.height

    def checkpoint(self) -> Sequence[Record]:
        """Return the records that start a new WAL segment: the compaction point and the
        equivocation proofs.
        """
        return self.block_store.checkpoint()

    def entries(self, most_bytes: int) -> Sequence[Record]:
        """Return the WAL records of the retained decisions and the current votes.

        Return nothing if there are several decisions and their total size exceeds `most_bytes`.
        """
        return (
            self.block_store.entries()
            if self.block_store.size_bytes <= most_bytes or len(self.block_store.decisions) < 2
            else ()
        )

    def snapshot_chunk(self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None) -> None:
        """Pass a snapshot chunk that the node has read from storage to the state transfer server."""
        self.transfer_server.on_chunk_read(now_ns, request, chunk)

    def snapshot_staged(self, now_ns: int) -> None:
        """Fetch the next snapshot chunk, now that the node has stored the previous one."""
        self.transfer_client.on_chunk_staged(now_ns)

    def snapshot_refused(self, now_ns: int) -> None:
        """Abandon the state transfer. A later status message starts another."""
        self.transfer_client.end()

    def snapshot_installed(self, now_ns: int, index: int) -> None:
        """Resume consensus after the installed snapshot, under the charter that came with it."""
        assert self.transfer_client.trusted_offer is not None
        if index > self.block_store.last_height:
            self.block_store.reset_to_base(Base(index, self.transfer_client.trusted_offer.charter))
            self._next_height()
        self.delivered_height = max(self.delivered_height, index)
        self.transfer_client.end()
        self.broadcast(self.catch_up.status())

    # -- introspection

    def check(self) -> None:
        """Raise `InvariantBroken` if the height, the block store and the applied index are inconsistent."""
        height, block_store = self.height, self.block_store
        if (
            not height.number - 1
            == block_store.last_height
            == block_store.base.height + len(block_store.decisions)
        ):
            raise InvariantBroken(
                f"height {height.number} is being decided, but the block store ends at "
                f"{block_store.last_height}"
            )
        if self.delivered_height < block_store.base.height:
            raise InvariantBroken(
                f"decisions up to {block_store.base.height} are gone, {self.delivered_height} applied"
            )

    def status(self) -> Mapping[str, Any]:
        """Return the replica's status, including equivocation proofs that anyone can verify."""
        return {
            "role": "replica" if self.is_voter else "onlooker",
            "leader": 0,
            "term": self.charter.version,
            "format": self.charter.format,
            "newest_format": self.context.newest_format,
            "round": self.height.round,
            "commit": self.block_store.last_height,
            "last": self.block_store.last_height,
            "members": {"voters": list(self._members.voters), "outgoing": [], "learners": []},
            "dropped": self.dropped,
            "double_votes": msgspec.to_builtins(self.block_store.double_votes, str_keys=True),
        }

    @property
    def members(self) -> Members:
        """The replicas named in the current charter."""
        return self._members

    @property
    def leader(self) -> NodeId:
        """Always 0, because the proposer rotates."""
        return 0
