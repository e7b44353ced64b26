"""A call through the JSON gateway. Its requests arrive together, and a stream's responses are lines."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator
from typing import Any, Protocol

from comity.etcd.wire import json_messages
from comity.etcd.wire.calls import Caller, CallError, Code, Page
from comity.etcd.wire.methods import Method
from comity.etcd.wire.port import Connection
from comity.etcd.wire.running import Call

TURN_PIECES = 256
"""How many pieces of JSON are made before the loop serves others."""


class Response(Protocol):
    """Where a call's response goes."""

    async def send_page(self, page: Page) -> None:
        """Send the whole response."""

    async def send_chunk(self, data: bytes, status: int = 200) -> None:
        """Send a part of the response. The first one sets the status."""


class JsonCall(Call):
    """A call whose responses wait in protobuf's encoding, which is smaller, until the client reads them."""

    _deadline: asyncio.TimerHandle | None = None

    def __init__(
        self, connection: Connection, method: Method, caller: Caller, timeout_s: float | None
    ) -> None:
        super().__init__(connection, method, caller)
        self._requests: deque[Any] = deque()
        self._replies: deque[bytes] = deque()
        self._error: CallError | None = None
        self._changed = asyncio.Event()
        if timeout_s is not None:
            self._expire_at(time.monotonic() + timeout_s)

    def _expire_at(self, due_s: float) -> None:
        """End the call at a monotonic time, and not before it, as uvloop's timers would."""
        if (left_s := due_s - time.monotonic()) > 0:
            self._deadline = self.connection.port.loop.call_later(left_s, self._expire_at, due_s)
        else:
            self.end(CallError(Code.DEADLINE_EXCEEDED, "context deadline exceeded"))

    def _stop(self, code: Code) -> None:
        super()._stop(code)
        if self._deadline is not None:
            self._deadline.cancel()

    async def __aiter__(self) -> AsyncIterator[Any]:
        while self._requests and not self.has_ended:
            yield self._requests.popleft()

    def _queue(self, reply: bytes) -> None:
        self._replies.append(reply)
        self.unsent_bytes += len(reply) + 1  # An empty message takes room too.
        self.connection.count_replies(len(reply) + 1)
        self._changed.set()

    def _queue_status(self, error: CallError | None) -> None:
        self._error = error
        self._changed.set()

    async def run(self, body: bytes, response: Response) -> None:
        """Execute the requests in `body`, and send the responses."""
        try:
            self._requests.extend(
                json_messages.parse_requests(body, self.method, self.connection.port.limits)
            )
        except CallError as error:
            self.end(error)
        if not self.has_ended:
            self.start(None if self.method.is_streaming else self._requests.popleft())
        await (self._answer_stream(response) if self.method.is_streaming else self._answer_once(response))

    async def _answer_once(self, response: Response) -> None:
        await self._wait()
        if self._error is None:
            await response.send_page(Page(await self._next_json(b"", b"")))
        else:
            status = json_messages.http_status(self._error)
            await response.send_page(Page(json_messages.unary_error(self._error), status))

    async def _answer_stream(self, response: Response) -> None:
        while self._replies or not self.has_ended:
            await self._wait()
            if self._replies:
                # Some clients take each chunk for one message.
                await response.send_chunk(await self._next_json(b'{"result":', b"}\n"))
        if self._error is None:
            await response.send_chunk(b"")
        else:
            status = json_messages.http_status(self._error)
            await response.send_chunk(json_messages.stream_error(self._error), status)

    async def _wait(self) -> None:
        while not self._replies and not self.has_ended:
            self._changed.clear()
            await self._changed.wait()

    async def _next_json(self, before: bytes, after: bytes) -> bytes:
        reply, pieces, turn_bytes = self._replies.popleft(), [before], 0
        for piece in json_messages.pieces_of(self.method.response.FromString(reply)):
            pieces.append(piece)
            turn_bytes += len(piece)
            if turn_bytes > json_messages.PIECE_BYTES or len(pieces) % TURN_PIECES == 0:
                turn_bytes = 0
                await asyncio.sleep(0)
        self.unsent_bytes -= len(reply) + 1
        self.connection.count_replies(-len(reply) - 1)
        self._made_room()
        return b"".join([*pieces, after])
