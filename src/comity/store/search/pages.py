"""What a shard tells the node that has asked it for a search, or for the size of an index."""

from enum import IntEnum

import msgspec

from comity.store.compat.replies import bulk
from comity.store.search.ranking.statistics import Statistics
from comity.store.state.txn_table import TxnId


class State(IntEnum):
    """The state of an index in one shard."""

    READY = 0
    INDEXING = 1
    """Some keys that existed before the index have not been indexed yet."""
    UNKNOWN = 2
    """The shard has not activated the index yet, or has dropped it."""
    LOCKED = 3
    """Prepared cross-shard transactions write keys of the index, and may already have been acknowledged."""
    LOST = 4
    """The replica lacks the snapshot that the read names."""


class Reading(msgspec.Struct, frozen=True, array_like=True):
    """Marks one of several reads that must see one instant. Its answer has a `Stamp`. Since format 17."""

    snapshot: bytes = b""
    """The name of the snapshot to read. Without one, the shard reads its present state."""
    at_ms: int = 0
    """What expires by this time is hidden in the snapshot."""


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """Tells whether a shard's documents have changed between two reads, even at different replicas."""

    last_change: int
    """A log index; see `IndexSet.last_change`."""
    next_expiry_ms: int
    """When the next document or field expires, or 0 if none will."""
    now_ms: int


class Page(msgspec.Struct, array_like=True):
    """A shard's first hits, as parallel lists. They are ordered by distance in a KNN query, and otherwise by
    sort key. Ties are ordered by key.
    """

    state: State
    total: int = 0
    """The number of all matches."""
    keys: list[bytes] = []
    sort_keys: list[bytes] = []
    """Byte strings in the order of SORTBY or of the scores. Empty if neither applies."""
    distances: list[float] = []
    """Empty unless the query is KNN."""
    window_start: int = 0
    """The position of the first hit that has content."""
    contents: list[tuple[int, bytes]] = []
    """For the hits from there on, the number of returned fields, and their names and values in RESP2."""
    transactions: list[TxnId] = []
    """Those that have made the state LOCKED."""
    scores: list[float] = []
    """Empty without WITHSCORES."""
    statistics: Statistics | None = None
    """Takes the place of the hits if the node has asked for it."""
    stamp: Stamp | None = None


class Counts(msgspec.Struct, array_like=True):
    """A shard's share of FT.INFO."""

    state: State
    documents: int = 0
    records: int = 0
    failures: int = 0
    """The number of documents that could not be indexed."""
    failed_key: bytes | None = None
    """One of them."""
    progress: float = 0.0
    """The fraction of the existing keys that has been indexed."""
    total_bytes: int = 0
    vector_bytes: int = 0
    """The part of `total_bytes` that is vectors."""
    transactions: list[TxnId] = []
    """Those that have made the state LOCKED."""


_encode = msgspec.msgpack.Encoder().encode
_decode_page = msgspec.msgpack.Decoder(Page).decode
_decode_counts = msgspec.msgpack.Decoder(Counts).decode


def encode_reply(answer: Page | Counts) -> bytes:
    """Return the reply to an internal read."""
    return bulk(_encode(answer))


def decode_page(reply: bytes) -> Page:
    """Decode a reply to `shard_search.search_command` that is no error."""
    return _decode_page(payload_of(reply))


def decode_counts(reply: bytes) -> Counts:
    """Decode a reply to `shard_search.info_command` that is no error."""
    return _decode_counts(payload_of(reply))


def payload_of(reply: bytes) -> memoryview:
    """Return the content of a bulk string."""
    return memoryview(reply)[reply.index(b"\n") + 1 : -2]
