"""The write-ahead log: segments of frames, and how a torn tail is distinguished from corruption.

A segment is a file named after the sequence of its first frame, `%020d.wal`. A frame is all records
that became durable together:

====== ======= =================================================
offset size    field, integers big-endian
====== ======= =================================================
0      4       magic, b"CWL1"
4      4       length of the body in bytes
8      8       sequence, one more than the frame before
16     4       crc32c of the body
20     4       crc32c of the first 20 bytes
24     length  body
====== ======= =================================================

The body is msgpack, an array of [group, index, data], possibly encrypted (then its first byte is 0xc1, see
`comity.security.ciphers`), followed by a trailer byte 0xf0 + m. Every byte before
the trailer is XORed with m * 0x11. m is the smallest for which the body has no run of 512 zeros, or
0 if there is none. So a block of 512 bytes that is all zeros, or the part of one in which a body
ends, was never written.

A frame is written only after the one before it is durable. So at a crash at most the last frame of
the last segment is incomplete, and everything else that does not verify is corruption:

- bytes that do not verify, followed by a frame that does: corruption;
- the last frame cut short by the end of the file, or with a block never written: torn, and truncated;
- the last frame complete and not verifying: corruption.

Checksums alone could not tell the two apart if several unsynced frames reached the disk in any order. A torn
frame still counts as corruption if its header is missing and one of its values holds a copy of a later frame.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec
from crc32c import crc32c

from comity.formats.errors import CorruptLog

MAGIC = b"CWL1"
HEADER_BYTES = 24
MAX_BODY_BYTES = 1 << 30
BLOCK_BYTES = 512
"""The unit that a crash is assumed to leave either completely written or not written at all."""
SUFFIX = ".wal"
VERIFY_BYTES = 1 << 20
"""The size of the reads of `verify` and `read_frames`."""

_HEADER = struct.Struct(">4sIQI")
_CRC = struct.Struct(">I")
_pack_header, _pack_crc = _HEADER.pack, _CRC.pack
_TRAILER_BASE = 0xF0
_UNMASKED_TRAILER = bytes((_TRAILER_BASE,))
_ZERO_BLOCK = bytes(BLOCK_BYTES)
_MASKS = [bytes(byte ^ mask * 0x11 for byte in range(256)) for mask in range(16)]
"""For each mask m, the translation table that XORs a byte with m * 0x11."""
_BLOCKS_MASKED_TO_ZERO = [bytes([mask * 0x11]) * BLOCK_BYTES for mask in range(16)]
"""For each mask, the block that it would turn into zeros."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[int, int, bytes]]).decode

_ENCRYPTED = 0xC1
"""The first byte of an encrypted body. msgpack never produces it."""

LogRecord = tuple[int, int, bytes]
"""A WAL record, as (replication group ID, log index or 0, data)."""


CipherFunction = Callable[[bytes, bytes], bytes]
"""Encrypts or decrypts its first argument, with the second as associated data."""


class LogFrame(msgspec.Struct, frozen=True):
    """A decoded WAL frame, with its byte offset in the segment."""

    sequence: int
    offset: int
    records: list[LogRecord]


class FramePosition(NamedTuple):
    """Where the frame `sequence` is: the sequence of its segment's first frame, and its byte offset."""

    segment: int
    offset: int
    sequence: int


class Scan(msgspec.Struct, frozen=True):
    """The result of reading one WAL segment."""

    frames: list[LogFrame]
    valid_bytes: int
    """The length of the segment's valid prefix."""
    torn_bytes: int
    """The length of the torn tail, which should be truncated."""


def segment_name(sequence: int) -> str:
    """Return the file name of the segment whose first frame has `sequence`."""
    return f"{sequence:020d}{SUFFIX}"


def first_sequence(name: str) -> int:
    """Return the sequence number of a segment's first frame, from its file name. Raise `CorruptLog` if the
    name is invalid.
    """
    digits = name.removesuffix(SUFFIX)
    if len(digits) != 20 or not (digits.isascii() and digits.isdigit()) or not name.endswith(SUFFIX):
        raise CorruptLog(name, 0, "the file name is not a valid log segment name")
    return int(digits)


def encode_frame(
    sequence: int,
    records: Sequence[LogRecord],
    encrypt: CipherFunction | None = None,
    free_records: Callable[[], None] | None = None,
) -> bytes:
    """Encode records as one frame, encrypted by `encrypt` if given. Raise `ValueError` if they are
    too large. `free_records` is called as soon as they are copied, which lowers the peak of memory.
    """
    body = _encode(records)
    if free_records is not None:
        free_records()
    if encrypt is not None:
        body = encrypt(body, _associated_data(sequence))
    if _ZERO_BLOCK in body:
        mask = next((mask for mask, run in enumerate(_BLOCKS_MASKED_TO_ZERO) if run not in body), 0)
        body = body.translate(_MASKS[mask])
        body += bytes((_TRAILER_BASE + mask,))
    else:
        body += _UNMASKED_TRAILER
    size = len(body)
    if size > MAX_BODY_BYTES:
        raise ValueError(
            f"a frame of {size} bytes exceeds the log's limit of {MAX_BODY_BYTES}: write less at once"
        )
    head = _pack_header(MAGIC, size, sequence, crc32c(body))
    return head + _pack_crc(crc32c(head)) + body


def _associated_data(sequence: int) -> bytes:
    return b"frame %d" % sequence


def scan(
    name: str, data: bytes, expected: int | None, is_last: bool, decrypt: CipherFunction | None = None
) -> Scan:
    """Read and verify a segment. Raise `CorruptLog` with the file name and offset of any corruption.

    `expected` is the sequence of its first frame, or None for the oldest segment. Only the last segment
    (`is_last`) may end in a torn frame. `decrypt` decrypts encrypted frames.
    """
    sequence = first_sequence(name)
    if expected is not None and sequence != expected:
        raise CorruptLog(name, 0, f"it begins with frame {sequence}, but frame {expected} comes next")
    frames: list[LogFrame] = []
    offset = 0
    while offset < len(data):
        header = _header_at(data, offset)
        if header is None:
            reason = "the header is truncated"
            if len(data) - offset >= HEADER_BYTES:
                reason = "header checksum mismatch"
            torn = _header_torn(data, offset, sequence)
            _check_torn_tail(name, data, offset, sequence, offset + 1, reason, torn, is_last)
            return Scan(frames, offset, len(data) - offset)
        length, at_sequence, checksum = header
        end = offset + HEADER_BYTES + length
        if length > MAX_BODY_BYTES:
            raise CorruptLog(name, offset, f"the body length {length} is over the limit")
        if at_sequence != sequence:
            raise CorruptLog(name, offset, f"expected frame {sequence}, found frame {at_sequence}")
        body = data[offset + HEADER_BYTES : end]
        if len(body) < length or crc32c(body) != checksum:
            cut = len(body) < length
            reason = "the body is truncated" if cut else "body checksum mismatch"
            torn = cut or _has_unwritten_block(data, offset + HEADER_BYTES, end)
            _check_torn_tail(name, data, offset, sequence, end, reason, torn, is_last)
            return Scan(frames, offset, len(data) - offset)
        frames.append(LogFrame(sequence, offset, _decode_records(name, offset, sequence, body, decrypt)))
        sequence += 1
        offset = end
    return Scan(frames, offset, 0)


def verify(name: str, last: int, read: Callable[[int, int], bytes]) -> Iterator[int]:
    """Verify the checksums of a segment's frames up to the durable frame `last`, and yield the bytes of each
    step. `read` returns the file's bytes at (offset, size). Raise `CorruptLog`.
    """
    start, data, at = 0, b"", 0

    def take(size: int) -> bytes:
        nonlocal start, data, at
        if at + size > len(data):
            start, data, at = start + at, read(start + at, VERIFY_BYTES), 0
        at += size
        return data[at - size : at]

    for sequence in range(first_sequence(name), last + 1):
        offset = start + at
        header = _header_at(take(HEADER_BYTES), 0)
        if header is None or header[1] != sequence:
            raise CorruptLog(name, offset, f"the header of frame {sequence} is invalid")
        remaining, checksum = header[0], 0
        while remaining:
            size = min(remaining, VERIFY_BYTES)
            remaining, checksum = remaining - size, crc32c(take(size), checksum)
            yield size
        if checksum != header[2]:
            raise CorruptLog(name, offset, "body checksum mismatch")


def read_frames(
    first: FramePosition,
    read: Callable[[str, int, int], bytes],
    decrypt: CipherFunction | None,
    min_read_bytes: int = VERIFY_BYTES,
) -> Iterator[tuple[FramePosition, int, list[LogRecord]]]:
    """Yield the position, size and records of each frame from `first` on, across segments. `read` returns the
    bytes at (file name, offset, size). Raise `CorruptLog` at damage, and at the end of the log.
    """
    segment, offset, sequence = first
    name, start, data = segment_name(segment), offset, b""

    def take(at: int, size: int) -> bytes:
        nonlocal start, data
        if at + size > start + len(data):
            rest = data[at - start :]
            start, data = at, rest + read(name, at + len(rest), max(size - len(rest), min_read_bytes))
        return data[at - start : at - start + size]

    while True:
        head = take(offset, HEADER_BYTES)
        if offset and not head:
            segment, name, offset, start = sequence, segment_name(sequence), 0, 0
            continue
        header = _header_at(head, 0)
        if header is None or header[1] != sequence or header[0] > MAX_BODY_BYTES:
            raise CorruptLog(name, offset, f"the header of frame {sequence} is missing or invalid")
        body = take(offset + HEADER_BYTES, header[0])
        if crc32c(body) != header[2]:
            raise CorruptLog(name, offset, "body checksum mismatch")
        position, size = FramePosition(segment, offset, sequence), HEADER_BYTES + len(body)
        yield position, size, _decode_records(name, offset, sequence, body, decrypt)
        offset, sequence = offset + size, sequence + 1


def _header_at(data: bytes, offset: int) -> tuple[int, int, int] | None:
    """Return (body length, sequence, body checksum) of the header at `offset`, or None if it is invalid."""
    head = data[offset : offset + HEADER_BYTES]
    if len(head) < HEADER_BYTES or _CRC.unpack_from(head, 20)[0] != crc32c(head[:20]):
        return None
    magic, length, sequence, checksum = _HEADER.unpack_from(head)
    return (length, sequence, checksum) if magic == MAGIC else None


def _decode_records(
    name: str, offset: int, sequence: int, body: bytes, decrypt: CipherFunction | None
) -> list[LogRecord]:
    try:
        if not body or body[-1] < _TRAILER_BASE:
            raise msgspec.DecodeError("invalid trailer byte")
        mask = body[-1] - _TRAILER_BASE
        plain = body[:-1].translate(_MASKS[mask]) if mask else memoryview(body)[:-1]
        if plain[:1] == bytes((_ENCRYPTED,)):
            if decrypt is None:
                raise ValueError("they are encrypted, and this node has no encryption key")
            plain = decrypt(bytes(plain), _associated_data(sequence))
        return _decode(plain)
    except ValueError as error:  # This includes msgspec's errors.
        raise CorruptLog(
            name, offset, f"the checksum is valid but the records cannot be read: {error}"
        ) from error


def _check_torn_tail(
    name: str, data: bytes, offset: int, sequence: int, behind: int, reason: str, torn: bool, is_last: bool
) -> None:
    """Raise `CorruptLog` unless the invalid frame at `offset` can be a torn tail.

    `behind` is the first offset at which a later frame could start.
    """
    if not is_last:
        raise CorruptLog(name, offset, f"{reason}, and later segments exist")
    follower = _later_frame(data, offset, sequence, behind)
    if follower is not None:
        raise CorruptLog(name, offset, f"{reason}, and a whole frame follows at byte {follower}")
    if not torn:
        raise CorruptLog(name, offset, f"{reason}, though no part of the last frame is missing")


def _later_frame(data: bytes, offset: int, sequence: int, start: int) -> int | None:
    """Return the offset of a valid frame later than `sequence`, searching from `start`, or None."""
    position = data.find(MAGIC, start)
    while position != -1:
        header = _header_at(data, position)
        if header is not None:
            length, later, checksum = header
            body = data[position + HEADER_BYTES : position + HEADER_BYTES + length]
            # Its sequence can exceed ours only by the number of headers that fit in between.
            between = (position - offset) // HEADER_BYTES
            if sequence < later <= sequence + between and len(body) == length and crc32c(body) == checksum:
                return position
        position = data.find(MAGIC, position + 1)
    return None


def _header_torn(data: bytes, offset: int, sequence: int) -> bool:
    """Return True if the invalid header at `offset` can be explained by a partial write."""
    block_end = (offset // BLOCK_BYTES + 1) * BLOCK_BYTES
    if not any(data[offset:block_end]):
        return True
    # The bytes that were written must match the expected header.
    head = data[offset : min(block_end, offset + HEADER_BYTES)]
    if not MAGIC.startswith(head[:4]) or not sequence.to_bytes(8, "big").startswith(head[8:16]):
        return False
    if offset + HEADER_BYTES > len(data):
        return True
    return block_end < offset + HEADER_BYTES and not any(data[block_end : block_end + BLOCK_BYTES])


def _has_unwritten_block(data: bytes, start: int, end: int) -> bool:
    """Return True if a block that starts in [start, end) is all zeros up to `end`, and so was never
    written.
    """
    first = -(-start // BLOCK_BYTES) * BLOCK_BYTES
    return any(
        not any(data[block : min(block + BLOCK_BYTES, end)]) for block in range(first, end, BLOCK_BYTES)
    )
