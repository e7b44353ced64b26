"""The meta record of a group: where its state is in the log, and what is counted rather than looked up."""

from __future__ import annotations

from array import array
from sys import byteorder

import msgspec

from comity.formats.versions import FIRST, READ, WITH_ELEMENTS, WITH_SHARDS, WITH_TRANSACTIONS
from comity.store.errors import REPLACE, StateError


class Meta(msgspec.Struct, array_like=True, kw_only=True):
    """Written in the same atomic write as the state it describes."""

    version: int
    """The newest format that anything of the state is written in, see `comity.formats.versions`."""
    applied: int
    term: int
    members: bytes
    """The position in the log."""
    stamp_ms: int
    """The time."""
    generation: int
    """Which one holds the data."""
    keys: int
    expires: int
    uses: int
    malformed: int
    """Counters."""
    buckets: bytes
    """The index of the last deletion in each bucket of keys, u64 big-endian each."""
    catalogue_version: int = 0
    catalogue: bytes = b""
    """Of all keyspaces, in the state of the group that keeps it."""
    forgotten: list[tuple[int, int, bytes]] = []
    """See `forgotten.Period`."""
    weight: int = -1
    """About how much memory all keys would take; -1 where nobody has counted."""
    sealed: int = 0
    """See `Batch.version`."""
    ledger: bytes = b""
    """See `comity.store.txn_table`."""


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
"""Of a group without any state."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Meta).decode


def encode_meta(meta: Meta) -> bytes:
    """As it is written in its format."""
    fields = msgspec.structs.astuple(meta)
    unknown = sum(meta.version < number for number in (WITH_ELEMENTS, WITH_SHARDS, WITH_TRANSACTIONS))
    return _encode(fields[: len(fields) - unknown])


def decode_meta(data: bytes, group: int) -> Meta:
    """The inverse of `encode_meta`. Raises `StateError`."""
    try:
        meta = _decode(data)
    except msgspec.MsgspecError as error:
        raise StateError(
            f"the stored state of a shard cannot be read ({error}); use the version that wrote it, "
            f"or {REPLACE}"
        ) from error
    if objection := READ.objection(meta.version, "the stored state of a shard"):
        raise StateError(objection)
    return meta


def encode_buckets(buckets: list[int]) -> bytes:
    """Indexes as u64, big-endian."""
    words = array("Q", buckets)
    if byteorder == "little":
        words.byteswap()
    return words.tobytes()


def decode_buckets(data: bytes) -> list[int]:
    """The inverse."""
    words = array("Q", data)
    if byteorder == "little":
        words.byteswap()
    return words.tolist()
