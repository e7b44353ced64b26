"""Encodes values as DUMP payloads, using the simplest RDB encoding of each type."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct

from comity.store.values.field_ttl import unexpired_fields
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


def encode_value(data: bytes | Value, now_ms: int) -> bytes:
    """Encode any value but a stream as a DUMP payload without the footer, omitting expired hash fields."""
    if isinstance(data, bytes):
        return b"\0" + string(data)
    tree = data.trees[0]
    size = length(len(tree))
    if data.kind is LIST:
        return b"\1" + size + _strings(tree.span_values())
    if data.kind is SET:
        return b"\2" + size + _strings(key[HASH_BYTES:] for key in tree.span_keys())
    if data.kind is HASH:
        fields = unexpired_fields(data, now_ms)
        shown = (
            _encode_field_and_value(*pair) for span in fields.spans() for pair in zip(*span, strict=True)
        )
        return b"\4" + length(len(fields)) + b"".join(shown)
    pairs = ((key[HASH_BYTES:], value) for span in tree.spans() for key, value in zip(*span, strict=True))
    return b"\5" + size + b"".join(string(member) + _double(score) for member, score in pairs)
