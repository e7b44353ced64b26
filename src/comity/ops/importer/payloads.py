"""Looks into DUMP payloads, whose type numbers depend on the version in their footer."""

from __future__ import annotations

from typing import NamedTuple

from comity.store.rdb.flavors import Flavor, flavor_of_version
from comity.store.rdb.payloads import FOOTER_BYTES
from comity.store.rdb.reading import EXPIRING_HASH, decode_value, expiring_fields, stream_revision


class DecodedValue(NamedTuple):
    """Any value but a stream. Fields alternate with their values, and members with their scores."""

    kind: str
    elements: list[bytes]
    field_expiry: dict[bytes, int]
    """The expiry time in Unix milliseconds of each hash field that has one."""


def is_stream(dump: bytes) -> bool:
    """Return whether a payload holds a stream."""
    return bool(stream_revision(dump[0], _flavor(dump)))


def decode_payload(dump: bytes) -> DecodedValue:
    """Decode a payload that holds no stream, or raise `FormatError`."""
    kind, elements = decode_value(dump[:-FOOTER_BYTES], _flavor(dump))
    if kind != EXPIRING_HASH:
        return DecodedValue(kind, elements, {})
    fields = expiring_fields(elements)
    pairs = [element for name, value, _ in fields for element in (name, value)]
    return DecodedValue("hash", pairs, {name: at_ms for name, _, at_ms in fields if at_ms})


def canonical_value(dump: bytes, horizon_ms: float) -> object:
    """Return a form of a payload that does not depend on its encoding, for comparisons.

    Hash fields that expire by `horizon_ms` are left out, and a hash with no others gives None. All streams
    give the same result.
    """
    if is_stream(dump):
        return "stream"
    kind, found, expiry = decode_payload(dump)
    if kind == "zset":
        return kind, sorted(zip(found[::2], map(float, found[1::2]), strict=True))
    if kind == "hash":
        fields = zip(found[::2], found[1::2], [expiry.get(name, 0) for name in found[::2]], strict=True)
        kept = sorted(field for field in fields if not 0 < field[2] <= horizon_ms)
        return (kind, kept) if kept else None
    return kind, sorted(found) if kind == "set" else found


def _flavor(dump: bytes) -> Flavor:
    return flavor_of_version(int.from_bytes(dump[-FOOTER_BYTES:-8], "little"))
