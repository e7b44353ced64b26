"""Framing on established peer connections: each frame is a checksummed batch of messages.

====== ======= ===============================================================
offset size    field, integers big-endian
====== ======= ===============================================================
0      4       length of the body in bytes
4      4       crc32c of the body
8      length  body: msgpack, an array of [group, kind, message bytes]
====== ======= ===============================================================

To avoid head-of-line blocking, a large message is split into parts, one per frame. A part is a message of the
same group and of kind `PART_KIND`, whose bytes are a msgpack array of [kind, offset, size, bytes]. Other
frames may come between them, but no parts of another message.

The connection handshake is in `comity.formats.handshake`.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, cast

import msgspec
from crc32c import crc32c

from comity.formats.errors import FormatError, FrameError
from comity.formats.parts import Parts

HEADER_BYTES = 8
MAX_FRAME_BYTES = 64 << 20
MAX_MESSAGES = 0xFFFF
"""The maximum number of messages in a frame. More, however small, would take too much time and memory to
decode.
"""

MAX_ORDINARY_MESSAGES = 4096
"""The maximum number of messages that `FrameParser.single_frame` returns."""

PART_KIND = 251
"""The message type code of one part of a split message."""
PART_BYTES = 1 << 20

_LONG_ARRAY_MARKER = 0xDD
"""The msgpack marker of an array with more than `MAX_MESSAGES` elements."""

ZERO_COPY_BYTES = 1 << 16
"""The size from which copying is avoided: for the last message of a frame when encoding, and for a frame's
messages when its body is this long. A message of this size has a 4-byte msgpack length.
"""

_HEADER = struct.Struct(">II")
_pack_header = _HEADER.pack
_encode = msgspec.msgpack.Encoder().encode

Message = tuple[int, int, bytes | memoryview]
"""A peer message, as (replication group ID, message type code, encoded message)."""

_Decode = Callable[[bytes | memoryview], list[Message]]
_decode = cast("_Decode", msgspec.msgpack.Decoder(list[tuple[int, int, bytes]]).decode)
_decode_long = cast("_Decode", msgspec.msgpack.Decoder(list[tuple[int, int, memoryview]]).decode)
"""Like `_decode`, but it returns views of the frame instead of copies."""
_OrdinaryMessage = tuple[int, Annotated[int, msgspec.Meta(lt=PART_KIND)], bytes]
_OrdinaryFrame = Annotated[
    list[_OrdinaryMessage], msgspec.Meta(min_length=1, max_length=MAX_ORDINARY_MESSAGES)
]
_decode_ordinary = cast("_Decode", msgspec.msgpack.Decoder(_OrdinaryFrame).decode)


def encode_frame(messages: Sequence[Message]) -> bytes:
    """Encode messages as one frame."""
    body = _encode(messages)
    return _pack_header(len(body), crc32c(body)) + body


def encode_frame_buffers(messages: Sequence[Message]) -> Sequence[bytes | memoryview]:
    """Encode a frame as buffers for a vectored write, without copying the last message if it is large."""
    last = messages[-1][2]
    if len(last) < ZERO_COPY_BYTES:
        return (encode_frame(messages),)
    group, kind, _ = messages[-1]
    head = _encode([*messages[:-1], (group, kind, b"")])[:-2] + b"\xc6" + len(last).to_bytes(4, "big")
    return (_HEADER.pack(len(head) + len(last), crc32c(last, crc32c(head))) + head, last)


Natural = Annotated[int, msgspec.Meta(ge=0)]


class _Part(msgspec.Struct, frozen=True, array_like=True):
    """One part of a split message of `size` bytes, starting at `offset`."""

    kind: Natural
    offset: Natural
    size: Natural
    data: bytes


_decode_part = msgspec.msgpack.Decoder(_Part).decode


def encode_parts(message: Message) -> Iterator[bytes]:
    """Split a large message into parts and yield one frame for each."""
    group, kind, body = message
    whole = memoryview(body)
    for offset in range(0, len(body), PART_BYTES):
        part = _encode((kind, offset, len(body), whole[offset : offset + PART_BYTES]))
        yield encode_frame([(group, PART_KIND, part)])


class MessageAssembler:
    """Reassembles the split messages of one peer connection, each of at most `max_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        self._parts = Parts(max_bytes)

    def join(self, frame: list[Message]) -> list[Message]:
        """Return the messages that this frame contains or completes. Raise `FrameError` for an
        invalid part.
        """
        if len(frame) != 1 or frame[0][1] != PART_KIND:
            return frame
        group, _, body = frame[0]
        try:
            part = _decode_part(body)
            whole = self._parts.add(part.offset, part.size, part.data)
        except (msgspec.DecodeError, FormatError) as error:
            raise FrameError(f"invalid message part: {error}") from error
        return [] if whole is None else [(group, part.kind, whole)]


class FrameParser:
    """An incremental parser for the frames of a peer connection. It rejects all input after an error."""

    def __init__(self, max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
        self.max_frame_bytes = max_frame_bytes
        self._parts: list[bytes] = []
        self._buffered_bytes = 0
        self._needed_bytes = HEADER_BYTES
        self._failed = False
        self._single_frame_bytes = min(max_frame_bytes, ZERO_COPY_BYTES)
        """The size below which `single_frame` applies; 0 in the middle of a frame and after an error."""

    def single_frame(self, data: bytes) -> list[Message] | None:
        """Return the messages of `data` if it is exactly one small and valid frame, as most reads are, and
        has no part of a split message.

        Otherwise return None, and the caller must `feed` the data. The parser's state does not change.
        """
        if len(data) < self._single_frame_bytes:
            body = data[HEADER_BYTES:]
            if data.startswith(_pack_header(len(body), crc32c(body))):
                try:
                    return _decode_ordinary(body)
                except msgspec.DecodeError:
                    pass  # `feed` accepts or reports it.
        return None

    def feed(self, data: bytes) -> list[list[Message]]:
        """Return the frames that `data` completes. After raising `FrameError` once, always raise it."""
        if self._failed:
            raise FrameError("the stream was closed after an earlier error")
        self._single_frame_bytes = 0
        self._parts.append(data)
        self._buffered_bytes += len(data)
        if self._buffered_bytes < self._needed_bytes:
            return []
        buffer = b"".join(self._parts) if len(self._parts) > 1 else data
        frames: list[list[Message]] = []
        offset = 0
        try:
            while True:
                self._needed_bytes = HEADER_BYTES
                if len(buffer) - offset < HEADER_BYTES:
                    break
                length, checksum = _HEADER.unpack_from(buffer, offset)
                if length > self.max_frame_bytes:
                    raise FrameError(f"a frame of {length} bytes is over the limit of {self.max_frame_bytes}")
                self._needed_bytes = HEADER_BYTES + length
                end = offset + self._needed_bytes
                if end > len(buffer):
                    break
                whole, decode = (
                    (memoryview(buffer), _decode_long) if length >= ZERO_COPY_BYTES else (buffer, _decode)
                )
                body = whole[offset + HEADER_BYTES : end]
                if crc32c(body) != checksum:
                    raise FrameError("frame checksum mismatch")
                if body and body[0] == _LONG_ARRAY_MARKER:
                    raise FrameError(f"a frame has more than {MAX_MESSAGES} messages")
                try:
                    frames.append(decode(body))
                except msgspec.DecodeError as error:
                    raise FrameError(f"a frame cannot be read: {error}") from error
                offset = end
        except FrameError:
            self._failed = True
            self._parts = []
            self._buffered_bytes = 0
            raise
        rest = buffer[offset:] if offset else buffer
        self._parts = [rest] if rest else []
        self._buffered_bytes = len(rest)
        if not rest:
            self._single_frame_bytes = min(self.max_frame_bytes, ZERO_COPY_BYTES)
        return frames

    @property
    def pending_bytes(self) -> int:
        """The buffered bytes of an incomplete frame."""
        return self._buffered_bytes
