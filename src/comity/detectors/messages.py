"""The messages of the failure detectors, and their codec. The envelope identifies the sender."""

from typing import Annotated

import msgspec

from comity.replica import Codec

MAX_INCARNATION = 1 << 62
"""The largest incarnation. Updates that claim it are dropped, because they could not be refuted."""

Natural = Annotated[int, msgspec.Meta(ge=0, le=MAX_INCARNATION)]
Node = Annotated[int, msgspec.Meta(ge=1, le=MAX_INCARNATION)]
MAX_UPDATES = 1024
"""The limit on the membership updates in one message."""


class Update(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A membership update (SWIM 4.2), whose `status` is a `Status` value.

    `source` is the node that observed it, which distinguishes independent suspicions from repeated ones
    (Lifeguard, LHA-Suspicion).
    """

    node: Node
    status: Annotated[int, msgspec.Meta(ge=0, le=2)]
    incarnation: Natural
    source: Node


Updates = Annotated[tuple[Update, ...], msgspec.Meta(max_length=MAX_UPDATES)]


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A periodic liveness message. `incarnation` rises with each restart, and `sequence` with each
    heartbeat.
    """

    incarnation: Natural
    sequence: Natural


class Ping(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A direct probe, answered by an `Ack` with the same number."""

    number: Natural
    updates: Updates = ()


class Ack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The reply to a probe, sent by its target or forwarded by the node that probed it indirectly."""

    number: Natural
    updates: Updates = ()


class PingRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """A request to ping `target` and forward its `Ack`. With `nack`, a timeout is reported too."""

    number: Natural
    target: Node
    nack: bool
    updates: Updates = ()


class Nack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """A report that an indirect probe timed out. It shows the requester that its own network works
    (LHA-Probe).
    """

    number: Natural
    updates: Updates = ()


Message = Heartbeat | Ping | Ack | PingRequest | Nack

CODEC = Codec(encode=msgspec.msgpack.Encoder().encode, decode=msgspec.msgpack.Decoder(Message).decode)
"""The wire codec for detector messages. Decoding raises `msgspec.DecodeError` for invalid input."""
