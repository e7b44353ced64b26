"""Verifies the checksums in RocksDB's tables, which rocksdict has no call for.

A scan of the database would not do: it takes blocks from the cache, and skips filters, indexes and deleted
ranges. A table (SST file) is a sequence of blocks, each followed by a compression type and a checksum. Its
footer points to a directory of blocks, among which is the index of the data blocks.
"""

from collections.abc import Callable, Iterator
from struct import Struct

from crc32c import crc32c
from xxhash import xxh3_64_intdigest

Read = Callable[[int, int], bytes]
"""Returns the bytes of a file at (offset, size), or fewer at its end."""
Handle = tuple[int, int]
"""The offset and size of a block, without its trailer."""

_FOOTER = Struct("<B40sIQ")
"""The checksum type, the handles of the directory and the index, the format version and the magic number."""
_TABLE_MAGIC, _TABLE_VERSION = 0x88E241B785F4CFF7, 5
_TRAILER_BYTES = 5
_CRC32C, _XXH3 = 1, 4
_UNCOMPRESSED, _LZ4 = 0, 4
_TWO_LEVEL_INDEX = 2


class DamagedFileError(Exception):
    """A file of the storage engine is truncated or fails a checksum."""


def verify_table(read: Read, size: int) -> Iterator[int]:
    """Verify each block of a table that should have `size` bytes, and yield the block's size."""
    footer = read(size - _FOOTER.size, _FOOTER.size)
    if len(footer) < _FOOTER.size:
        raise DamagedFileError("the file is truncated")
    checksum_type, handles, version, magic = _FOOTER.unpack(footer)
    if (magic, version) != (_TABLE_MAGIC, _TABLE_VERSION) or checksum_type not in (_CRC32C, _XXH3):
        raise DamagedFileError("the footer is invalid")
    directory, at = _handle(handles, 0)
    index, _ = _handle(handles, at)

    def block(handle: Handle) -> bytes:
        """Return a verified block, with its compression type as the last byte."""
        offset, length = handle
        data = read(offset, length + _TRAILER_BYTES) if offset + length < size else b""
        if len(data) < length + _TRAILER_BYTES:
            raise DamagedFileError(f"the block at offset {offset} is truncated")
        if _checksum(checksum_type, data[:-4]) != int.from_bytes(data[-4:], "little"):
            raise DamagedFileError(f"checksum mismatch in the block at offset {offset}")
        return data[:-4]

    index_type = b""
    for name, value in _entries(_contents(block(directory))):
        handle, _ = _handle(value, 0)
        data = block(handle)
        yield len(data)
        if name == b"rocksdb.properties":
            index_type = dict(_entries(_contents(data))).get(b"rocksdb.block.based.table.index.type", b"")
        elif name.startswith(b"partitionedfilter."):
            yield from (len(block(partition)) for partition in _indexed_blocks(_contents(data)))
    has_partitions = int.from_bytes(index_type, "little") == _TWO_LEVEL_INDEX
    for partition in _indexed_blocks(_contents(block(index))) if has_partitions else [index]:
        data = block(partition)
        yield len(data)
        yield from (len(block(handle)) for handle in _indexed_blocks(_contents(data)))


def _checksum(checksum_type: int, data: bytes) -> int:
    if checksum_type == _XXH3:
        return (xxh3_64_intdigest(data[:-1]) ^ data[-1] * 0x6B9083D9) & 0xFFFFFFFF
    return masked_crc(crc32c(data))


def masked_crc(crc: int) -> int:
    """Return a CRC-32C in the form in which RocksDB stores it."""
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the variable-length integer at an offset, and the offset after it."""
    number = 0
    for count, byte in enumerate(data[at : at + 10]):
        number |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number, at + count + 1
    raise DamagedFileError("an integer is invalid")


def _handle(data: bytes, at: int) -> tuple[Handle, int]:
    offset, at = _varint(data, at)
    size, at = _varint(data, at)
    return (offset, size), at


def _contents(block: bytes) -> bytes:
    """Return the entries of a verified block, without the restart points that follow them."""
    if block[-1] not in (_UNCOMPRESSED, _LZ4):
        raise NotImplementedError(f"a table uses the compression type {block[-1]}")
    data = _decompress_lz4(block[:-1]) if block[-1] == _LZ4 else block[:-1]
    return data[: -4 * (1 + int.from_bytes(data[-4:], "little"))]


def _entries(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a block other than an index."""
    at, key = 0, b""
    while at < len(data):
        (shared, own), at = _handle(data, at)
        value_bytes, at = _varint(data, at)
        key = key[:shared] + data[at : at + own]
        at += own + value_bytes
        yield key, data[at - value_bytes : at]


def _indexed_blocks(data: bytes) -> Iterator[Handle]:
    """Yield the handles in an index. After a key that shares a prefix, only the change in size is stored."""
    at = offset = size = 0
    while at < len(data):
        (shared, own), at = _handle(data, at)
        if shared:
            change, at = _varint(data, at + own)
            offset, size = offset + size + _TRAILER_BYTES, size + (change >> 1 ^ -(change & 1))
        else:
            (offset, size), at = _handle(data, at + own)
        yield offset, size


def _decompress_lz4(data: bytes) -> bytes:
    """Decompress an LZ4 block that follows its uncompressed size. Only indexes need this."""
    _, at = _varint(data, 0)
    output = bytearray()

    def length(first: int) -> int:
        nonlocal at
        total, continues = first, first == 15
        while continues:
            total, continues, at = total + data[at], data[at] == 255, at + 1
        return total

    while True:
        token, at = data[at], at + 1
        count = length(token >> 4)
        output += data[at : at + count]
        at += count
        if at >= len(data):
            return bytes(output)
        distance, at = data[at] | data[at + 1] << 8, at + 2
        count, start = length(token & 15) + 4, len(output) - distance
        output += (output[start : start + count] * (count // distance + 1))[:count]
