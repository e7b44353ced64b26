"""DUMP payloads: an RDB type, a value, and a footer with the RDB version and a checksum."""

from collections.abc import Iterable

from comity.store.rdb.crc64 import crc64
from comity.store.rdb.flavors import Flavor, flavor_of_version

FOOTER_BYTES = 10
"""The length of the footer: 2 bytes for the RDB version, and 8 for the checksum."""
MAX_VERSION = 80
"""The highest RDB version that RESTORE and FUNCTION RESTORE accept."""
MAX_DUMP_BYTES = 8 << 20
"""The size limit of a dump. From cluster format 9 on, RESTORE and the DUMP of a string accept as much as a
string may hold, if that is more. From format 10 on, so does every DUMP.
"""
BAD_FORMAT = b"ERR Bad data format"

_VERSION_BY_TYPE = {21: 11, Flavor.VALKEY.field_ttl_type: Flavor.VALKEY.field_ttl_version}
"""The first RDB version of the newer types that DUMP writes. The rest get 9, which Redis 5 can read."""


def joined(pieces: Iterable[bytes], max_bytes: int) -> bytes:
    """Join the pieces of an encoded value. The result ends one byte past `max_bytes` if there are more."""
    data = bytearray()
    for piece in pieces:
        data += piece
        if len(data) > max_bytes:
            break
    return bytes(data[: max_bytes + 1])


def with_footer(value: bytes, version: int | None = None) -> bytes:
    """Return the DUMP payload of an encoded value, by default with the version that DUMP writes."""
    version = _VERSION_BY_TYPE.get(value[0], 9) if version is None else version
    value += version.to_bytes(2, "little")
    return value + crc64(value).to_bytes(8, "little")


def version_of_payload(payload: bytes) -> int:
    """Return the RDB version in a payload's footer."""
    return int.from_bytes(payload[-FOOTER_BYTES:-8], "little")


def flavor_of_payload(payload: bytes) -> Flavor:
    """Return the flavor that a payload's footer names."""
    return flavor_of_version(version_of_payload(payload))
