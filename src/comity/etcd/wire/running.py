"""Runs the handler of one call, and its cancellation, in either encoding."""

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Any

from comity.etcd.wire.calls import Caller, CallError, Code, Reply, TimedOutError
from comity.etcd.wire.methods import Method
from comity.etcd.wire.port import Connection

_TIMEOUT = re.compile(rb"(\d{1,8})([HMSmun])")
_UNITS_S = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}


def too_large() -> CallError:
    """Return etcd's refusal of a request over the size limit."""
    return CallError(Code.INVALID_ARGUMENT, "etcdserver: request is too large")


def stopped() -> CallError:
    """Return the error that makes etcd's clients take a stream to another server."""
    return CallError(Code.UNAVAILABLE, "etcdserver: server stopped")


def parse_timeout_s(value: bytes | None) -> float | None:
    """Parse the header `grpc-timeout`. Raises `CallError`."""
    if value is None:
        return None
    if (match := _TIMEOUT.fullmatch(value)) is None:
        raise CallError(Code.INVALID_ARGUMENT, "grpc-timeout must be up to 8 digits and a unit, such as 5S")
    return int(match[1]) * _UNITS_S[match[2]]


def caller_with(known: Caller, token: bytes | None, has_leader: bytes | None) -> Caller:
    """Return the caller of a connection, completed by the headers of one call."""
    if not token and has_leader is None:
        return known
    text = (token or b"").decode("latin-1").removeprefix("Bearer ")
    return Caller(
        text, known.certificate_user, known.certificate_issued_ms, known.address, has_leader == b"true"
    )


def status_of(error: BaseException) -> CallError:
    """Return the status for a handler's exception, and report one that is a bug."""
    cause = error
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    if isinstance(cause, CallError):
        return cause
    context = {"message": "a handler of etcd's API failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)
    return CallError(
        Code.INTERNAL, "comity: the call failed, and may have taken effect; see the log of comity etcd"
    )


class Call:
    """One call, which is also the `Stream` of a streaming handler. A subclass carries its messages."""

    # Most calls change few of these, so they begin as attributes of the class.
    has_ended = False
    """Whether the status is decided. Responses may still be unsent."""
    unsent_bytes = 0
    _held_bytes = 0
    _handler: asyncio.Future[Any] | None = None
    _room: asyncio.Event | None = None

    def __init__(self, connection: Connection, method: Method, caller: Caller) -> None:
        self.connection = connection
        self.method = method
        self.caller = caller
        self._began_s = connection.port.loop.time()

    # -- for subclasses

    def __aiter__(self) -> AsyncIterator[Any]:
        raise NotImplementedError

    def _queue(self, reply: bytes) -> None:
        """Take a response in protobuf's encoding, and count it in `unsent_bytes` until it is sent."""
        raise NotImplementedError

    def _queue_status(self, error: CallError | None) -> None:
        """Take the status, which follows the responses."""
        raise NotImplementedError

    def _hold(self, size: int) -> None:
        self._held_bytes += size
        self.connection.hold(size)

    def _made_room(self) -> None:
        if self._room is not None and not self.is_full:
            self._room.set()

    # -- for streaming handlers

    def send(self, reply: Reply) -> None:
        """Queue a response."""
        if self.has_ended:
            return
        port = self.connection.port
        if self.unsent_bytes > port.limits.stream_overflow_bytes:
            self.end(CallError(Code.RESOURCE_EXHAUSTED, "comity: the client reads this stream too slowly"))
            return
        if self.connection in port.strangers and port.service.knows(self.caller):
            del port.strangers[self.connection]
        self._queue(reply if isinstance(reply, bytes) else reply.SerializeToString())
        if self.unsent_bytes:
            port.shed_replies()

    @property
    def is_full(self) -> bool:
        """Whether the client is behind with reading."""
        return not self.has_ended and self.unsent_bytes >= self.connection.port.limits.stream_reply_bytes

    async def drain(self) -> None:
        """Wait until the stream is not full."""
        if self.has_ended:
            await asyncio.sleep(0)  # A sender's loop must get its cancellation.
        while self.is_full:
            if self._room is None:
                self._room = asyncio.Event()
            self._room.clear()
            await self._room.wait()

    # -- for the session

    def start(self, request: Any = None) -> None:
        """Start the handler. A unary one gets `request`."""
        port, name = self.connection.port, self.method.name
        try:
            work: Any
            if self.method.is_streaming:
                work = port.service.streaming[name](self)
            else:
                work = port.service.unary[name](request, self.caller)
            self._handler = asyncio.ensure_future(work, loop=port.loop)
        except Exception as error:  # noqa: BLE001
            self.end(status_of(error))
        else:
            self._handler.add_done_callback(self._on_handled)

    def _on_handled(self, handler: asyncio.Future[Any]) -> None:
        self._handler = None
        if handler.cancelled():
            self.end(TimedOutError())
            return
        error = handler.exception()
        if error is None and not self.method.is_streaming:
            try:
                self.send(handler.result())
            except Exception as failure:  # noqa: BLE001
                error = failure
        self.end(None if error is None else status_of(error))

    def end(self, error: CallError | None) -> None:
        """Stop the handler, and send a status, unless the call has ended."""
        if not self.has_ended:
            self._stop(Code.OK if error is None else error.code)
            self._queue_status(error)

    def cancel(self) -> None:
        """Stop the handler, without a status."""
        if not self.has_ended:
            self._stop(Code.CANCELLED)

    def _stop(self, code: Code) -> None:
        self.has_ended = True
        if self._handler is not None:
            self._handler.cancel()
        self._hold(-self._held_bytes)
        self._made_room()
        port = self.connection.port
        if port.service.on_call_ended is not None:
            port.service.on_call_ended(self.method.name, code, port.loop.time() - self._began_s)
