"""One replica of a Byzantine keyspace. It feeds requests to `Consensus`, and applies the blocks decided."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import msgspec

from comity.protocols.byzantine import messages, signatures
from comity.protocols.byzantine.block_store import Base, BlockStore
from comity.protocols.byzantine.catch_up import CatchUp
from comity.protocols.byzantine.charter import read_charters
from comity.protocols.byzantine.consensus import Consensus
from comity.protocols.byzantine.height import Height
from comity.protocols.byzantine.mempool import Mempool, is_allowed
from comity.protocols.byzantine.messages import Certificate, DoubleVote, Proposal, Request, Vote
from comity.protocols.byzantine.options import ByzantineOptions
from comity.protocols.byzantine.roster import Roster
from comity.protocols.byzantine.state_transfer import TERM, StateTransferClient, StateTransferServer
from comity.replica import (
    REASON_OVERLOADED,
    Accepted,
    Committed,
    Core,
    CoreContext,
    Effects,
    EntryKind,
    InvariantBroken,
    Members,
    NodeId,
    ReadAt,
    Record,
    Recovered,
    Refused,
    Reply,
    RequestId,
    SnapshotChunk,
    SnapshotRead,
)
from comity.replica.core import SharedBuffer

RESEND_PERIOD_INTERVALS = 8
"""A stalled replica resends its votes after 1, 2 and 4 retry intervals, and then at multiples of this number.
It is also the maximum number of requests resent per interval.
"""


class ByzantineCore(Core):
    """A Tendermint replica. Each log entry is an encoded `Block`."""

    def __init__(self, context: CoreContext, options: ByzantineOptions, recovered: Recovered) -> None:
        super().__init__()
        self.context, self.options, self.node = context, options, context.node
        self.rng = context.stream("byzantine")
        given = read_charters(context.charter)
        self.block_store = BlockStore(given[0])
        height = self.block_store.recover(recovered.records)
        self.roster = Roster(context, given, self.block_store, lambda: self.effects)
        self.delivered_height = recovered.applied
        """The highest block height passed to the state machine. After a restart it may be ahead of the block
        store, whose missing heights are then decided again but not reapplied.
        """
        self.mempool = Mempool(options.block_bytes)
        self.catch_up = CatchUp(self.block_store, lambda: self.effects, context.in_transit)
        self.transfer_server = StateTransferServer(self.node, context.secret, options, lambda: self.effects)
        self.transfer_client = StateTransferClient(options, self.rng, lambda: self.effects)
        consensus = self.consensus = Consensus(height, self.roster, self.mempool, self.catch_up, options)
        self.reads_by_barrier_digest: dict[bytes, RequestId] = {}
        """The linearizable reads in progress, by the digest of the empty request (barrier) submitted for
        each.
        """
        self._last_retry_ns = self._retries_at_height = 0
        self._retries_with_requests = 0
        """The consecutive retries at this height at which requests were waiting."""
        self._own_requests_at_last_retry: set[bytes] = set()
        """The digests of our own undecided requests at the last retry. Only these are old enough to
        resend.
        """
        self.handlers: dict[type, Callable[[int, NodeId, Any], None]] = {
            Request: self.on_request,
            Vote: consensus.on_vote,
            Proposal: consensus.on_proposal,
            Certificate: consensus.on_certificate,
            DoubleVote: lambda _now_ns, _sender, proof: consensus.on_equivocation(proof),
            messages.Status: self.on_status,
            messages.SnapshotWanted: self.on_snapshot_wanted,
            messages.SnapshotOffer: self.on_offer,
            messages.SnapshotFetch: self.transfer_server.fetch,
            messages.SnapshotPiece: lambda now_ns, _sender, piece: self.transfer_client.on_piece(
                now_ns, piece
            ),
        }

    # -- the turn

    def start(self, now_ns: int) -> None:
        """Broadcast this replica's status."""
        self.retry(now_ns)

    def wake(self, now_ns: int) -> None:
        """Mark this replica as having pending work, so that the expired timers are handled at the end of the
        turn.
        """
        self.consensus.dirty = True

    @property
    def busy(self) -> bool:
        """Whether an input may have enabled a consensus rule, or there are effects to return."""
        return self.consensus.dirty or bool(self.effects)

    def take(self, now_ns: int) -> Effects:
        """Apply the consensus rules until none is enabled, and return the turn's effects."""
        while self.advance(now_ns):
            pass
        self.deliver(now_ns)
        if now_ns >= self._retry_deadline_ns():
            self.retry(now_ns)
        self.effects.write += self.block_store.drain_records()
        self.deadline_ns = min(self.consensus.height.deadline_ns, self._retry_deadline_ns())
        self.consensus.dirty = False
        return super().take(now_ns)

    def _retry_deadline_ns(self) -> int:
        """Return when to retry: after `retry_ns` while any work is outstanding, otherwise after `idle_ns`."""
        waits = (
            self.mempool
            or self.consensus.height.latest_step_by_voter
            or self.transfer_server.transfers
            or self.transfer_client.needed_height
            or self.block_store.unwritten_records
        )
        return self._last_retry_ns + (self.options.retry_ns if waits else self.options.idle_ns)

    def retry(self, now_ns: int) -> None:
        """Run the retry timer: resend status, votes and requests that have led to no progress.

        The paper assumes reliable gossip, but peer connections here can lose messages.
        """
        self._last_retry_ns, stalls = now_ns, self.consensus.retries_since_vote
        self.consensus.retries_since_vote += 1
        self._retries_at_height += 1
        self.block_store.flush_needed = True
        again = stalls in (1, 2, 4) or (stalls and not stalls % RESEND_PERIOD_INTERVALS)
        if stalls or not self.consensus.height.latest_step_by_voter:
            self.roster.broadcast(self.catch_up.status())
        # Large requests and blocks take a while to arrive and be answered, which is no sign of loss.
        waited = min(self._retries_with_requests + 1, self._retries_at_height) if self.mempool else 0
        self._retries_with_requests = waited
        may_resend = waited * self.options.retry_ns >= self.mempool.transfer_ns()
        if again and may_resend:
            self.consensus.broadcast_prevote_certificate()
            for own_message in self.consensus.height.own_messages:
                self.roster.broadcast_durable(own_message)
        own = self.mempool.queues.get(self.node, {})
        if (again or not stalls) and may_resend:
            old = [request for digest, request in own.items() if digest in self._own_requests_at_last_retry]
            for request in old[:RESEND_PERIOD_INTERVALS]:
                self.roster.broadcast(request)
        self._own_requests_at_last_retry = set(own)
        self.transfer_server.expire(now_ns)
        self.catch_up.backlog.release(self.transfer_server.retain_after())
        is_idle = self._retries_at_height > 2 and self.delivered_height == self.block_store.last_height
        if is_idle and not self._is_apply_paused():
            self.transfer_server.on_applied(now_ns, self.delivered_height, self.roster.charter, idle=True)
        self.transfer_client.retry(now_ns, self.consensus.height.number, self.roster.peers)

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
        nonce = self.rng.word().to_bytes(8, "big")
        request = Request(kind, self.node, self.roster.public_key, nonce, payload)
        if not is_allowed(self.roster.charter, request):
            return b""
        digest = request.digest(self.roster.keyspace_id)
        request = msgspec.structs.replace(request, signature=signatures.sign(self.context.secret, digest))
        if not self.submit(digest, request):
            return b""
        # If we are about to propose, the request reaches the peers in our block.
        height = self.consensus.height
        if height.own_messages or self.roster.charter.proposer(height.number, height.round) != self.node:
            self.roster.broadcast(request)
        return digest

    def submit(self, digest: bytes, request: Request) -> bool:
        """Add a verified request to the mempool. Return False if it is unauthorized or there is no room."""
        self.consensus.dirty = True
        return is_allowed(self.roster.charter, request) and self.mempool.add(self.node, digest, request)

    # -- messages from peers

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Dispatch a peer's message. Invalid messages are counted and dropped."""
        handler, roster = self.handlers.get(type(message)), self.roster
        allowed = roster.known_peers if type(message) in (Certificate, messages.Status) else roster.peers
        if handler is None or sender not in allowed or not roster.can_read(roster.charter):
            self.consensus.dropped += 1
            return
        handler(now_ns, sender, message)
        if self.consensus.height.decision is not None:
            self.decide(self.consensus.height.decision)

    def on_request(self, now_ns: int, sender: NodeId, request: Request) -> None:
        """Verify a peer's request and add it to the mempool."""
        digest = request.digest(self.roster.keyspace_id)
        if not self.roster.is_voter or digest in self.mempool.decided_digests:
            return
        if self.consensus.record_validation(self.mempool.is_valid(self.roster.charter, digest, request)):
            self.mempool.add(sender, digest, request)

    def on_status(self, now_ns: int, sender: NodeId, status: messages.Status) -> None:
        """Compare heights with a peer: send it decisions, request decisions, or start a state transfer."""
        own = self.consensus.height.number
        self.transfer_server.on_status(now_ns, sender, status.height, own)
        if status.height < own:
            self.catch_up.send_decisions(now_ns, sender, status.height, gone=sender not in self.roster.peers)
        elif status.base >= own:
            self.transfer_client.needed_height, self.consensus.dirty = own, True
        elif status.height > own:
            self.catch_up.request_decisions(sender)

    def on_snapshot_wanted(self, now_ns: int, sender: NodeId, wanted: messages.SnapshotWanted) -> None:
        """Register a peer's snapshot request, but only if the block that it needs next has been compacted
        here.
        """
        if self.roster.public_key and 0 < wanted.height <= self.catch_up.backlog.base:
            self.transfer_server.on_request(now_ns, sender, wanted)
            self.block_store.flush_needed = self.consensus.dirty = True

    def on_offer(self, now_ns: int, sender: NodeId, offer: messages.SnapshotOffer) -> None:
        """Accept a snapshot offer only from its signer. A Byzantine peer could replay expired offers."""
        if offer.node == sender and self.roster.can_read(offer.charter):
            self.transfer_client.on_offer(now_ns, self.roster.newest_charter, offer)

    def peer_lost(self, now_ns: int, peer: NodeId) -> None:
        """Stop waiting for proposals from a peer that has exited, in rounds 0 to f."""
        self.consensus.suspected |= {peer} & self.roster.known_peers
        self.consensus.dirty = True

    # -- decisions

    def advance(self, now_ns: int) -> bool:
        """Decide the current height, handle a buffered message, or apply a consensus rule. Return False if
        none is possible.
        """
        if self.consensus.height.decision is not None:
            self.decide(self.consensus.height.decision)
        elif self.catch_up.early_messages and (early := self.catch_up.pop_ready()):
            self.receive(now_ns, *early)
        else:
            return self.consensus.apply_next_rule(now_ns)
        return True

    def decide(self, certificate: Certificate) -> None:
        """Commit the certified block, complete its read barriers, and move to the next height."""
        requests = self.block_store.decide(certificate, self.consensus.height.locked_certificate)
        digests = [each.digest(self.roster.keyspace_id) for each in requests]
        self.mempool.remove(digests)
        for digest in digests:
            if (request := self.reads_by_barrier_digest.pop(digest, None)) is not None:
                self.effects.reply.append(Reply(request, ReadAt(certificate.height)))
        self._next_height()

    def _next_height(self) -> None:
        """Start consensus on the height after the last decided block, adopting any new charter."""
        if self.block_store.charter.version != self.roster.charter.version:
            self.roster.adopt_charter()
            self.mempool.drop_unauthorized(self.roster.charter)
            self.context.note("charter in force", version=self.roster.charter.version)
        self.consensus.height = Height(self.block_store.last_height + 1, self.roster.charter)
        self.consensus.retries_since_vote = self._retries_at_height = 0
        self.consensus.dirty = True

    def deliver(self, now_ns: int) -> None:
        """Pass the decided blocks that have not been applied yet to the state machine, unless a state
        transfer has paused that.
        """
        while self.delivered_height < self.block_store.last_height and not self._is_apply_paused():
            certificate, charter = self.block_store.decision_at(self.delivered_height + 1)
            if not self.roster.can_read(charter):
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
        self.consensus.persisted(records)

    def shared_buffers(self) -> Sequence[SharedBuffer]:
        return [self.block_store]

    def compact(self, now_ns: int, index: int) -> None:
        """Drop old blocks up to `index`, keeping a tail for lagging replicas.

        Blocks that a peer needs after its state transfer are kept too: `max_log_bytes` in memory, and the
        earlier ones in the backlog.
        """
        blocks, backlog, after = self.block_store, self.catch_up.backlog, self.transfer_server.retain_after()
        point = max(
            blocks.compaction_point(min(index, after), self.options.keep_log_bytes),
            blocks.compaction_point(index, self.options.max_log_bytes),
        )
        backlog.keep(after, point)
        blocks.compact(point)

    def stored_backlog_bytes(self) -> int:
        return self.catch_up.backlog.size_bytes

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
        blocks = self.block_store
        return blocks.entries() if blocks.size_bytes <= most_bytes or len(blocks.decisions) < 2 else ()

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
        self.roster.broadcast(self.catch_up.status())

    # -- introspection

    def check(self) -> None:
        """Raise `InvariantBroken` if the height, the block store and the applied index are inconsistent."""
        number, blocks = self.consensus.height.number, self.block_store
        base, last = blocks.base.height, blocks.last_height
        if not number - 1 == last == base + len(blocks.decisions):
            raise InvariantBroken(f"height {number} is being decided, but the block store ends at {last}")
        if self.delivered_height < base:
            raise InvariantBroken(
                f"blocks up to {base} were compacted, but only {self.delivered_height} are applied"
            )

    def status(self) -> Mapping[str, Any]:
        """Return the replica's status, including equivocation proofs that anyone can verify."""
        return {
            "role": "replica" if self.roster.is_voter else "onlooker",
            "leader": 0,
            "term": self.roster.charter.version,
            "format": self.roster.charter.format,
            "newest_format": self.context.newest_format,
            "round": self.consensus.height.round,
            "commit": self.block_store.last_height,
            "last": self.block_store.last_height,
            "members": {"voters": list(self.roster.members.voters), "outgoing": [], "learners": []},
            "dropped": self.consensus.dropped,
            "double_votes": msgspec.to_builtins(self.block_store.double_votes, str_keys=True),
        }

    @property
    def members(self) -> Members:
        """The replicas named in the current charter."""
        return self.roster.members

    @property
    def leader(self) -> NodeId:
        """Always 0, because the proposer rotates."""
        return 0
