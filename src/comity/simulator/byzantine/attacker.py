"""Colluding Byzantine replicas that understand the BFT protocol and share their signing keys."""

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from comity.formats import resp
from comity.formats.snapshots import decode_chunk, encode_chunk
from comity.formats.versions import SUPPORTED
from comity.node.host import Host
from comity.protocols.byzantine import messages, signatures
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT
from comity.protocols.byzantine.client import SignedReply, SignedRequest
from comity.protocols.byzantine.messages import (
    NIL,
    PRECOMMIT,
    PREVOTE,
    Block,
    Certificate,
    Proposal,
    Request,
    SnapshotPiece,
    Vote,
    encode,
)
from comity.protocols.byzantine.signatures import digest_of
from comity.replica import NodeId, SeededRng
from comity.simulator.byzantine.faulty_node import (
    MAX_REMEMBERED_MESSAGES,
    MISBEHAVIORS,
    FaultyNode,
    falsified,
)
from comity.store.payloads.batches import encode_batch, encode_proposal

PROTOCOL_ATTACKS = MISBEHAVIORS | {
    "flatter": "echo each vote or vote nil, and propose blocks that conflict with locks",
    "desert": "stop sending once honest replicas are locked on different blocks",
    "snapshot": "offer a forged snapshot, or send chunks that differ from the signed ones",
    "answer": "send clients wrong or stale replies, also in the name of other replicas",
}
YEAR_MS = 365 * 86_400_000


class ProtocolAttacker(FaultyNode):
    """A Byzantine node that attacks the BFT protocol with validly signed messages.

    `secrets` has the signing keys of all colluding nodes. `elsewhere` returns all replicas' signatures for a
    vote in a different keyspace, for cross-keyspace replay attacks.
    """

    def __init__(
        self,
        host: Host,
        stream: SeededRng,
        lies: Collection[str],
        secrets: Mapping[NodeId, bytes],
        elsewhere: Callable[[Vote], list[tuple[NodeId, bytes]]] = lambda _: [],
    ) -> None:
        super().__init__(host, stream, lies)
        self.secrets, self.signatures_from_other_keyspace = secrets, elsewhere
        self.log = log = host.byzantine_replicas[0]
        """This node's replica of the Byzantine keyspace."""
        self.core, self.roster = log.core, log.core.roster
        self.has_gone_silent = False
        self._locks: tuple[int, dict[NodeId, bytes]] = (0, {})
        """(height, the block that each honest peer last precommitted at that height)."""
        self._requests: deque[Request] = deque(maxlen=MAX_REMEMBERED_MESSAGES)
        """Requests received earlier, for replay attacks."""
        self._last_signed_reply = b""
        self._original_receive, self._original_checkpoint_chunk = (
            log.core.receive,
            log.machine.checkpoint_chunk,
        )
        vars(log.core)["receive"] = self._on_message
        vars(log.signed_requests)["_reply"] = self._sign_reply
        self._forges_snapshots = self.should_misbehave("snapshot", 0.5)
        if self._forges_snapshots:
            vars(log.machine)["checkpoint_chunk"] = self._forged_chunk

    def _signed(self, vote: Vote) -> Vote:
        secret = self.secrets.get(vote.node, self.core.context.secret)
        return replace(vote, signature=signatures.sign(secret, vote.digest(self.roster.charter.vote_scope)))

    def _colluding_votes(self, like: Vote) -> list[Vote]:
        """Return the vote `like`, signed by each colluding node."""
        return [self._signed(replace(like, node=node)) for node in self.secrets]

    def _proposal(self, like: Vote, block: Block) -> Proposal:
        data = encode(block)
        return Proposal(self._signed(replace(like, step=PREVOTE, block=digest_of(data))), data)

    def _empty_block(self, stamp_ms: int) -> Block:
        return messages.new_block(stamp_ms, [], self.roster.charter.format)

    # -- outgoing messages

    def targets(self, group: int) -> bool:
        return group == self.log.number

    def rewrite(self, peer: NodeId, body: bytes) -> list[bytes]:
        """Return the messages to send to `peer` in place of `body`."""
        if self.has_gone_silent:
            return []
        said: list[Any]
        match messages.CODEC.decode(body):
            case Proposal() as proposal:
                said = self._proposals(peer, proposal)
            case Vote() as vote:
                said = self._forged_certificates(vote) if self.should_misbehave("forge", 0.05) else []
                if self.should_misbehave("equivocate") and not self.favours(peer):
                    said.append(self._signed(replace(vote, block=NIL)))
                elif not self.should_misbehave("flatter"):
                    said.append(vote)
            case Certificate() if self.should_misbehave("flatter"):
                said = []
            case SnapshotPiece() as piece if not self._forges_snapshots and self.should_misbehave("snapshot"):
                said = [replace(piece, data=_falsified_chunk(piece.data))]
            case _:
                return [body]
        return [encode(each) for each in said]

    def _proposals(self, peer: NodeId, proposal: Proposal) -> list[Any]:
        """Return the messages to send to `peer` in place of `proposal`."""
        block, vote = messages.read_block(proposal.block), proposal.vote
        assert block is not None
        draw = SeededRng(vote.height, f"round {vote.round}")  # The same for all peers.
        if self.should_misbehave("replay") and self._requests:
            block = replace(block, requests=[self._requests[0], *block.requests[:8]])
        if self.should_misbehave("forge") and draw.chance(0.3):
            ahead = replace(block, stamp_ms=block.stamp_ms + YEAR_MS)
            block = draw.pick(
                [ahead, *[replace(block, requests=[each]) for each in self._forged_requests(vote.height)]]
            )
        elif self.should_misbehave("forge") and draw.chance(0.1):
            other = SUPPORTED.newest if block.format == ORIGINAL_FORMAT else ORIGINAL_FORMAT
            block = messages.new_block(block.stamp_ms, block.requests, other)
        if not self.should_misbehave("equivocate"):
            return [self._proposal(vote, block)]
        if not self.favours(peer):
            block = replace(block, stamp_ms=abs(block.stamp_ms - 1), requests=block.requests[:0:-1])
        variant = self._proposal(vote, block)
        if self.should_misbehave("flatter"):
            return [variant]
        return [
            variant,
            *self._colluding_votes(variant.vote),
            *self._colluding_votes(replace(variant.vote, step=PRECOMMIT)),
        ]

    def _forged_requests(self, height: int) -> list[Request]:
        """Forge a FLUSHALL in a client's name and in this node's, and a self-signed charter amendment."""
        core, secret, wipe = self.core, self.core.context.secret, [[b"FLUSHALL"]]
        batch = encode_proposal(0, [encode_batch(core.node, height, 1, 0, 2, wipe)])
        charter = self.roster.charter
        seized = replace(charter, version=charter.version + 1, clients={}).signed(secret)
        order = encode(SignedRequest(height, height - 1, 2, wipe))
        requests = [
            *[Request(messages.ORDER, 0, key, b"", order) for key in charter.clients.values()][:1],
            Request(messages.BATCHES, core.node, self.roster.public_key, b"", batch),
            Request(messages.AMENDMENT, core.node, self.roster.public_key, b"", msgspec.json.encode(seized)),
        ]
        return [
            replace(each, signature=signatures.sign(secret, each.digest(self.roster.keyspace_id)))
            for each in requests
        ]

    def _forged_certificates(self, vote: Vote) -> list[Any]:
        """Return a forged certificate, built from duplicated, mislabelled or replayed signatures."""
        block, ledger = encode(self._empty_block(self.stream.below(1000))), self.core.block_store
        like = replace(vote, step=PRECOMMIT, block=digest_of(block))
        own = [(each.node, each.signature) for each in self._colluding_votes(like)]
        borrowed = [(node, own[0][1]) for node in ledger.charter.replicas]
        forged = [
            Certificate(vote.height, vote.round, PRECOMMIT, block, signed)
            for signed in (
                own,
                own[:1] * ledger.charter.quorum,
                borrowed,
                self.signatures_from_other_keyspace(like),
            )
        ]
        forged += [replace(ledger.decisions[-1].certificate, height=vote.height)] if ledger.decisions else []
        if (valid := self.core.consensus.height.latest_prevote_certificate) is not None:
            forged += [replace(valid, step=PRECOMMIT), replace(valid, round=valid.round + 1)]
        return [self.stream.pick(forged)]

    def mutated(self, body: bytes) -> bytes:
        """Alter one field of a message. If the result is a vote, sign it again."""
        changed = super().mutated(body)
        vote = messages.decode_or_none(_VOTE_DECODER, changed)
        return changed if vote is None else encode(self._signed(vote))

    # -- incoming messages

    def _on_message(self, now_ns: int, sender: NodeId, message: Any) -> None:
        match message:
            case Request():
                self._requests.append(message)
                if self.should_misbehave("forge", 0.2):
                    self.injected_messages.append(
                        (sender, self.log.number, encode(replace(message, signature=b"x")))
                    )
            case Proposal(vote=vote) | (Vote() as vote) if sender not in self.secrets:
                self._echo_vote(sender, vote)
        self._original_receive(now_ns, sender, message)

    def _echo_vote(self, peer: NodeId, vote: Vote) -> None:
        """Record an honest peer's lock, and run the "desert" and "flatter" attacks on its vote."""
        if vote.step == PRECOMMIT and vote.block:
            locks = self._locks[1] if self._locks[0] == vote.height else {}
            self._locks = vote.height, {**locks, peer: vote.block}
            self.has_gone_silent |= len(set(self._locks[1].values())) > 1 and self.should_misbehave("desert")
        if self.has_gone_silent or not self.should_misbehave("flatter"):
            return
        said: list[Any] = self._colluding_votes(vote if self.stream.chance(0.6) else replace(vote, block=NIL))
        following = replace(vote, round=vote.round + 1, node=self.core.node)
        if (
            vote.step == PRECOMMIT
            and self.roster.charter.proposer(vote.height, following.round) == following.node
        ):
            said.append(self._proposal(following, self._empty_block(following.round)))
        self.injected_messages += [(peer, self.log.number, encode(each)) for each in said]
        self.host.context.wake(self.log.key)

    # -- snapshots and client replies

    def _forged_chunk(self, *asked: Any) -> Any:
        chunk = self._original_checkpoint_chunk(*asked)
        return chunk and replace(chunk, data=_falsified_chunk(chunk.data))

    def _sign_reply(self, testimony: SignedReply) -> bytes:
        """Return the RESP reply to a client: the signed `testimony`, or lies in the "answer" attack."""
        secret = self.core.context.secret
        before, self._last_signed_reply = self._last_signed_reply, testimony.signed(secret)
        if not self.should_misbehave("answer"):
            return resp.bulk(self._last_signed_reply)
        replies = [b":0\r\n" if reply[:1] == b":" else b"$3\r\nlie\r\n" for reply in testimony.replies or ()]
        wrong = replace(testimony, replies=replies)
        other = replace(wrong, node=self.stream.pick(list(self.roster.charter.replicas)))
        said = self.stream.pick(([wrong], [wrong], [wrong, wrong, other], []))
        return b"".join([resp.bulk(each.signed(secret)) for each in said]) or resp.bulk(before)


def _falsified_chunk(chunk: bytes) -> bytes:
    pairs, part = decode_chunk(chunk)
    return (
        chunk if part else encode_chunk([(key, falsified(value) if key else value) for key, value in pairs])
    )


_VOTE_DECODER = msgspec.msgpack.Decoder(Vote)
