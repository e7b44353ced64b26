"""The messages of chain replication and their codec.

Every message starts with the sender's epoch, which is the fencing token. The shared base classes are in
`comity.replica.logged.messages`.
"""

from typing import Annotated

import msgspec

from comity.replica import Codec
from comity.replica.logged import Natural, messages

MAX_NODES = 1024
Nodes = Annotated[tuple[Natural, ...], msgspec.Meta(max_length=MAX_NODES)]


class Append(messages.Append, frozen=True, tag=1):
    """Entries sent down the chain. They are durable on every node from the head to the sender."""


class AppendReply(messages.Message, frozen=True, tag=2):
    """An acknowledgement sent up the chain, with the sender's match and commit indexes.

    The other fields are as in `comity.replica.logged.messages.AppendReply`.
    """

    match: Natural
    commit: Natural
    rejected: Natural = 0
    hint_index: Natural = 0
    hint_term: Natural = 0


class Echo(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of the latest heartbeat received from `node`."""

    node: Natural
    number: Natural


class Heartbeat(messages.Message, frozen=True, tag=3):
    """A heartbeat to all nodes in the view, showing that the sender is still in this epoch."""

    number: Natural
    """The heartbeat's sequence number."""
    commit: Natural
    received: Natural
    """The index up to which the sender's log is known to equal its predecessor's, whether durable or not."""
    counted: Nodes
    """The joining nodes that are required for commits, as far as the sender knows."""
    echoes: Annotated[list[Echo], msgspec.Meta(max_length=MAX_NODES)]
    """The latest heartbeat received from each peer in this epoch. Each echo is a lease grant."""


class ReadIndex(messages.ReadIndex, frozen=True, tag=4):
    """A request to confirm the epoch and, from the tail, to report the commit index."""


class ReadIndexReply(messages.Message, frozen=True, tag=5):
    """A reply that confirms the epoch. The tail adds its commit index and the joining nodes that commits
    require.
    """

    number: Natural
    index: Natural
    counted: Nodes = ()


class InstallSnapshot(messages.InstallSnapshot, frozen=True, tag=6):
    """One chunk of a snapshot, from the predecessor."""


class SnapshotReply(messages.SnapshotReply, frozen=True, tag=7):
    """The response to InstallSnapshot."""


Message = Append | AppendReply | Heartbeat | ReadIndex | ReadIndexReply | InstallSnapshot | SnapshotReply

CODEC = Codec(encode=msgspec.msgpack.Encoder().encode, decode=msgspec.msgpack.Decoder(Message).decode)
"""The MessagePack codec of chain messages. `decode` raises `msgspec.DecodeError` on invalid input."""
