"""Encodes values as DUMP payloads, using the simplest RDB encoding of each type."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct

from comity.store.rdb.flavors import Flavor
from comity.store.rdb.reading import ExpiringField
from comity.store.values.field_ttl import deadline_of, next_expiry_ms, unexpired_fields
from comity.store.values.value import HASH, LIST, SET, Value

_double = Struct("<d").pack
HASH_BYTES = 8
"""The length of the hash that precedes each field or member in a stored collection."""


def length(size: int) -> bytes:
    """Encode an unsigned 64-bit integer in RDB length encoding."""
    if size < 64:
        return bytes((size,))
    if size < 16384:
        return bytes((0x40 | size >> 8, size & 255))
    return b"\x80" + size.to_bytes(4, "big") if size < 1 << 32 else b"\x81" + size.to_bytes(8, "big")


def string(data: bytes) -> bytes:
    """Encode a string with its length prefix."""
    return length(len(data)) + data


def _strings(found: Iterable[bytes]) -> bytes:
    return b"".join(map(string, found))


def _encode_field_and_value(place: bytes, held: bytes) -> bytes:
    return string(place[HASH_BYTES:]) + string(held)


MAX_REDIS_FIELD_EXPIRY_MS = (1 << 46) - 1
"""The latest expiry time of a field that every Redis accepts, in the year 4199. Later ones are written as
this, because Redis would reject the whole file.
"""


def expiring_hash_pieces(
    batches: Iterable[list[ExpiringField]], count: int, first_ms: int, flavor: Flavor
) -> Iterator[bytes]:
    """Encode a hash of `count` fields whose earliest expiry time is `first_ms`."""
    yield bytes((flavor.field_ttl_type,))
    if flavor is Flavor.VALKEY:
        yield length(count)
        for batch in batches:
            yield b"".join(
                string(field) + string(held) + (at_ms or -1).to_bytes(8, "little", signed=True)
                for field, held, at_ms in batch
            )
        return
    first_ms = min(first_ms, MAX_REDIS_FIELD_EXPIRY_MS)
    yield first_ms.to_bytes(8, "little") + length(count)
    for batch in batches:
        yield b"".join(
            length(at_ms and min(at_ms, MAX_REDIS_FIELD_EXPIRY_MS) - first_ms + 1)
            + string(field)
            + string(held)
            for field, held, at_ms in batch
        )


def _hash_pieces(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    fields = unexpired_fields(value, now_ms)
    spans = (zip(*span, strict=True) for span in fields.spans())
    if flavor is not None and (first_ms := next_expiry_ms(value, now_ms)):
        batches = (
            [(place[HASH_BYTES:], held, deadline_of(value, place)) for place, held in span] for span in spans
        )
        yield from expiring_hash_pieces(batches, len(fields), first_ms, flavor)
        return
    yield from (b"\4", length(len(fields)))
    for span in spans:
        yield b"".join(_encode_field_and_value(*pair) for pair in span)


def value_pieces(data: bytes | Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """Encode any value but a stream, one leaf at a time. The first piece is the RDB type byte alone.

    Expired hash fields are omitted. The TTLs of the others are encoded for `flavor`, or dropped if it is
    None. Every other encoding is the same in both flavors.
    """
    if isinstance(data, bytes):
        yield from (b"\0", length(len(data)), data)
        return
    tree = data.trees[0]
    if data.kind is HASH:
        yield from _hash_pieces(data, now_ms, flavor)
    elif data.kind is LIST:
        yield from (b"\1", length(len(tree)))
        yield from (_strings(values) for _, values in tree.spans())
    elif data.kind is SET:
        yield from (b"\2", length(len(tree)))
        yield from (_strings(key[HASH_BYTES:] for key in keys) for keys, _ in tree.spans())
    else:
        yield from (b"\5", length(len(tree)))
        for span in tree.spans():
            yield b"".join(
                string(key[HASH_BYTES:]) + _double(score) for key, score in zip(*span, strict=True)
            )


def encode_value(data: bytes | Value, now_ms: int, flavor: Flavor | None = None) -> bytes:
    """Encode any value but a stream as a DUMP payload without the footer; see `value_pieces`."""
    return b"".join(value_pieces(data, now_ms, flavor))
