"""The snapshot chunk format: key-value pairs, or one part of a value that is too large for a chunk.

====== ======= =====================================================================
offset size    field, integers big-endian
====== ======= =====================================================================
0      1       version: 1 for whole values, 2 for a part of one
1      4       crc32c of the body
5      rest    body, msgpack. 1: an array of [key, value]
               2: [key, bytes, offset, size], the bytes of a value of `size` from `offset`
====== ======= =====================================================================
"""

import struct
from collections.abc import Sequence
from typing import Annotated

import msgspec
from crc32c import crc32c

from comity.formats.errors import CorruptSnapshot

WHOLE = 1
"""The version byte of a chunk of complete key-value pairs."""
PART = 2
"""The version byte of a chunk with one part of a large value."""
_HEADER = struct.Struct(">BI")
_encode = msgspec.msgpack.Encoder().encode

Natural = Annotated[int, msgspec.Meta(ge=0)]


class Part(msgspec.Struct, frozen=True, array_like=True):
    """One part of the `size`-byte value of `key`, starting at `offset`."""

    key: bytes
    data: bytes
    offset: Natural
    size: Natural


Pairs = list[tuple[bytes, bytes]]

_decode_pairs = msgspec.msgpack.Decoder(Pairs).decode
_decode_part = msgspec.msgpack.Decoder(Part).decode


def encode_chunk(pairs: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode a chunk of complete key-value pairs."""
    return _with_header(WHOLE, _encode(pairs))


def encode_part(part: Part) -> bytes:
    """Encode a chunk that holds one part of a large value."""
    return _with_header(PART, _encode(part))


def _with_header(version: int, body: bytes) -> bytes:
    return _HEADER.pack(version, crc32c(body)) + body


def decode_chunk(data: bytes) -> tuple[Pairs, Part | None]:
    """Decode a chunk into (pairs, None) or ([], part). Raise `CorruptSnapshot` if it is invalid."""
    if len(data) < _HEADER.size:
        raise CorruptSnapshot(f"a snapshot chunk of {len(data)} bytes is too short")
    version, checksum = _HEADER.unpack_from(data)
    if not WHOLE <= version <= PART:
        raise CorruptSnapshot(
            f"a snapshot chunk has version {version}, and this node reads {WHOLE} and {PART}; "
            "upgrade the older node"
        )
    body = data[_HEADER.size :]
    if crc32c(body) != checksum:
        raise CorruptSnapshot("snapshot chunk checksum mismatch")
    try:
        return (_decode_pairs(body), None) if version == WHOLE else ([], _decode_part(body))
    except msgspec.DecodeError as error:
        raise CorruptSnapshot(f"a snapshot chunk cannot be read: {error}") from error
