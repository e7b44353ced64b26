"""DUMP payloads: an RDB type, a value, and a footer with the RDB version and a checksum."""

from __future__ import annotations

from comity.store.rdb.crc64 import crc64
from comity.store.rdb.flavors import Flavor, flavor_of_version
from comity.store.rdb.reading import EXPIRING_HASH, decode_value, encoding_of, expiring_fields
from comity.store.rdb.writing import expiring_hash_pieces

FOOTER_BYTES = 10
"""The length of the footer: 2 bytes for the RDB version, and 8 for the checksum."""


def with_footer(value: bytes, version: int) -> bytes:
    """Return the DUMP payload of an encoded value."""
    value += version.to_bytes(2, "little")
    return value + crc64(value).to_bytes(8, "little")


def flavor_of_payload(payload: bytes) -> Flavor:
    """Return the flavor that a payload's footer names."""
    return flavor_of_version(int.from_bytes(payload[-FOOTER_BYTES:-8], "little"))


def convert_payload(payload: bytes, flavor: Flavor) -> bytes:
    """Re-encode a hash with field TTLs for a server of `flavor`, and return any other payload unchanged.

    Raise `FormatError` if such a hash is malformed.
    """
    source = flavor_of_payload(payload)
    encoding = encoding_of(payload[0], source)
    if source is flavor or encoding is None or encoding.kind != EXPIRING_HASH:
        return payload
    fields = expiring_fields(decode_value(payload[:-FOOTER_BYTES], source)[1])
    first_ms = min([at_ms for _, _, at_ms in fields if at_ms], default=0)
    pieces = expiring_hash_pieces([fields], len(fields), first_ms, flavor)
    return with_footer(b"".join(pieces), flavor.field_ttl_version)
