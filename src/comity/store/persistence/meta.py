"""The meta record of a group: its applied log position and its counters."""

import msgspec

from comity.formats.versions import FIRST, SUPPORTED
from comity.store.errors import REBUILD_ADVICE, StateError
from comity.store.old_formats import WITH_COLLECTIONS, WITH_SHARDS, WITH_TRANSACTIONS


class Meta(msgspec.Struct, array_like=True, kw_only=True):
    """A group's metadata, written atomically with the state that it describes."""

    version: int
    """The newest format used by any part of the state; see `comity.formats.versions`."""
    applied: int
    """The log index of the last entry that the stored state includes. In a leaderless group, the number of
    the last WAL record.
    """
    term: int
    members: bytes
    """The encoded membership as of the entry at (`applied`, `term`)."""
    stamp_ms: int
    """The replicated clock: the timestamp as of the last applied entry, in Unix milliseconds."""
    generation: int
    """Which copy of the group's data in the storage engine is current; see `layout`."""
    keys: int
    """The number of keys."""
    expires: int
    """The number of keys with a TTL."""
    uses: int
    """The logical clock that orders client sessions for LRU eviction."""
    malformed: int
    """The number of log entries and batches that could not be decoded."""
    buckets: bytes
    """For WATCH, the log index of the last deletion in each hash bucket of keys, as big-endian u64 values."""
    catalogue_version: int = 0
    catalogue: bytes = b""
    """The encoded keyspace catalogue. Only the metadata group has one."""
    forgotten: list[tuple[int, int, bytes]] = []
    """A summary, per time period, of the tombstones of evicted client sessions; see
    `expired_sessions.Period`.
    """
    weight: int = -1
    """The approximate memory size of all keys, or -1 if unknown."""
    sealed: int = 0
    """The catalogue version at which the group was last frozen, for a migration or for SWAPDB; see
    `Batch.version`.
    """
    ledger: bytes = b""
    """The encoded `TxnTable`: the prepared cross-shard transactions and their outcomes."""
    leases: bytes = b""
    """The encoded `LeaseTable`. It is left out while it is empty."""


EMPTY = Meta(
    version=FIRST,
    applied=0,
    term=0,
    members=b"",
    stamp_ms=0,
    generation=2,
    keys=0,
    expires=0,
    uses=0,
    malformed=0,
    buckets=b"",
    weight=0,
)
"""The meta record of a group that has no stored state."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Meta).decode


def encode_meta(meta: Meta) -> bytes:
    """Encode a meta record, omitting the fields that its format version does not have."""
    fields = msgspec.structs.astuple(meta)
    unknown = sum(meta.version < number for number in (WITH_COLLECTIONS, WITH_SHARDS, WITH_TRANSACTIONS))
    return _encode(fields[: len(fields) - unknown - (not meta.leases)])


def decode_meta(data: bytes, group: int) -> Meta:
    """Decode a meta record. Raise `StateError` if it is corrupt or has an unsupported format."""
    try:
        meta = _decode(data)
    except msgspec.MsgspecError as error:
        raise StateError(
            f"the stored state of a shard cannot be read ({error}); use the version that wrote it, "
            f"or {REBUILD_ADVICE}"
        ) from error
    if reason := SUPPORTED.unsupported_reason(meta.version, "the stored state of a shard"):
        raise StateError(reason)
    return meta
