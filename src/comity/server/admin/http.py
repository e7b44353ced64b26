"""A minimal HTTP server for the admin port, built on h11. Each connection serves one small request.

The admin port needs so little that a full web server would only add resources that are not bounded.
"""

import asyncio
import json
import socket
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any, cast

import h11
import msgspec

from comity.server.lingering_close import LINGER_S, StallTimer
from comity.server.listener import Listener, PendingConnections
from comity.server.tls import Tls

MAX_HEAD_BYTES = 16 << 10
MAX_BODY_BYTES = 64 << 10
"""The size limits of a request. An admin request needs only a few hundred bytes."""
MAX_PENDING_CONNECTIONS = 16
MAX_CONNECTIONS = 24
"""The limits on connections that have not sent a complete request yet, and on all connections."""
REQUEST_TIMEOUT_S = 5.0
"""The time limit for receiving a request."""
CONNECTION_TIMEOUT_S = 30.0
"""The time limit for receiving a request and responding to it."""


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """An HTTP request, with header names in lower case.

    `local` is the server's IP address, and `remote` is the client's.
    """

    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    local: str
    remote: str = ""
    query: str = ""


class Response(msgspec.Struct, frozen=True):
    """An HTTP response."""

    status: int
    body: bytes
    media_type: str = "application/json"
    headers: tuple[tuple[str, str], ...] = ()


def json_response(content: object, status: int = 200) -> Response:
    return Response(status, json.dumps(content).encode() + b"\n")


def text_response(text: str, status: int = 200, media_type: str = "text/plain; charset=utf-8") -> Response:
    return Response(status, text.encode(), media_type)


def error_response(status: int, reason: str) -> Response:
    """Return a JSON response with an error message."""
    return json_response({"error": reason}, status)


Handler = Callable[[Request], Awaitable[Response]]


class Exchange(asyncio.Protocol):
    """The asyncio protocol of one HTTP connection, which serves a single request."""

    def __init__(self, server: HttpServer) -> None:
        self.server = server
        self.transport: asyncio.Transport | None = None
        self._parser = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        self._request: h11.Request | None = None
        self._body = bytearray()
        self._response_task: asyncio.Task[None] | None = None
        self._answered = False
        self._abort_timer: asyncio.TimerHandle | None = None
        self._linger_timer: StallTimer | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.server.exchanges.add(self)
        self.server.pending_connections.add(self.transport)
        self._abort_timer = asyncio.get_running_loop().call_later(CONNECTION_TIMEOUT_S, self.transport.abort)

    def data_received(self, data: bytes) -> None:
        """Parse request data. Input after a complete request is ignored."""
        if self._answered or self._response_task is not None:
            return
        try:
            self._parser.receive_data(data)
            self._process_parser_events()
        except h11.RemoteProtocolError as error:
            self._send_response(error_response(error.error_status_hint, f"malformed HTTP request: {error}"))

    def _process_parser_events(self) -> None:
        while True:
            event = self._parser.next_event()
            if isinstance(event, h11.Request):
                self._request = event
                length = dict(event.headers).get(b"content-length", b"0")
                if int(length) > MAX_BODY_BYTES:
                    break
                if self._parser.they_are_waiting_for_100_continue:
                    self._write(h11.InformationalResponse(status_code=100, headers=[]))
            elif isinstance(event, h11.Data):
                self._body += event.data
                if len(self._body) > MAX_BODY_BYTES:
                    break
            elif isinstance(event, h11.EndOfMessage):
                self._response_task = asyncio.get_running_loop().create_task(self._respond())
                return
            else:
                return
        self._send_response(
            error_response(413, f"the request body exceeds the limit of {MAX_BODY_BYTES} bytes")
        )

    async def _respond(self) -> None:
        assert self.transport is not None
        assert self._request is not None
        self.server.pending_connections.remove(self.transport)
        local = self.transport.get_extra_info("sockname")
        remote = self.transport.get_extra_info("peername")
        path, _, query = self._request.target.decode("ascii").partition("?")
        request = Request(
            method=self._request.method.decode("ascii"),
            path=path,
            query=query,
            headers={name.decode("ascii"): value.decode("latin-1") for name, value in self._request.headers},
            body=bytes(self._body),
            local=str(local[0]) if local else "",
            remote=str(remote[0]) if remote else "",
        )
        try:
            response = await self.server.handler(request)
        except Exception as error:  # noqa: BLE001  # A failing admin request must not stop the node.
            self.server.log_event("admin request failed", path=request.path, exc_info=error)
            response = error_response(500, f"{type(error).__name__}: {error}; see the log of this node")
        self._send_response(response)

    def _send_response(self, response: Response) -> None:
        """Send the response and start closing the connection."""
        assert self.transport is not None
        self._answered = True
        self.server.pending_connections.remove(self.transport)
        if self.transport.is_closing():
            return
        headers = [
            ("content-type", response.media_type),
            ("content-length", str(len(response.body))),
            ("connection", "close"),
            *response.headers,
        ]
        reason = HTTPStatus(response.status).phrase
        self._write(h11.Response(status_code=response.status, headers=headers, reason=reason))
        if self._request is None or self._request.method != b"HEAD":
            self._write(h11.Data(data=response.body))
        self._write(h11.EndOfMessage())
        if self.transport.can_write_eof():
            self.transport.write_eof()
            self._linger_timer = StallTimer(self.transport, LINGER_S, self.transport.abort)
        else:  # A TLS transport lingers by itself.
            self.transport.close()

    def _write(self, event: Any) -> None:
        assert self.transport is not None
        data = self._parser.send(event)
        if data:
            self.transport.write(data)

    def eof_received(self) -> bool:
        """Keep a half-closed connection open until its request has been answered."""
        return self._response_task is not None and not self._answered

    def connection_lost(self, exc: Exception | None) -> None:
        assert self.transport is not None
        self.server.exchanges.discard(self)
        self.server.pending_connections.remove(self.transport)
        for timer in (self._abort_timer, self._linger_timer):
            if timer is not None:
                timer.cancel()


class HttpServer:
    """Serves HTTP requests on listening sockets by passing them to `handler`."""

    def __init__(
        self,
        sockets: list[socket.socket],
        handler: Handler,
        log_event: Callable[..., None],
        tls: Tls | None = None,
    ) -> None:
        self.handler = handler
        self.log_event = log_event
        self.exchanges: set[Exchange] = set()
        self.pending_connections = PendingConnections(MAX_PENDING_CONNECTIONS, REQUEST_TIMEOUT_S)
        self.listener = Listener(
            sockets,
            lambda: Exchange(self),
            self._free_slots,
            log_event,
            (lambda: tls.admin_port_context) if tls is not None else None,
            tls is not None and tls.optional,
        )

    def unsent_bytes(self) -> int:
        """Return the size of the responses that clients have not read."""
        return sum(each.transport.get_write_buffer_size() for each in self.exchanges if each.transport)

    def _free_slots(self) -> int:
        return MAX_CONNECTIONS - len(self.exchanges)

    def close(self) -> None:
        """Stop listening, and abort all open connections."""
        self.listener.close()
        for exchange in list(self.exchanges):
            if exchange.transport is not None:
                exchange.transport.abort()
