"""The meta record of a group: its applied log position and its counters."""

from __future__ import annotations

from array import array
from sys import byteorder

import msgspec

from comity.formats.versions import FIRST, SUPPORTED, WITH_ELEMENTS, WITH_SHARDS, WITH_TRANSACTIONS
from comity.store.errors import REPLACE, StateError


class Meta(msgspec.Struct, array_like=True, kw_only=True):
    """A group's metadata, written atomically with the state that it describes."""

    version: int
    """The newest format used by any part of the state; see `comity.formats.versions`."""
    applied: int
    term: int
    members: bytes
    """The encoded membership as of the entry at (`applied`, `term`)."""
    stamp_ms: int
    """The log's time, in Unix milliseconds."""
    generation: int
    """The key generation that holds the current data; see `layout`."""
    keys: int
    expires: int
    uses: int
    malformed: int
    """The number of log entries and batches that could not be decoded."""
    buckets: bytes
    """The index of the last deletion in each bucket of keys, u64 big-endian each."""
    catalogue_version: int = 0
    catalogue: bytes = b""
    """The encoded keyspace catalogue. Only the metadata group has one."""
    forgotten: list[tuple[int, int, bytes]] = []
    """The summaries of evicted client sessions; see `expired_sessions.Period`."""
    weight: int = -1
    """The approximate memory size of all keys, or -1 if unknown."""
    sealed: int = 0
    """The catalogue version at which the group was frozen for a migration; see `Batch.version`."""
    ledger: bytes = b""
    """The encoded `TxnTable`."""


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
    unknown = sum(meta.version < number for number in (WITH_ELEMENTS, WITH_SHARDS, WITH_TRANSACTIONS))
    return _encode(fields[: len(fields) - unknown])


def decode_meta(data: bytes, group: int) -> Meta:
    """Decode a meta record. Raise `StateError` if it is corrupt or has an unsupported format."""
    try:
        meta = _decode(data)
    except msgspec.MsgspecError as error:
        raise StateError(
            f"the stored state of a shard cannot be read ({error}); use the version that wrote it, "
            f"or {REPLACE}"
        ) from error
    if reason := SUPPORTED.unsupported_reason(meta.version, "the stored state of a shard"):
        raise StateError(reason)
    return meta


def encode_buckets(buckets: list[int]) -> bytes:
    """Encode the WATCH buckets' log indexes as big-endian u64 values."""
    words = array("Q", buckets)
    if byteorder == "little":
        words.byteswap()
    return words.tobytes()


def decode_buckets(data: bytes) -> list[int]:
    """Decode the output of `encode_buckets`."""
    words = array("Q", data)
    if byteorder == "little":
        words.byteswap()
    return words.tolist()
