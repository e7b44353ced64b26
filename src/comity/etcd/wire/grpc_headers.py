"""The headers of a gRPC request, and the headers and trailers of its response."""

from typing import NamedTuple
from urllib.parse import quote

import hpack

from comity.etcd.wire import methods
from comity.etcd.wire.calls import Caller, CallError, Code
from comity.etcd.wire.frames import ErrorCode, Violation
from comity.etcd.wire.port import Connection
from comity.etcd.wire.running import caller_with, parse_timeout_s

MAX_MESSAGE_CHARACTERS = 500
"""Encoded, these fit in a frame and in the 8 KiB that gRPC's clients accept."""
MAX_KNOWN_BLOCKS = 32
_UNESCAPED = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_CONTENT_TYPES = (b"application/grpc", b"application/grpc+proto")


def _block(*headers: tuple[str, str]) -> bytes:
    """Encode headers without the dynamic table, so that a block is the same on every connection."""
    fields = [hpack.NeverIndexedHeaderTuple(*each) for each in headers]
    return hpack.Encoder().encode(fields, huffman=False)


OPENING = _block((":status", "200"), ("content-type", "application/grpc"))
SUCCESS = _block(("grpc-status", "0"))
NO_TABLE = b"\x20"
"""Sets the size of the dynamic table to 0. A client that has lowered its limit waits for this."""
_NOT_GRPC = _block((":status", "415"))


def trailers(error: CallError) -> bytes:
    """Encode the status of a failed call."""
    message = quote(error.message[:MAX_MESSAGE_CHARACTERS], safe=_UNESCAPED, errors="replace")
    return _block(
        ("grpc-status", str(error.code.value)),
        ("grpc-message", message),
        ("grpc-accept-encoding", "identity"),
    )


class Head(NamedTuple):
    """What the headers of a valid request say."""

    method: methods.Method
    caller: Caller
    timeout_s: float | None


class HeadReader:
    """Decodes the header blocks of one connection, which must all pass through it in order."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._decoder = hpack.Decoder(connection.port.limits.header_bytes)
        self._known: dict[bytes, Head | bytes] = {}
        """Blocks that only refer to the table. They mean the same until another kind of block arrives."""

    def read(self, block: bytes) -> Head | bytes:
        """Return a request's head, or the header block that refuses it. Raises `Violation`."""
        head = self._known.get(block)
        if head is not None:
            return head
        try:
            headers = dict(self._decoder.decode(block, raw=True))
        except hpack.OversizedHeaderListError:
            raise Violation("the headers are too large", ErrorCode.ENHANCE_YOUR_CALM) from None
        except hpack.HPACKError, ValueError:
            raise Violation("the headers cannot be decoded", ErrorCode.COMPRESSION_ERROR) from None
        head = self._interpret(headers)
        if block and min(block) > 0x7F and len(self._known) < MAX_KNOWN_BLOCKS:
            self._known[block] = head
        else:
            self._known.clear()
        return head

    def _interpret(self, headers: dict[bytes, bytes]) -> Head | bytes:
        get = headers.get
        if get(b":method") != b"POST" or get(b"content-type", b"").partition(b";")[0] not in _CONTENT_TYPES:
            advice = "this port serves gRPC with protobuf over HTTP/2; use HTTP/1.1 for anything else"
            return _NOT_GRPC + trailers(CallError(Code.INVALID_ARGUMENT, advice))
        path = get(b":path", b"")
        method = methods.BY_GRPC_PATH.get(path)
        if method is None or not self._connection.port.serves(method):
            return OPENING + trailers(methods.unimplemented(path.decode(errors="replace")))
        try:
            timeout_s = parse_timeout_s(get(b"grpc-timeout"))
        except CallError as error:
            return OPENING + trailers(error)
        token = get(b"token") or get(b"authorization")
        return Head(method, caller_with(self._connection.caller, token, get(b"hasleader")), timeout_s)
