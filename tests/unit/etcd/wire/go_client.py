"""A model of when etcd's Go client (3.4 to 3.6) sends a unary call again, and a client that follows it.

Two layers resend. grpc-go does if the server has disowned a stream, by REFUSED_STREAM or by a GOAWAY that
names an earlier one. It turns every other end into a status, from which etcd's interceptor decides.
"""

from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import unquote

import hpack
from tests.unit.etcd.wire.memory_port import Wire, framed, frames_in, request_headers

from comity.etcd.wire import frames
from comity.etcd.wire.calls import Code
from comity.etcd.wire.frames import ErrorCode, frame

CONTEXT_ERRORS = (Code.CANCELLED, Code.DEADLINE_EXCEEDED)
"""The interceptor resends any call after these, unless its context has ended. A server cannot know that: the
client's clock may have stood still, and a client that wakes up can read a status before its timer fires.
"""
REPEATABLE = ("Range", "LeaseGrant", "LeaseRevoke", "LeaseTimeToLive", "LeaseLeases")
"""It resends these after any `UNAVAILABLE`."""
RESENDING_TEXTS = (
    "etcdserver: invalid auth token",
    "etcdserver: user name is empty",
    "etcdserver: revision of auth store is old",
    "etcdserver: rpc not supported for learner",
    "there is no address available",
    "there is no connection available",
)
"""It resends any call after these. For the first three it logs in again, and ignores the code."""
CODE_BY_RESET = {3: 8, 7: 14, 8: 1, 11: 8, 12: 7}
"""gRPC's status for the code of RST_STREAM. The others give `INTERNAL`."""
CODE_BY_HTTP_STATUS = {400: 13, 401: 16, 403: 7, 404: 12, 429: 14, 502: 14, 503: 14, 504: 14}
"""gRPC's status for a response that is not gRPC's. The others give `UNKNOWN`."""


class End(NamedTuple):
    """How an attempt has ended."""

    cause: str
    code: int
    text: str = ""
    is_disowned: bool = False


BROKEN = End("broken connection", Code.UNAVAILABLE)


def is_resent(name, end):
    if end.is_disowned or end.code in CONTEXT_ERRORS or end.text in RESENDING_TEXTS:
        return True
    return name in REPEATABLE and end.code == Code.UNAVAILABLE


def end_by_headers(headers):
    if "content-type" not in headers:
        return End("HTTP status", CODE_BY_HTTP_STATUS.get(int(headers[":status"]), Code.UNKNOWN))
    return End("status", int(headers["grpc-status"]), unquote(headers.get("grpc-message", "")))


@dataclass
class Attempt:
    path: str
    request: bytes
    timeout: str | None
    rest: bytes = b""
    """The frame that completes a request which has been sent in part."""
    headers: dict = field(default_factory=dict)
    end: End | None = None

    @property
    def name(self):
        return self.path.rpartition("/")[2]


class GoConnection:
    """One connection, which ignores the server's limit on streams, as a client does before it knows it."""

    def __init__(self, port):
        self.wire, self.open, self.is_draining = Wire(port), {}, False
        self._next_stream, self._decoder = 1, hpack.Decoder()
        self.wire.feed(frames.PREFACE + frame(frames.SETTINGS, 0, 0))

    def send(self, attempt, is_whole=True):
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        more = [("grpc-timeout", attempt.timeout)] if attempt.timeout else []
        fields = [hpack.NeverIndexedHeaderTuple(*each) for each in request_headers(attempt.path, *more)]
        self.open[stream] = attempt
        attempt.rest = frame(frames.DATA, frames.END_STREAM, stream, framed(attempt.request))
        self.wire.feed(frame(frames.HEADERS, frames.END_HEADERS, stream, hpack.Encoder().encode(fields)))
        if is_whole:
            self.complete_requests()

    def complete_requests(self):
        for attempt in self.open.values():
            self.wire.feed(attempt.rest)
            attempt.rest = b""

    def read(self):
        """Handle the server's frames, and return the attempts that have ended."""
        attempts = list(self.open.values())
        for each in frames_in(self.wire.take()):
            self._on_frame(*each)
        if self.wire.is_closed:
            self.is_draining = True
            self._end(list(self.open), BROKEN)
        return [each for each in attempts if each.end is not None]

    def _on_frame(self, kind, flags, stream, payload):
        if kind == frames.GOAWAY:
            self.is_draining = True
            later = [each for each in self.open if each > int.from_bytes(payload[:4])]
            self._end(later, End("GOAWAY", Code.UNAVAILABLE, is_disowned=True))
        elif kind == frames.DATA:
            self.wire.feed(frames.window_update(0, len(payload)) + frames.window_update(stream, len(payload)))
        elif kind == frames.HEADERS:
            headers = self.open[stream].headers if stream in self.open else {}
            headers.update(self._decoder.decode(payload))
            if flags & frames.END_STREAM and stream in self.open:
                self._end([stream], end_by_headers(headers))
        elif kind == frames.RST_STREAM and stream in self.open:
            code = int.from_bytes(payload)
            is_refused = code == ErrorCode.REFUSED_STREAM
            self._end([stream], End("reset", CODE_BY_RESET.get(code, Code.INTERNAL), is_disowned=is_refused))

    def _end(self, streams, end):
        for stream in streams:
            self.open.pop(stream).end = end
