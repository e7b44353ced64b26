"""The priority of each message on a busy link."""

from collections.abc import Callable
from enum import Enum, auto

import msgspec

from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.batched_read import BATCHED_READ_KINDS
from comity.node.runtime.messages.confirmation import CONFIRMATION_KINDS
from comity.node.runtime.messages.event import KIND_ENTRY_EVENTS
from comity.node.runtime.messages.repair import KIND_CHUNK_RESPONSE
from comity.node.runtime.turn import Envelope
from comity.protocols.byzantine.messages import Certificate, SnapshotPiece
from comity.protocols.gossip.messages import Gossip
from comity.protocols.quorum.messages import Push
from comity.replica import Codec
from comity.replica.logged.messages import Append, InstallSnapshot
from comity.units import KIB, MIB

MAX_CONTROL_BYTES = 1 * KIB
"""No heartbeat, vote or acknowledgement has more bytes."""
MAX_INSPECTED_BYTES = 2 * MIB
"""A message with more bytes is not decoded to find its lane. Transfers use smaller chunks."""

UNLIMITED_KINDS = frozenset(
    {
        messages.KIND_PUBLICATION,
        messages.KIND_RELAY,
        messages.KIND_RELAYED,
        KIND_ENTRY_EVENTS,
        *BATCHED_READ_KINDS,
    }
)
"""Clients can cause any number of these messages, so even small ones count towards the window."""
TRANSFER_KINDS = frozenset(
    {KIND_CHUNK_RESPONSE, messages.KIND_EXPORT_RESPONSE, messages.KIND_DIRTY_KEYS_RESPONSE}
)


class Lane(Enum):
    """How a message is scheduled. Unless it is urgent, it stays behind those of its group and kind."""

    URGENT = auto()
    """Sent at once."""
    CLIENT = auto()
    """Data for which a client may be waiting."""
    TRANSFER = auto()
    """Snapshots and catch-up, which get the bandwidth that clients leave."""


def lane_of(envelope: Envelope, codec_of: Callable[[int], Codec | None]) -> Lane:
    """Return the lane of a message. `codec_of` returns the codec of a group's protocol."""
    group, kind, body = envelope
    if kind in (messages.KIND_REPORT, messages.KIND_BARRIER) or kind in CONFIRMATION_KINDS:
        return Lane.URGENT  # The failure detector, paused writes or reads wait for it.
    if kind != messages.KIND_CORE:
        return Lane.TRANSFER if kind in TRANSFER_KINDS else Lane.CLIENT
    if len(body) > MAX_INSPECTED_BYTES or (codec := codec_of(group)) is None:
        return Lane.CLIENT
    try:
        message = codec.decode(body)
    except msgspec.DecodeError:
        return Lane.CLIENT
    match message:
        case InstallSnapshot() | SnapshotPiece() | Push():
            return Lane.TRANSFER
        case Append():
            is_committed = message.previous_index + len(message.entries) < message.commit
            return Lane.TRANSFER if is_committed else Lane.CLIENT
        case Certificate():
            return Lane.CLIENT  # A small decision must not overtake the earlier ones.
        case Gossip():
            return Lane.CLIENT if message.part is None else Lane.TRANSFER
    return Lane.URGENT if len(body) <= MAX_CONTROL_BYTES else Lane.CLIENT
