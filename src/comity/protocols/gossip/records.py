"""The records that a gossip replica persists besides client keys."""

import msgspec

from comity.protocols.gossip.messages import Batch
from comity.replica import NodeId, View

BOOKKEEPING_KEY = b"m"
"""The storage key of the `Bookkeeping` record."""
DELTA_KEY_PREFIX = b"d"
"""The prefix of the storage keys of logged batches."""
BACKLOG_KEY = b"b"
"""The storage key of the range of the backlog's block numbers, and the prefix of the blocks' keys."""
STAGING_KEY = b"s"
"""The storage key of the `StagingRecord`, and the prefix of the staged parts' keys."""
NEWEST_PART_PREFIX = b"t"
"""With a client key, the storage key of the number of that key's newest staged part."""
UNCONFIRMED_KEY = b"u"
"""A storage key that exists while `Membership.confirmed` is False."""
NODE_BITS = 32
"""The number of low bits of a new origin (the ID under which a replica writes) that hold the node ID."""
NODE_MASK = (1 << 24) - 1
"""The bits that every origin shares with its node's ID. Earlier releases kept only these."""


class Transfer(msgspec.Struct, array_like=True):
    """Progress of an incoming state transfer, kept until deltas have made the state causally consistent."""

    cursor: int
    """The key hash at which the next chunk starts, or -1 once all chunks have arrived."""
    start: dict[int, int] | None
    """The pointwise minimum of the chunks' version vectors. The complete state contains all these writes."""
    horizon: dict[int, int]
    """A version vector that covers all writes in the chunks. The state may be causally inconsistent until
    they are all delivered.
    """
    wipe: bool
    """Whether the transfer replaces the local keys instead of merging into them, because this replica was
    reset.
    """


class StagingRecord(msgspec.Struct, array_like=True):
    """A transfer beside the served state. Its parts have the numbers in [`first_used`, `end`)."""

    transfer: Transfer | None = None
    """None once the parts are committed."""
    goal: dict[int, int] = {}
    """The version vector that the transfer is to reach. Every chunk must reflect it."""
    first: int = 0
    """The number of the oldest stored part. Those below `first_used` await their deletion."""
    first_used: int = 0
    end: int = 0


class StagedPart(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A state to merge into a key, with the number of the key's previous part, or -1."""

    key: bytes
    state: bytes
    previous: int


class Bookkeeping(msgspec.Struct, array_like=True):
    """A gossip replica's persistent metadata."""

    vector: dict[int, int] = {}
    """The version vector of the writes delivered here. This replica's own entry counts only the writes that
    it has already put into a batch for its peers.
    """
    origin: int = 0
    """The ID under which this replica writes: its node ID, or a never-used ID after a reset."""
    counter: int = 0
    """The counter of the last local write."""
    stamp: int = 0
    """The packed hybrid clock."""
    position: int = 0
    """The number of delta batches delivered so far, which gives each logged batch its place in the delivery
    order.
    """
    view: View = View(0, ())
    joined: int = 0
    """The epoch since which this replica has been a member without a break; 0 until it has a state."""
    admitted: dict[int, int] = {}
    """The epoch in which each node was last added to the view."""
    transfer: Transfer | None = None
    discarded: int = 0
    """The number of local writes that resets of this replica discarded and that no peer had
    reported having.
    """
    stable: dict[int, int] = {}
    """The causally stable writes: delivered on every node of the view, with no concurrent write in flight."""


class Logged(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The stored form of a logged batch, with its position in this replica's delivery order."""

    position: int
    batch: Batch


encode = msgspec.msgpack.Encoder().encode
decode_bookkeeping = msgspec.msgpack.Decoder(Bookkeeping).decode
decode_logged = msgspec.msgpack.Decoder(Logged).decode


def delta_key(origin: NodeId, last: int) -> bytes:
    """Return the storage key of the batch of `origin` that ends at counter `last`."""
    return DELTA_KEY_PREFIX + origin.to_bytes(8, "big") + last.to_bytes(8, "big")


def part_key(number: int) -> bytes:
    """Return the storage key of a staged part."""
    return STAGING_KEY + number.to_bytes(8, "big")


def backlog_key(number: int) -> bytes:
    """Return the storage key of a block of the backlog."""
    return BACKLOG_KEY + number.to_bytes(8, "big")
