"""What a node and a shard tell each other about the rows of an aggregation."""

from enum import IntEnum

import msgspec

from comity.store.search.pages import Stamp, State, payload_of
from comity.store.state.txn_table import TxnId


class Origin(IntEnum):
    """Where a shard finds a value."""

    DOCUMENT = 0
    """A field of the index or of the hash, a JSON path, or `__key`."""
    SORTABLE = 1
    """The value by which the index sorts a field, which may be in lower case."""
    WHOLE = 2
    """The names and values of LOAD *, in one list."""
    DISTANCE = 3
    SCORE = 4
    STRING = 5
    """A field of a hash after LOAD *, which in Redis is a string even if it is NUMERIC."""


class Column(msgspec.Struct, frozen=True, array_like=True):
    """A value that the shards put into each row that has it."""

    slot: int
    origin: Origin
    name: bytes


class Wanted(msgspec.Struct, array_like=True):
    """The rows that a node asks for. A KNN query gets all at once."""

    columns: list[Column]
    first_key: bytes
    max_rows: int
    max_bytes: int
    """A batch ends with the row that reaches this size."""
    window: int | None = None
    """The shard may end the batch after this many of its documents, even if none of them matches."""


class Batch(msgspec.Struct, array_like=True):
    """Rows of one shard as parallel lists, ordered by distance in a KNN query, and then by key."""

    state: State
    keys: list[bytes] = []
    rows: list[bytes] = []
    """Each is encoded by itself, so that the node can decode them in slices."""
    distances: list[float] = []
    size_bytes: int = 0
    next_key: bytes | None = None
    """Where the next batch starts, unless this is the last."""
    transactions: list[TxnId] = []
    """Those that have made the state LOCKED."""
    passed: int = 0
    """The documents, matching or not, from the wanted first key to `next_key`."""
    stamp: Stamp | None = None


_decode_batch = msgspec.msgpack.Decoder(Batch).decode


def decode_batch(reply: bytes) -> Batch:
    """Decode a reply to `shard_rows.rows_command` that is no error."""
    return _decode_batch(payload_of(reply))
