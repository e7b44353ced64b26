"""Tendermint's messages and their codec. Trust comes from signatures, not from the peer connection."""

from typing import Annotated, Any, Final, Literal

import msgspec

from comity.protocols.byzantine.charter import (
    FIRST_NAMED_FORMAT,
    MAX_REPLICAS,
    ORIGINAL_FORMAT,
    Charter,
    NamedFormat,
)
from comity.protocols.byzantine.signatures import digest_of
from comity.replica import Codec

Natural = Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]
Short = Annotated[bytes, msgspec.Meta(max_length=64)]
"""A short byte string: a digest, key, nonce or signature."""

PROPOSE: Final = 0
PREVOTE: Final = 1
PRECOMMIT: Final = 2
"""The steps of a round."""
NIL = b""
"""The digest in a vote for no block."""

BATCHES: Final = 0
"""The request kind for commands that a replica signs on behalf of ordinary Redis clients."""
BARRIER: Final = 1
"""The request kind for an empty read barrier."""
AMENDMENT: Final = 2
"""The request kind for the next version of the charter."""
ORDER: Final = 3
"""The request kind for commands signed by a client in the charter; see `client`."""

MAX_MESSAGE_BYTES = 8 << 20
"""The maximum encoded size of a message."""
MAX_BLOCK_REQUESTS = 256
"""The maximum number of requests in a block. Each has one signature and may hold many commands."""


class Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base class of Tendermint's messages and records, which are encoded as arrays."""


class Request(Message, frozen=True, tag=1):
    """A signed request to be ordered in a block."""

    kind: Literal[0, 1, 2, 3]
    """`BATCHES`, `BARRIER`, `AMENDMENT` or `ORDER`."""
    node: Natural
    """The requesting replica, or 0 for a client."""
    key: Short
    """The signer's public key."""
    nonce: Short
    """A random value that makes a replica's request unique, or a client's session ID."""
    payload: bytes
    signature: Short = b""

    def digest(self, identity: bytes) -> bytes:
        """Return the digest that is signed and that identifies the request."""
        return digest_of("request", identity, self.kind, self.node, self.key, self.nonce, self.payload)


class Block(Message, frozen=True):
    """The value decided at one height: the proposer's timestamp and a list of requests."""

    stamp_ms: Natural
    requests: Annotated[list[Request], msgspec.Meta(max_length=MAX_BLOCK_REQUESTS)]

    @property
    def format(self) -> int:
        """The format of the charter that is in effect after this block."""
        return ORIGINAL_FORMAT

    @property
    def may_raise_format(self) -> bool:
        """Whether the block has only an amendment, and no timestamp. Applying it then changes nothing, which
        is also how an earlier release applies a block that it cannot decode.
        """
        return not self.stamp_ms and [each.kind for each in self.requests] == [AMENDMENT]


class BlockWithFormat(Block, frozen=True):
    """A block that names its format."""

    named_format: NamedFormat

    @property
    def format(self) -> int:
        return self.named_format


def new_block(stamp_ms: int, requests: list[Request], format_: int) -> Block:
    """Return a block in the given format."""
    return (
        Block(stamp_ms, requests)
        if format_ == ORIGINAL_FORMAT
        else BlockWithFormat(stamp_ms, requests, format_)
    )


class Vote(Message, frozen=True, tag=2):
    """A prevote or a precommit."""

    height: Natural
    round: Natural
    step: Literal[1, 2]
    """`PREVOTE` or `PRECOMMIT`."""
    block: Short
    """The block's digest, or `NIL`."""
    node: Natural
    signature: Short = b""

    def digest(self, identity: bytes) -> bytes:
        """Return the digest that the voter signs. `identity` is `Charter.vote_scope`."""
        return digest_of("vote", identity, self.height, self.round, self.step, self.block)


class Proposal(Message, frozen=True, tag=3):
    """A proposed block, with the proposer's prevote for it."""

    vote: Vote
    block: bytes

    @property
    def height(self) -> int:
        """The height for which the block is proposed."""
        return self.vote.height


class Certificate(Message, frozen=True, tag=4):
    """A quorum's signed votes for a block. Prevotes allow a lock on it, and precommits decide it."""

    height: Natural
    round: Natural
    step: Literal[1, 2]
    block: bytes
    """The encoded block itself, not its digest."""
    signatures: Annotated[list[tuple[Natural, Short]], msgspec.Meta(max_length=MAX_REPLICAS)]
    """The (replica, signature) pair of each vote."""

    def votes(self) -> list[Vote]:
        """Expand the certificate into individual votes."""
        block = digest_of(self.block)
        return [Vote(self.height, self.round, self.step, block, *each) for each in self.signatures]


class DoubleVote(Message, frozen=True, tag=5):
    """A proof of equivocation: two conflicting signed votes by one replica in the same step."""

    first: Vote
    second: Vote

    def is_valid(self, charter: Charter) -> bool:
        """Return True if both votes conflict, and are validly signed by one replica in the charter's format
        or an earlier one.
        """
        both = self.first, self.second
        versions = map(charter.in_format, (ORIGINAL_FORMAT, *range(FIRST_NAMED_FORMAT, charter.format + 1)))
        return (
            len({(vote.node, vote.height, vote.round, vote.step) for vote in both}) == 1
            and self.first.block != self.second.block
            and any(all(has_valid_signature(version, vote) for vote in both) for version in versions)
        )


class Status(Message, frozen=True, tag=6):
    """A replica's progress: it decides `height` next, and stores the decided blocks above the compaction
    point `base`.
    """

    height: Natural
    base: Natural


class SnapshotWanted(Message, frozen=True, tag=7):
    """A request to take a state checkpoint at the next height that is a multiple of `stride`, and to offer
    it.

    A replica that is deciding no new blocks uses its current height instead. `height` is the next block that
    the sender needs. `attempt` is a random ID that distinguishes a new request from a retransmission.
    """

    height: Natural
    attempt: Natural
    stride: Annotated[int, msgspec.Meta(ge=1, le=1024)]


class SnapshotOffer(Message, frozen=True, tag=8):
    """A replica's signed list of the chunk digests of its state at `height`."""

    height: Natural
    charter: Charter
    chunks: Annotated[list[Short], msgspec.Meta(max_length=MAX_MESSAGE_BYTES // 34)]
    node: Natural
    signature: Short = b""

    def digest(self, identity: bytes) -> bytes:
        """Return the digest that the replica signs."""
        charter = self.charter.digest(), self.charter.signature
        return digest_of("state", identity, self.height, charter, self.chunks)


class SnapshotFetch(Message, frozen=True, tag=9):
    """A request for chunk `number` of the checkpoint at `height`."""

    height: Natural
    number: Natural


class SnapshotPiece(Message, frozen=True, tag=10):
    """One chunk of a checkpoint."""

    cursor: bytes
    next_cursor: bytes
    data: bytes


def has_valid_signature(charter: Charter, message: Vote | SnapshotOffer) -> bool:
    """Return True if a vote or offer is validly signed by the replica that it names."""
    scope = charter.vote_scope if isinstance(message, Vote) else charter.identity
    return charter.verify_replica(message.node, message.digest(scope), message.signature)


encode = msgspec.msgpack.Encoder().encode
_block = msgspec.msgpack.Decoder(Block)
_block_with_format = msgspec.msgpack.Decoder(BlockWithFormat)
_message = msgspec.msgpack.Decoder(
    Request
    | Vote
    | Proposal
    | Certificate
    | DoubleVote
    | Status
    | SnapshotWanted
    | SnapshotOffer
    | SnapshotFetch
    | SnapshotPiece
)
"""The decoder of any message between replicas."""


def decode_or_none(decoder: msgspec.msgpack.Decoder[Any], data: bytes | memoryview) -> Any:
    """Decode `data`, or return None if it is malformed."""
    try:
        return decoder.decode(data)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def read_block(data: bytes) -> Block | None:
    """Decode a block, or return None if it is malformed."""
    block: Block | None = decode_or_none(_block_with_format, data) or decode_or_none(_block, data)
    return block


def _decode(data: bytes | memoryview) -> Any:
    if len(data) > MAX_MESSAGE_BYTES:
        raise msgspec.DecodeError(f"a message of {len(data)} bytes exceeds the size limit")
    try:
        return _message.decode(data)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"a name is not valid UTF-8: {error}") from None


CODEC = Codec(encode, _decode)
