"""The input of an HTTP/2 connection (RFC 9113): as much of the protocol as a gRPC server needs.

There is no push, and priorities are ignored. Nearly every violation ends the whole connection, which
section 5.4.1 allows.
"""

from comity.etcd.wire import frames
from comity.etcd.wire.frames import FRAME_BYTES, HEAD, MAX_31_BITS, ErrorCode, Violation
from comity.etcd.wire.grpc_call import Calls, GrpcCall
from comity.etcd.wire.grpc_headers import HeadReader
from comity.etcd.wire.port import Connection
from comity.etcd.wire.running import stopped
from comity.etcd.wire.sender import Sender

RECEIVE_WINDOW = 4 << 20
"""The connection's window. It is refilled as data arrives, because the streams' windows bound the memory."""
TURN_WORK = 512
"""How many frames of one connection are read before the loop serves others. Long headers count as several."""
MAX_CONTINUATIONS = 16
MAX_SETTINGS = 32
MAX_UNSENT_BYTES = 1 << 20
"""Input waits while the transport has this much. Data alone stays far below, so the client is not reading."""
SMALL_DATA_BYTES = 5
"""No message is shorter, so a DATA frame below this counts as a control frame, unless it is the last."""


class Http2:
    """The session of a connection that has begun with HTTP/2's preface."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._limits = limits = connection.port.limits
        self._sender = Sender(connection, self._on_flushed)
        self._calls = Calls(connection, self._sender)
        self._heads = HeadReader(connection)
        self._input = b""
        self._offset = 0
        self._preface_bytes = len(frames.PREFACE)
        self._work = 0
        self._is_reading = True
        self._has_settings = False
        self._received_bytes = 0
        """The data since the connection's window was last refilled."""
        self._last_stream = 0
        self._last_accepted: int | None = None
        """The stream that our GOAWAY has named."""
        self._block_parts: list[bytes] = []
        """The start of a header block that CONTINUATION frames must complete."""
        self._block_stream = self._block_flags = 0
        settings = frames.SETTING.pack(frames.MAX_CONCURRENT_STREAMS, limits.streams)
        settings += frames.SETTING.pack(frames.MAX_HEADER_LIST_SIZE, limits.header_bytes)
        self._sender.write(frames.frame(frames.SETTINGS, 0, 0, settings))
        self._sender.write(frames.window_update(0, RECEIVE_WINDOW - frames.FIRST_WINDOW))

    # -- the session

    def receive(self, data: bytes) -> None:
        """Handle input."""
        self._input = self._input[self._offset :] + data
        self._offset, self._preface_bytes = self._preface_bytes, 0
        if self._is_reading:
            self._read()

    def resume_writing(self) -> None:
        """Continue, because the transport has room again."""
        self._sender.schedule()

    def tick(self) -> None:
        """Enforce the time limits."""
        connection, limits, sender = self._connection, self._limits, self._sender
        sender.allowance = min(sender.allowance + limits.control_frames_per_s, limits.control_frames)
        sender.allowance += len(self._calls.by_stream)  # In an outage, clients cancel all their calls.
        for call in list(self._calls.by_stream.values()):
            call.tick()
        age_s = connection.port.now_s - connection.opened_s
        if not self._has_settings and age_s > limits.handshake_s:
            connection.abort()
        elif age_s > limits.stall_s and connection in connection.port.strangers and not self._calls.by_stream:
            self._go_away("no call on this connection has shown a permission")

    def shut_down(self) -> None:
        """Accept no more calls, end the streams, and close once the unary calls are answered."""
        self._go_away("the server is stopping")
        for call in list(self._calls.by_stream.values()):
            if call.method.is_streaming:
                call.end(stopped())

    def abandon(self) -> None:
        """Cancel all calls."""
        for call in list(self._calls.by_stream.values()):
            call.drop()

    def _go_away(self, reason: str) -> None:
        if self._last_accepted is None:
            self._last_accepted = self._last_stream
            self._sender.write(frames.goaway(self._last_stream, ErrorCode.NO_ERROR, reason))

    def _on_flushed(self) -> None:
        connection = self._connection
        if connection.is_closing:
            return
        if self._last_accepted is not None and not self._calls.by_stream:
            connection.close()
            return
        self._calls.admit_waiting()
        if self._is_unread():
            return
        self._work = 0
        if not self._is_reading:
            self._is_reading = True
            self._read()
            if self._is_reading and not connection.is_closing:
                connection.transport.resume_reading()

    def _is_unread(self) -> bool:
        connection = self._connection
        return connection.is_congested and connection.transport.get_write_buffer_size() > MAX_UNSENT_BYTES

    # -- frames

    def _read(self) -> None:
        try:
            self._read_frames()
        except Violation as violation:
            last = self._last_stream if self._last_accepted is None else self._last_accepted
            self._sender.write(frames.goaway(last, violation.code, str(violation)))
            self._sender.flush()
            self._connection.close()

    def _read_frames(self) -> None:
        data, at, connection = self._input, self._offset, self._connection
        while at + 9 <= len(data) and not connection.is_closing:
            if self._work >= TURN_WORK:
                self._is_reading = False
                connection.transport.pause_reading()
                self._sender.schedule()
                self._offset = at
                return
            word, flags, stream = HEAD.unpack_from(data, at)
            if word >> 8 > FRAME_BYTES:
                raise Violation("a frame is too large", ErrorCode.FRAME_SIZE_ERROR)
            end = at + 9 + (word >> 8)
            if end > len(data):
                break
            self._work += 1
            self._on_frame(word & 0xFF, flags, stream & MAX_31_BITS, data[at + 9 : end])
            at = end
        self._input, self._offset = data[at:], 0

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if self._block_parts or kind == frames.CONTINUATION:
            self._on_continuation(kind, flags, stream, payload)
        elif not self._has_settings and (kind != frames.SETTINGS or flags & frames.ACK):
            raise Violation("the first frame must be SETTINGS")
        elif kind == frames.HEADERS:
            self._on_headers(flags, stream, payload)
        elif kind == frames.DATA:
            self._on_data(flags, stream, payload)
        else:
            self._count_control_frame()
            self._on_control_frame(kind, flags, stream, payload)

    def _count_control_frame(self) -> None:
        self._sender.allowance -= 1
        if self._sender.allowance < 0:
            raise Violation("too many frames that advance no call", ErrorCode.ENHANCE_YOUR_CALM)

    def _call_on(self, stream: int) -> GrpcCall | None:
        """Return the call on a stream, or None if the stream has closed."""
        if not stream & 1 or stream > self._last_stream:
            raise Violation(f"stream {stream} was never opened")
        return self._calls.by_stream.get(stream)

    def _on_data(self, flags: int, stream: int, payload: bytes) -> None:
        call, is_last = self._call_on(stream), bool(flags & frames.END_STREAM)
        self._received_bytes += len(payload)
        if self._received_bytes >= RECEIVE_WINDOW // 2:
            self._sender.write(frames.window_update(0, self._received_bytes))
            self._received_bytes = 0
        data = frames.without_padding(payload) if flags & frames.PADDED else payload
        if len(data) < SMALL_DATA_BYTES and not is_last:
            self._count_control_frame()
        if call is not None:
            call.receive(data, len(payload), is_last)

    def _on_headers(self, flags: int, stream: int, payload: bytes) -> None:
        if not stream & 1:
            raise Violation("a client's streams have odd numbers")
        if flags & frames.PADDED:
            payload = frames.without_padding(payload)
        if flags & frames.HAS_PRIORITY:
            frames.require_size(payload[:5], 5)
            payload = payload[5:]
        if flags & frames.END_HEADERS:
            self._on_block(flags, stream, payload)
        else:
            self._block_parts, self._block_stream, self._block_flags = [payload], stream, flags

    def _on_continuation(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        parts = self._block_parts
        if not parts or kind != frames.CONTINUATION or stream != self._block_stream:
            raise Violation("CONTINUATION frames must directly follow their HEADERS")
        parts.append(payload)
        if len(parts) > MAX_CONTINUATIONS or sum(map(len, parts)) > self._limits.header_bytes:
            raise Violation("the headers are too large", ErrorCode.ENHANCE_YOUR_CALM)
        if flags & frames.END_HEADERS:
            self._block_parts = []
            self._on_block(self._block_flags, stream, b"".join(parts))

    def _on_block(self, flags: int, stream: int, block: bytes) -> None:
        self._work += len(block) >> 5
        head = self._heads.read(block)
        is_last, calls, sender = bool(flags & frames.END_STREAM), self._calls, self._sender
        if stream <= self._last_stream:
            self._count_control_frame()
            if (call := calls.by_stream.get(stream)) is not None:
                call.reset(ErrorCode.PROTOCOL_ERROR)  # A gRPC request has no trailers.
            return
        self._last_stream = stream
        if self._last_accepted is not None or len(calls.by_stream) >= self._limits.streams:
            self._count_control_frame()
            sender.write(frames.reset(stream, ErrorCode.REFUSED_STREAM))
        elif isinstance(head, bytes):
            sender.write_headers(stream, frames.END_STREAM, head)
            if not is_last:
                sender.write(frames.reset(stream, ErrorCode.NO_ERROR))
        else:
            GrpcCall(calls, stream, head).open(is_last)

    def _on_control_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == frames.WINDOW_UPDATE:
            self._on_window_update(stream, payload)
        elif kind == frames.RST_STREAM:
            frames.require_size(payload, 4)
            if (call := self._call_on(stream)) is not None:
                call.drop()
        elif kind == frames.PUSH_PROMISE:
            raise Violation("a client cannot push")
        elif kind in (frames.PING, frames.SETTINGS, frames.GOAWAY) and stream:
            raise Violation("a frame about the connection names a stream")
        elif kind == frames.PING:
            frames.require_size(payload, 8)
            if not flags & frames.ACK:
                self._sender.write(frames.frame(frames.PING, frames.ACK, 0, payload))
        elif kind == frames.SETTINGS:
            self._on_settings(flags, payload)

    def _on_window_update(self, stream: int, payload: bytes) -> None:
        frames.require_size(payload, 4)
        size = int.from_bytes(payload) & MAX_31_BITS
        if not size:
            raise Violation("a window update must be positive")
        if not stream:
            self._sender.window += size
            if self._sender.window > MAX_31_BITS:
                raise Violation("the connection's window is too large", ErrorCode.FLOW_CONTROL_ERROR)
            self._sender.schedule()
        elif (call := self._call_on(stream)) is not None:
            call.widen_window(size)

    def _on_settings(self, flags: int, payload: bytes) -> None:
        if flags & frames.ACK:
            frames.require_size(payload, 0)
            return
        count = len(payload) // frames.SETTING.size
        frames.require_size(payload, count * frames.SETTING.size)
        if count > MAX_SETTINGS:
            raise Violation("too many settings", ErrorCode.ENHANCE_YOUR_CALM)
        settings, calls = dict(frames.SETTING.iter_unpack(payload)), self._calls
        window = settings.get(frames.INITIAL_WINDOW_SIZE, calls.first_window)
        if window > MAX_31_BITS:
            raise Violation("the initial window is too large", ErrorCode.FLOW_CONTROL_ERROR)
        frame_bytes = settings.get(frames.MAX_FRAME_SIZE, FRAME_BYTES)
        if not FRAME_BYTES <= frame_bytes < 1 << 24 or settings.get(frames.ENABLE_PUSH, 0) > 1:
            raise Violation("a setting is out of range")
        if window != calls.first_window:
            self._work += len(calls.by_stream) >> 3
            for call in calls.by_stream.values():
                call.widen_window(window - calls.first_window)
            calls.first_window = window
        if frames.HEADER_TABLE_SIZE in settings:
            self._sender.must_reset_table = True
        self._has_settings = True
        self._sender.write(frames.frame(frames.SETTINGS, frames.ACK, 0))
