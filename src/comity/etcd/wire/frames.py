"""The frames of HTTP/2 (RFC 9113, sections 4 and 6)."""

import struct
from enum import IntEnum

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD = struct.Struct(">IBI")
"""A frame's length and type in one word, its flags, and its stream."""
SETTING = struct.Struct(">HI")

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = (
    range(10)
)
END_STREAM, ACK, END_HEADERS, PADDED, HAS_PRIORITY = 1, 1, 4, 8, 32
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS = 1, 2, 3
INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = 4, 5, 6

FRAME_BYTES = 16_384
"""The largest payload that every peer accepts. We neither send nor accept more."""
FIRST_WINDOW = 65_535
MAX_31_BITS = (1 << 31) - 1


class ErrorCode(IntEnum):
    """Why a stream or a connection ends."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    """The call was not executed, so clients repeat it."""
    CANCEL = 8
    """Only clients send this. etcd's Go client would repeat the call, even a write."""
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Violation(Exception):
    """The client has broken the protocol or a limit, which ends its connection."""

    def __init__(self, reason: str, code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(reason)
        self.code = code


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode a frame."""
    return HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


def reset(stream: int, code: ErrorCode) -> bytes:
    """Encode RST_STREAM."""
    return frame(RST_STREAM, 0, stream, code.to_bytes(4))


def window_update(stream: int, size: int) -> bytes:
    """Encode WINDOW_UPDATE."""
    return frame(WINDOW_UPDATE, 0, stream, size.to_bytes(4))


def goaway(last_stream: int, code: ErrorCode, reason: str) -> bytes:
    """Encode GOAWAY, which promises that no stream after `last_stream` is executed."""
    return frame(GOAWAY, 0, 0, last_stream.to_bytes(4) + code.to_bytes(4) + reason.encode())


def without_padding(payload: bytes) -> bytes:
    """Return the content of a frame that has the flag PADDED."""
    if not payload or payload[0] >= len(payload):
        raise Violation("a frame is shorter than its padding")
    return payload[1 : len(payload) - payload[0]]


def require_size(payload: bytes, size: int) -> None:
    """Check the length of a frame whose type fixes it."""
    if len(payload) != size:
        raise Violation(f"a frame has {len(payload)} bytes instead of {size}", ErrorCode.FRAME_SIZE_ERROR)
