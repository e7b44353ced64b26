"""The wire message of gossip replication."""

from itertools import chain
from typing import Annotated

import msgspec

from comity.replica import Codec

Natural = Annotated[int, msgspec.Meta(ge=0, le=1 << 60)]
"""A node ID, counter or epoch."""
Stamp = Annotated[int, msgspec.Meta(ge=0)]
"""A 64-bit hybrid timestamp or key hash. It needs no upper bound, because msgpack has no larger integers."""
Vector = Annotated[list[tuple[Natural, Natural]], msgspec.Meta(max_length=4096)]
"""A version vector on the wire: (origin, counter) pairs sorted by origin."""


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The writes that the replica `origin` made in one turn: a delta-interval (Almeida 2018), delivered
    atomically.

    It covers the write counters in (`previous`, `last`], and is applied only when the receiver's version
    vector has exactly `previous` for that origin. `after` lists the entries of the origin's vector that grew
    since its previous batch: the nearest dependencies of COPS (Lloyd 2011, section 4). `stamp` is at least
    the highest hybrid timestamp in the batch, and `deltas` has one joined delta per key.
    """

    origin: Natural
    previous: Natural
    last: Natural
    stamp: Stamp
    after: Vector
    deltas: list[tuple[bytes, bytes]]

    @property
    def size_bytes(self) -> int:
        """The approximate size of the batch in memory and on the wire."""
        data_bytes = sum(map(len, chain.from_iterable(self.deltas)))
        return 64 + 16 * (len(self.after) + len(self.deltas)) + data_bytes


class Cells(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A chunk of a full state transfer: the (key, CRDT state) pairs of all keys whose hash is in [start,
    end).

    An `end` of 0 marks the last chunk. The chunk reflects every write in the version vector `vector`, and
    none beyond the version vector `horizon`.
    """

    start: Stamp
    end: Stamp
    vector: Vector
    horizon: Vector
    cells: list[tuple[bytes, bytes]]


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """One turn's status, data and requests from one replica to another.

    Status: `epoch` is the sender's view, `joined` the epoch since which it has been a member without a break,
    `ready` whether it is serving, and `vector` its version vector. `admitted` has the epochs in which nodes
    were last added.

    Data: `batches` are in a valid delivery order, and `more` means that the receiver lacks further ones.
    `behind` means that the receiver needs deltas that are no longer logged. `part` is a chunk of the full
    state.

    Requests: `pull` asks for the batches that `vector` lacks. `wanted`, unless -1, asks for the chunk that
    starts at that key hash.
    """

    epoch: Natural
    joined: Natural
    ready: bool
    vector: Vector
    admitted: Vector = []
    batches: list[Batch] = []
    more: bool = False
    pull: bool = False
    behind: bool = False
    wanted: Annotated[int, msgspec.Meta(ge=-1)] = -1
    part: Cells | None = None


class StagingGossip(Gossip, frozen=True, tag=2):
    """The message of a replica that is staging a full state.

    `staged` is the version vector that it would have with that state. It pulls from there if the batches
    after `vector` are no longer logged. It may yet discard that state, so only `vector` counts for stability.
    """

    staged: Vector = []


class EmptyGossip(Gossip, frozen=True, tag=3):
    """The message of a new replica that has fetched nothing yet, and so has no keys to salvage."""


CODEC = Codec(
    encode=msgspec.msgpack.Encoder().encode,
    decode=msgspec.msgpack.Decoder(Gossip | StagingGossip | EmptyGossip).decode,
)
"""The message codec. Decoding raises `msgspec.DecodeError` for malformed input."""


def keys_in(message: Gossip) -> list[bytes]:
    """Return the keys that the receiver of a message looks up."""
    keys = [key for batch in message.batches for key, _ in batch.deltas]
    return keys if message.part is None else keys + [key for key, _ in message.part.cells]
