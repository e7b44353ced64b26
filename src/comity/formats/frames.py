"""What peers send one another once a link stands: frames of messages, each frame with a checksum.

====== ======= ===============================================================
offset size    field, integers big-endian
====== ======= ===============================================================
0      4       length of the body in bytes
4      4       crc32c of the body
8      length  body: msgpack, an array of [group, kind, message bytes]
====== ======= ===============================================================

A message that would keep others waiting for long goes in parts, each in a frame of its own: a message of the
same group and of kind `PART_KIND`, whose bytes are a msgpack array of [kind, offset, size, bytes]. Other
frames may come between them, but no parts of another message.

How a link begins is in `comity.formats.handshake`.
"""

from __future__ import annotations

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
"""Of one frame: more of them, however small, would take long and much memory to read."""

PART_KIND = 251
PART_BYTES = 1 << 20

_LONG_ARRAY = b"\xdd"
"""How msgpack begins an array of more messages than that."""

APART_BYTES = 1 << 16
"""So long a message is not copied into its frame, nor out of it. msgpack has its length in 4 bytes."""

_HEADER = struct.Struct(">II")
_encode = msgspec.msgpack.Encoder().encode

Message = tuple[int, int, bytes | memoryview]
"""(group, kind, message bytes)."""

_Decode = Callable[[bytes | memoryview], list[Message]]
_decode = cast("_Decode", msgspec.msgpack.Decoder(list[tuple[int, int, bytes]]).decode)
_decode_long = cast("_Decode", msgspec.msgpack.Decoder(list[tuple[int, int, memoryview]]).decode)


def encode_frame(messages: Sequence[Message]) -> bytes:
    """The bytes of one frame."""
    body = _encode(messages)
    return _HEADER.pack(len(body), crc32c(body)) + body


def frame_pieces(messages: Sequence[Message]) -> Sequence[bytes | memoryview]:
    """The same bytes, the last message apart where it is long."""
    last = messages[-1][2]
    if len(last) < APART_BYTES:
        return (encode_frame(messages),)
    group, kind, _ = messages[-1]
    head = _encode([*messages[:-1], (group, kind, b"")])[:-2] + b"\xc6" + len(last).to_bytes(4, "big")
    return (_HEADER.pack(len(head) + len(last), crc32c(last, crc32c(head))) + head, last)


Natural = Annotated[int, msgspec.Meta(ge=0)]


class _Part(msgspec.Struct, frozen=True, array_like=True):
    """Of a message of `size` bytes those from `offset`."""

    kind: Natural
    offset: Natural
    size: Natural
    data: bytes


_decode_part = msgspec.msgpack.Decoder(_Part).decode


def encode_parts(message: Message) -> Iterator[bytes]:
    """The frames of a message that is too large for one."""
    group, kind, body = message
    whole = memoryview(body)
    for offset in range(0, len(body), PART_BYTES):
        part = _encode((kind, offset, len(body), whole[offset : offset + PART_BYTES]))
        yield encode_frame([(group, PART_KIND, part)])


class Joiner:
    """Puts the messages of a link together again that came in parts. most_bytes: of one."""

    def __init__(self, most_bytes: int) -> None:
        self._parts = Parts(most_bytes)

    def join(self, frame: list[Message]) -> list[Message]:
        """The messages that are whole now: those of the frame, or the one whose last part it holds.
        Raises `FrameError`."""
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
    """A peer's stream -> frames. After an error it takes nothing more."""

    def __init__(self, max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
        self.max_frame_bytes = max_frame_bytes
        self._parts: list[bytes] = []
        self._have = 0
        self._need = HEADER_BYTES
        self._failed = False

    def feed(self, data: bytes) -> list[list[Message]]:
        """The frames completed by these bytes. Raises `FrameError`, and again ever after."""
        if self._failed:
            raise FrameError("the stream was closed after an earlier error")
        self._parts.append(data)
        self._have += len(data)
        if self._have < self._need:
            return []
        buffer = b"".join(self._parts) if len(self._parts) > 1 else data
        frames: list[list[Message]] = []
        offset = 0
        try:
            while True:
                self._need = HEADER_BYTES
                if len(buffer) - offset < HEADER_BYTES:
                    break
                length, checksum = _HEADER.unpack_from(buffer, offset)
                if length > self.max_frame_bytes:
                    raise FrameError(f"a frame of {length} bytes is over the limit of {self.max_frame_bytes}")
                self._need = HEADER_BYTES + length
                end = offset + self._need
                if end > len(buffer):
                    break
                whole, decode = (
                    (memoryview(buffer), _decode_long) if length >= APART_BYTES else (buffer, _decode)
                )
                body = whole[offset + HEADER_BYTES : end]
                if crc32c(body) != checksum:
                    raise FrameError("frame checksum mismatch")
                if body[:1] == _LONG_ARRAY:
                    raise FrameError(f"a frame has more than {MAX_MESSAGES} messages")
                try:
                    frames.append(decode(body))
                except msgspec.DecodeError as error:
                    raise FrameError(f"a frame cannot be read: {error}") from error
                offset = end
        except FrameError:
            self._failed = True
            self._parts = []
            self._have = 0
            raise
        rest = buffer[offset:] if offset else buffer
        self._parts = [rest] if rest else []
        self._have = len(rest)
        return frames

    @property
    def pending_bytes(self) -> int:
        """Bytes of a frame not complete yet."""
        return self._have
