"""The messages that carry Pub/Sub messages between nodes; see `comity.node.commands.pubsub.sender`."""

import msgspec

KIND_STREAM_PROBE = 226
"""A `StreamProbe`."""
KIND_PUBLICATION_ACK = 227
"""A `PublicationAck`."""
KIND_GAP_REPORT = 222
"""A `GapReport`."""
KIND_GAP_ACK = 223
"""A `GapAck`."""
KIND_LEASE_REQUEST = 224
"""A `LeaseRequest`."""
KIND_LEASE_GRANT = 225
"""A `LeaseGrant`."""


class StreamState(msgspec.Struct, frozen=True, array_like=True):
    """What the sender knows and promises about its numbered messages to the receiver."""

    acknowledged: int
    skipped: int
    """The sender has given up on the messages up to this number."""
    receiver_incarnation: int
    lease_ends_ns: int
    """Until this time on the monotonic clock of that incarnation, the sender skips no further message."""
    wants_counts: bool
    """Whether the sender lacks the receiver's subscriber counts."""


class Publication(msgspec.Struct, frozen=True, array_like=True):
    """A Pub/Sub message for the subscribers of a channel."""

    channel: bytes
    message: bytes
    sharded: bool
    incarnation: int
    number: int
    """The sender's sequence number, which is consecutive for each receiver."""
    stream: StreamState
    mark: bytes = b""
    """For a message of a transaction with CLIENT ONCE; see `message_marks`."""


class MissedChannels(msgspec.Struct, frozen=True, array_like=True):
    """The channels of messages that the sender has not delivered to the receiver."""

    channels: list[tuple[bytes, bool, int]]
    """Each name, whether it is a shard channel, and the age of its last such message in nanoseconds."""
    others_age_ns: int | None
    """The age of the last such message on a channel that is not listed, if there may be any."""


class StreamProbe(msgspec.Struct, frozen=True, array_like=True):
    """Asks for a `PublicationAck`, renews the lease, and describes the skipped messages."""

    incarnation: int
    stream: StreamState
    missed: MissedChannels


class PublicationAck(msgspec.Struct, frozen=True, array_like=True):
    """Reports up to which number the messages of `sender_incarnation` are delivered or skipped."""

    sender_incarnation: int
    delivered: int
    incarnation: int
    now_ns: int
    has_lease: bool


class GapReport(msgspec.Struct, frozen=True, array_like=True):
    """Tells a voter which of the sender's messages `node` has not been given."""

    incarnation: int
    number: int
    node: int
    missed: MissedChannels


class GapAck(msgspec.Struct, frozen=True, array_like=True):
    """Repeats the start of a `GapReport`, whose node knows of the gap or has no lease from the sender."""

    incarnation: int
    number: int
    node: int


class LeaseRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for a `LeaseGrant`."""

    incarnation: int
    now_ns: int
    witness_incarnation: int
    seen: int
    """The `gaps` of the last grant from that incarnation of the receiver."""


class LeaseGrant(msgspec.Struct, frozen=True, array_like=True):
    """Tells a node the messages that it has missed, and may give it a lease."""

    incarnation: int
    uptime_ns: int
    gaps: int
    """How many gaps of the receiver the sender has recorded."""
    missed: MissedChannels | None
    request: LeaseRequest | None
    """The request from whose time the lease runs, or None if there is no lease."""
    counts_sequence: int | None
    """The sender's last `SubscriberUpdate`, if it promises to confirm no subscriber without the receiver."""
    is_last: bool
    """Whether the sender is stopping, and records no further gap."""
