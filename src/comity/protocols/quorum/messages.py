"""Wire messages of quorum replication.

A turn's requests and responses for one peer are batched into one `Turn`. The batch is split if its values
exceed `sync_bytes`, or if only part of it must wait for fsync. Copies (a key's versioned values) are sent in
their stored encoding. Every message carries the sender's view epoch.
"""

from typing import Annotated

import msgspec

from comity.replica import Codec

Natural = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Word = Annotated[int, msgspec.Meta(ge=0)]
"""A 64-bit hash. It needs no upper bound, because msgpack has no larger integers."""
MAX_ITEMS = 1 << 17
"""Limit on the length of each list in a `Turn`. A message that exceeds it is dropped."""


class Ask(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A query for the receiver's versioned value of `key`, as part of the coordinator's phase `number`.

    Unless `values` is set, the response needs only the version tags.
    """

    number: Natural
    key: bytes
    values: bool
    """Whether the response must include the values, and not only their version tags."""


class Store(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to merge the encoded versioned value `cell` into the receiver's copy of `key`.

    It is acknowledged with `number` after fsync, unless `number` is 0. A nonzero `hint` makes the receiver a
    fallback node, which keeps the copy for the replica with that ID.
    """

    number: Natural
    key: bytes
    cell: bytes
    hint: Natural = 0
    """The replica for which the receiver keeps the copy as a hint, or 0."""


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to the `Ask` with this `number`. `cell` is the encoded versioned value, or None if the key
    is absent.
    """

    number: Natural
    cell: bytes | None


class Turn(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A batch of one turn's queries, stores, query responses and store acknowledgements for one peer."""

    epoch: Natural
    asks: list[Ask] = []
    stores: list[Store] = []
    answers: list[Answer] = []
    stored: list[Natural] = []
    """The numbers of the `Store` requests that this message acknowledges."""


class Stale(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Rejection of a message from an older view. `epoch` is the rejecting node's current epoch."""

    epoch: Natural


class Ping(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A liveness probe for a suspected peer."""

    epoch: Natural


class Pong(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The response to a `Ping`."""

    epoch: Natural


class Compare(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Anti-entropy request: the sender's Merkle hashes of the given tree nodes, over the keys shared with the
    receiver.
    """

    epoch: Natural
    round: Natural
    step: Natural
    nodes: list[Natural]
    hashes: list[Word]


class Differ(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The response to `Compare`: the tree nodes whose hashes differ. `proof` is the responder's nonce for the
    round.
    """

    epoch: Natural
    round: Natural
    step: Natural
    nodes: list[Natural]
    proof: Natural


class Listing(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Anti-entropy request: the sender's shared keys with hashes in [low, last], and their digests."""

    epoch: Natural
    round: Natural
    step: Natural
    low: Word
    last: Word
    keys: list[bytes]
    digests: list[Word]


class Missing(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The response to `Listing`: copies that the initiator lacks or holds differently, and keys `wanted` from
    it.

    It covers the listed range up to the hash `last`, which is earlier than requested if the message filled
    up.
    """

    epoch: Natural
    round: Natural
    step: Natural
    last: Word
    keys: list[bytes]
    cells: list[bytes]
    wanted: list[bytes]


class Push(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Anti-entropy request: the encoded versioned values (`cells`) of the keys that the peer asked for in
    `Missing`.
    """

    epoch: Natural
    round: Natural
    step: Natural
    keys: list[bytes]
    cells: list[bytes]


class Pushed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """Acknowledgement that the copies of a `Push` are durable."""

    epoch: Natural
    round: Natural
    step: Natural


class Agreed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """The end of an anti-entropy round: both nodes now hold what either held when it began.

    `proof` echoes the responder's nonce, so that a delayed duplicate cannot complete another round.
    """

    epoch: Natural
    round: Natural
    proof: Natural


Message = Turn | Stale | Ping | Pong | Compare | Differ | Listing | Missing | Push | Pushed | Agreed

CODEC = Codec(encode=msgspec.msgpack.Encoder().encode, decode=msgspec.msgpack.Decoder(Message).decode)
"""The message codec. Decoding raises `msgspec.DecodeError` for malformed input."""


def keys_in(message: Message) -> list[bytes]:
    """Return the keys that the receiver of a message looks up."""
    if isinstance(message, Turn):
        return [ask.key for ask in message.asks] + [store.key for store in message.stores]
    if isinstance(message, Missing):
        return message.keys + message.wanted
    return message.keys if isinstance(message, Push) else []
