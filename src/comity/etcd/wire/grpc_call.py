"""A gRPC call on its HTTP/2 stream: the framing of its messages, and its flow control in both directions."""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator
from typing import Any

from google.protobuf.message import DecodeError

from comity.etcd.wire import frames, grpc_headers
from comity.etcd.wire.calls import CallError, Code, TimedOutError
from comity.etcd.wire.frames import FIRST_WINDOW, FRAME_BYTES, ErrorCode, Violation
from comity.etcd.wire.port import Connection
from comity.etcd.wire.running import Call, too_large
from comity.etcd.wire.sender import Sender

PREFIX_BYTES = 5
"""A message begins with a byte that says whether it is compressed, and with its length."""
CALL_BYTES = 2 << 10
"""What an open call counts as in the port's memory, so that calls without data are bounded too."""
DEADLINE_GRACE_S = 2
"""A client ends its call at the deadline. The server does only this much later, of which the coarse clock of
the port may take a second.
"""
RESENT_IF_UNAVAILABLE = ("LeaseGrant", "LeaseRevoke")
"""The writes that etcd's Go client treats like reads."""


class Calls:
    """The open calls of a connection, and the buffers that they share."""

    def __init__(self, connection: Connection, sender: Sender) -> None:
        self.connection = connection
        self.sender = sender
        self.limits = connection.port.limits
        self.by_stream: dict[int, GrpcCall] = {}
        self.first_window = FIRST_WINDOW
        """How much data the client accepts on a new stream."""
        self.unsent_bytes = 0
        self.unsent_unary_bytes = 0
        self.reserved_bytes = 0
        """The size of the requests that have been allowed to exceed a stream's first window."""
        self.awaiting_reservation: dict[GrpcCall, None] = {}
        self.awaiting_start: dict[GrpcCall, None] = {}
        """Complete unary requests that wait until the client has read earlier replies."""

    def admit_waiting(self) -> None:
        """Let waiting calls continue, in order, as far as there is room."""
        while self.awaiting_reservation and self.reserved_bytes < self.limits.connection_request_bytes:
            call = next(iter(self.awaiting_reservation))
            del self.awaiting_reservation[call]
            call.reserve()
        while self.awaiting_start and self.unsent_unary_bytes < self.limits.connection_reply_bytes:
            call = next(iter(self.awaiting_start))
            del self.awaiting_start[call]
            call.start_unary()


class GrpcCall(Call):
    """A call from its headers until its trailers are sent or its stream is reset.

    Requests stay encoded until the handler takes them, and only then may the client send more.
    """

    has_input_ended = False
    _receive_window = FIRST_WINDOW
    _reserved_bytes = 0
    _arrival: asyncio.Event | None = None
    _has_opened = False
    _unsent: deque[bytes | memoryview] | None = None
    _trailers = b""

    def __init__(self, calls: Calls, stream: int, head: grpc_headers.Head) -> None:
        super().__init__(calls.connection, head.method, head.caller)
        self.send_window = calls.first_window
        self._calls = calls
        self._stream = stream
        self._input = bytearray()
        self._active_s = calls.connection.port.now_s
        """Since when the client has owed us its request, or the reading of an ended call's responses."""
        timeout_s = math.inf if head.timeout_s is None else head.timeout_s
        self._due_s = self._active_s + timeout_s + DEADLINE_GRACE_S

    # -- requests

    def open(self, has_no_input: bool) -> None:
        """Register the call, and start the handler of a stream."""
        self._calls.by_stream[self._stream] = self
        self._hold(CALL_BYTES)
        if has_no_input and not self.has_ended:
            self.receive(b"", 0, True)
        if self.method.is_streaming and not self.has_ended:
            self.start()

    def receive(self, data: bytes, window_bytes: int, is_last: bool) -> None:
        """Take a DATA frame, whose size with its padding is `window_bytes`."""
        if self.has_input_ended:
            self.reset(ErrorCode.STREAM_CLOSED)
            return
        self._receive_window -= window_bytes
        if self._receive_window < 0:
            raise Violation("a stream has exceeded its window", ErrorCode.FLOW_CONTROL_ERROR)
        self.has_input_ended = is_last
        if not self.has_ended:
            self._input += data
            self._hold(len(data))
        if self.has_ended:
            return
        if self.method.is_streaming:
            if self._arrival is not None:
                self._arrival.set()
        elif not is_last:
            self._continue_unary()
        elif self._calls.unsent_unary_bytes < self._calls.limits.connection_reply_bytes:
            self.start_unary()
        else:
            self._calls.awaiting_start[self] = None

    def _continue_unary(self) -> None:
        try:
            size = self._next_size()
            if len(self._input) > size:
                raise _not_one_request()
        except CallError as error:
            self.end(error)
        else:
            self._ask_for(size)

    def start_unary(self) -> None:
        """Start the handler of a unary call whose input has ended."""
        try:
            size = self._next_size()
            if len(self._input) != size:
                raise _not_one_request()
            request = self._take(size)
        except CallError as error:
            self.end(error)
        else:
            self.start(request)

    async def __aiter__(self) -> AsyncIterator[Any]:
        self._arrival = arrival = asyncio.Event()
        while not self.has_ended:
            try:
                size = self._next_size()
                request = self._take(size) if len(self._input) >= size else None
                if request is None and self.has_input_ended and self._input:
                    raise CallError(Code.INTERNAL, "the stream ends within a request, which was not executed")
            except CallError as error:
                self.end(error)
                return
            if request is not None:
                self._hold(-size)
                self._release()
                yield request
            elif self.has_input_ended:
                return
            else:
                self._ask_for(size)
                arrival.clear()
                await arrival.wait()

    def _next_size(self) -> int:
        """Return the size of the next message with its prefix, as far as it is known. Raises `CallError`."""
        data = self._input
        if len(data) < PREFIX_BYTES:
            return PREFIX_BYTES
        if data[0]:
            raise CallError(
                Code.UNIMPLEMENTED,
                "comity does not accept compressed requests, and nothing was changed; turn compression off",
            )
        size = int.from_bytes(data[1:PREFIX_BYTES])
        if size > self._calls.limits.request_bytes:
            raise too_large()
        return PREFIX_BYTES + size

    def _take(self, size: int) -> Any:
        encoded = bytes(self._input[PREFIX_BYTES:size])
        del self._input[:size]
        try:
            return self.method.request.FromString(encoded)
        except DecodeError, UnicodeDecodeError:
            name = self.method.request.__name__
            raise CallError(Code.INTERNAL, f"the request is no valid {name}, and was not executed") from None

    def _ask_for(self, size: int) -> None:
        """Let the client send the rest of a message. A large one first waits for its share of memory."""
        calls = self._calls
        if size > FIRST_WINDOW and not self._reserved_bytes:
            calls.awaiting_reservation[self] = None
            calls.admit_waiting()
            return
        missing = size - len(self._input)
        if self._receive_window < max(missing, FIRST_WINDOW // 2):
            wanted = max(missing, FIRST_WINDOW)
            calls.sender.write(frames.window_update(self._stream, wanted - self._receive_window))
            self._receive_window = wanted

    def reserve(self) -> None:
        """Take the memory for the next message, and ask for its rest."""
        self._reserved_bytes = self._next_size()
        self._calls.reserved_bytes += self._reserved_bytes
        self._active_s = self.connection.port.now_s
        self._ask_for(self._reserved_bytes)

    def _release(self) -> None:
        calls = self._calls
        calls.awaiting_reservation.pop(self, None)
        if self._reserved_bytes:
            calls.reserved_bytes -= self._reserved_bytes
            self._reserved_bytes = 0
            calls.sender.schedule()  # Waiting calls are admitted after a flush.

    # -- responses

    @property
    def is_full(self) -> bool:
        """Whether the client is behind with reading this stream, or with the connection and this stream."""
        calls, unsent = self._calls, self.unsent_bytes
        if not unsent or self.has_ended:
            return False
        limits = calls.limits
        return unsent >= limits.stream_reply_bytes or calls.unsent_bytes >= limits.connection_reply_bytes

    def _queue(self, reply: bytes) -> None:
        sender, size = self._calls.sender, PREFIX_BYTES + len(reply)
        if not self._has_opened:
            self._has_opened = True
            sender.write_headers(self._stream, 0, grpc_headers.OPENING)
        prefix = len(reply).to_bytes(PREFIX_BYTES)
        if (
            not self.unsent_bytes
            and size <= FRAME_BYTES
            and size <= self.send_window
            and sender.is_free(size)
        ):
            self.send_window -= size
            sender.write_data(self._stream, prefix + reply)
            return
        if self._unsent is None:
            self._unsent = deque()
        self._unsent.extend((prefix + reply,) if size <= FRAME_BYTES else (prefix, reply))
        self._count_unsent(size)
        sender.add(self)

    def _count_unsent(self, size: int) -> None:
        self.unsent_bytes += size
        self._calls.unsent_bytes += size
        self.connection.count_replies(size)
        if not self.method.is_streaming:
            self._calls.unsent_unary_bytes += size

    def widen_window(self, size: int) -> None:
        """Change how much more data the client accepts on this stream."""
        self.send_window += size
        if self.send_window > frames.MAX_31_BITS:
            raise Violation("a stream's window is too large", ErrorCode.FLOW_CONTROL_ERROR)
        if self.unsent_bytes:
            self._calls.sender.add(self)

    def send_frame(self) -> bool:
        """Send one DATA frame if the windows allow it. Return True if the stream could send another."""
        sender, unsent = self._calls.sender, self._unsent
        size = min(self.unsent_bytes, FRAME_BYTES, self.send_window, sender.window)
        if size <= 0 or unsent is None:
            return False
        pieces, missing = [], size
        while missing:
            piece = unsent.popleft()
            if len(piece) > missing:
                view = memoryview(piece)
                piece = view[:missing]
                unsent.appendleft(view[missing:])
            pieces.append(piece)
            missing -= len(piece)
        sender.write_data(self._stream, b"".join(pieces))
        self.send_window -= size
        self._count_unsent(-size)
        self._made_room()
        if self.has_ended:
            self._active_s = self.connection.port.now_s
            if not self.unsent_bytes:
                self._send_trailers()
        return self.unsent_bytes > 0 and self.send_window > 0

    # -- the end

    def _queue_status(self, error: CallError | None) -> None:
        if isinstance(error, TimedOutError) and self.method.name in RESENT_IF_UNAVAILABLE:
            error = CallError(Code.UNKNOWN, error.message)  # Clients know the error by its message.
        self._trailers = grpc_headers.SUCCESS if error is None else grpc_headers.trailers(error)
        self._drop_input()
        if self.unsent_bytes:
            self._active_s = self.connection.port.now_s
        else:
            self._send_trailers()

    def _send_trailers(self) -> None:
        sender = self._calls.sender
        block = self._trailers if self._has_opened else grpc_headers.OPENING + self._trailers
        sender.write_headers(self._stream, frames.END_STREAM, block)
        if not self.has_input_ended:
            sender.write(frames.reset(self._stream, ErrorCode.NO_ERROR))
        del self._calls.by_stream[self._stream]
        sender.remove(self)

    def _drop_input(self) -> None:
        self._input.clear()
        self._release()
        self._calls.awaiting_start.pop(self, None)
        if self._arrival is not None:
            self._arrival.set()

    def drop(self) -> None:
        """Forget the call, because its stream or its connection has ended."""
        self.cancel()
        self._drop_input()
        self._count_unsent(-self.unsent_bytes)
        self._unsent = None
        del self._calls.by_stream[self._stream]
        self._calls.sender.remove(self)
        self._calls.sender.schedule()

    def reset(self, code: ErrorCode) -> None:
        """End the stream at once."""
        self._calls.sender.write(frames.reset(self._stream, code))
        self.drop()

    def tick(self) -> None:
        """End a call whose client ignores its deadline, or neither completes its request nor reads its last
        responses. It never ends as cancelled or late, since etcd's Go client would send it again.
        """
        now_s = self.connection.port.now_s
        if now_s >= self._due_s and not self.has_ended:
            self.end(TimedOutError())
            return
        if now_s - self._active_s <= self._calls.limits.stall_s:
            return
        is_receiving = self._reserved_bytes or not self.method.is_streaming
        if self.has_ended:
            if not self._may_stay_unread():
                self.reset(ErrorCode.INTERNAL_ERROR)
        elif is_receiving and not self.has_input_ended and self not in self._calls.awaiting_reservation:
            self.end(CallError(Code.UNAVAILABLE, "the request did not arrive in time, and was not executed"))

    def _may_stay_unread(self) -> bool:
        """Return True for a unary reply that delays no other call. A paused client may still need it, as it
        may have the only copy of deleted values.
        """
        is_stranger = self.connection in self.connection.port.strangers
        return not (self.method.is_streaming or self._calls.awaiting_start or is_stranger)


def _not_one_request() -> CallError:
    return CallError(Code.INTERNAL, "a unary call needs exactly one whole request; nothing was executed")
