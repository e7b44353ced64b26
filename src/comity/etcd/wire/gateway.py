"""The HTTP/1 side of the port: etcd's JSON gateway, and plain pages such as `/version`."""

import asyncio
from collections.abc import Coroutine
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qs

import h11

from comity.etcd.wire import json_messages, methods
from comity.etcd.wire.calls import Caller, CallError, Code, Page
from comity.etcd.wire.json_call import JsonCall
from comity.etcd.wire.port import Connection
from comity.etcd.wire.running import caller_with, parse_timeout_s, status_of, stopped, too_large
from comity.formats.etcd_limits import TXN_OPS
from comity.server.admin.rebinding import may_be_rebound
from comity.server.lingering_close import unread_bytes

TURN_BYTES = 256 << 10
"""The most that one connection sends before the loop serves others."""
TURN_EVENTS = 256
"""The most parts of a request that are read before the loop serves others."""
JSON_BYTES_PER_OPERATION = 512
"""The room for the names of the fields of a comparison and two operations."""
PROBE_PATHS = ("/health", "/livez", "/readyz")
"""These show no data, and load balancers ask for them under any name."""


class Refusal(Exception):
    """Answers a request with an error, and closes the connection because the body may be unread."""

    def __init__(self, error: CallError, status: int = 0) -> None:
        super().__init__(error.message)
        self.page = Page(json_messages.unary_error(error), status or json_messages.http_status(error))


class Gateway:
    """The session of an HTTP/1 connection. One task serves its requests, one after another."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._port = port = connection.port
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=port.limits.header_bytes)
        self._arrival, self._room = asyncio.Event(), asyncio.Event()
        self._unparsed_bytes = 0
        """The input since the parser last ran out of it."""
        self._event_count = 0
        self._held_bytes = 0
        self._is_head_only = False
        self._is_answering = False
        self._is_stopping = False
        self._call: JsonCall | None = None
        self._due_s: int | None = connection.opened_s + port.limits.handshake_s
        """When the client must have sent its request."""
        self._unread_bytes, self._unread_since_s = 0, port.now_s
        self._task = port.loop.create_task(self._serve())

    # -- the session

    def receive(self, data: bytes) -> None:
        """Handle input."""
        self._http.receive_data(data)
        self._arrival.set()
        self._unparsed_bytes += len(data)
        if self._unparsed_bytes > self._port.limits.header_bytes:
            self._connection.transport.pause_reading()
        if self._due_s is None and not self._is_answering:
            self._due_s = self._port.now_s + self._port.limits.stall_s

    def resume_writing(self) -> None:
        """Continue, because the transport has room again."""
        self._unread_since_s = self._port.now_s
        self._room.set()

    def tick(self) -> None:
        """Close the connection if a request is late, or if the client does not read an ended response."""
        connection, now_s = self._connection, self._port.now_s
        is_owed = connection.is_congested and (self._call is None or self._call.has_ended)
        unread = unread_bytes(connection.transport) if is_owed else 0
        if not unread or unread != self._unread_bytes:
            self._unread_bytes, self._unread_since_s = unread, now_s
        is_late = self._due_s is not None and now_s > self._due_s
        if is_late or now_s - self._unread_since_s > self._port.limits.stall_s:
            connection.abort()

    def shut_down(self) -> None:
        """End a stream, and close once the current request is answered."""
        self._is_stopping = True
        if not self._is_answering:
            self._connection.close()
        elif self._call is not None and self._call.method.is_streaming:
            self._call.end(stopped())

    def abandon(self) -> None:
        """Cancel the current call."""
        self._task.cancel()
        self._end_request()

    def _end_request(self) -> None:
        if self._call is not None:
            self._call.cancel()
        self._call, self._is_answering = None, False
        self._connection.hold(-self._held_bytes)
        self._held_bytes = 0

    # -- requests

    async def _serve(self) -> None:
        try:
            while await self._serve_request():
                self._http.start_next_cycle()
                is_stranger = self._connection in self._port.strangers
                self._due_s = self._port.now_s + self._port.limits.stall_s if is_stranger else None
        finally:
            self._connection.close()

    async def _serve_request(self) -> bool:
        """Answer one request. Return True if another may follow."""
        try:
            await (await self._read_request())
        except h11.RemoteProtocolError as error:
            problem = CallError(Code.INVALID_ARGUMENT, f"malformed HTTP request: {str(error)[:200]}")
            await self._refuse(Refusal(problem, error.error_status_hint))
        except Refusal as refusal:
            await self._refuse(refusal)
        self._write(self._http.send(h11.EndOfMessage()))
        self._end_request()
        return self._http.our_state is h11.DONE and not self._is_stopping

    async def _refuse(self, refusal: Refusal) -> None:
        self._is_stopping = True
        await self.send_page(refusal.page)

    async def _next_event(self) -> object:
        self._event_count += 1
        if self._event_count % TURN_EVENTS == 0:
            await asyncio.sleep(0)
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._unparsed_bytes = 0
            self._connection.transport.resume_reading()
            self._arrival.clear()
            await self._arrival.wait()
        return event

    async def _read_request(self) -> Coroutine[Any, Any, None]:
        """Read a request, and return the work of answering it. Raises `Refusal`."""
        self._is_head_only = False
        request = await self._next_event()
        assert isinstance(request, h11.Request)
        self._is_head_only = request.method == b"HEAD"
        self._due_s = self._port.now_s + self._port.limits.stall_s
        headers = dict(request.headers)
        path, _, query = request.target.decode("latin-1").partition("?")
        self._check_head(request, path, headers)
        method = self._route(request.method, path)
        try:
            timeout_s = parse_timeout_s(headers.get(b"grpc-timeout"))
        except CallError as error:
            raise Refusal(error) from None
        token = headers.get(b"authorization") or headers.get(b"grpc-metadata-token")
        caller = caller_with(self._connection.caller, token, headers.get(b"grpc-metadata-hasleader"))
        body = await self._read_body(int(headers.get(b"content-length", 0)))
        self._is_answering, self._due_s = True, None
        if method is None:
            return self._answer_page(path, query, caller)
        self._call = JsonCall(self._connection, method, caller, timeout_s)
        return self._call.run(body, self)

    def _check_head(self, request: h11.Request, path: str, headers: dict[bytes, bytes]) -> None:
        """Refuse a head that is too large, and what a web page can make a browser send."""
        size = len(request.target) + sum(len(name) + len(value) for name, value in request.headers)
        if size > self._port.limits.header_bytes:
            raise Refusal(CallError(Code.INVALID_ARGUMENT, "the headers are too large"), 431)
        if b"origin" in headers:
            # Browsers send Origin with every POST. The media type proves nothing: etcd accepts any.
            raise Refusal(CallError(Code.PERMISSION_DENIED, "requests from web pages are not allowed"))
        transport = self._connection.transport
        if transport.get_extra_info("sslcontext") is not None or path.startswith(PROBE_PATHS):
            return  # With TLS, the browser checks the name against the certificate.
        host = headers.get(b"host", b"").decode("latin-1")
        local = (transport.get_extra_info("sockname") or ("",))[0]
        if may_be_rebound(host, local, self._port.allowed_hosts):
            problem = f"the host {host[:200]!r} is not allowed on this port; use the address {local}"
            raise Refusal(CallError(Code.PERMISSION_DENIED, problem), 421)

    def _route(self, verb: bytes, path: str) -> methods.Method | None:
        """Return the method at a path, or None for a page. Raises `Refusal`."""
        method = methods.BY_JSON_PATH.get(path)
        if path in self._port.service.pages:
            verbs = ("GET", "HEAD")
        elif method is not None and self._port.serves(method):
            verbs = ("POST", "POST")
        elif path[1:].partition("/")[0] in methods.JSON_PREFIXES:
            raise Refusal(methods.unimplemented(path))
        elif path.startswith("/v2/"):
            raise Refusal(CallError(Code.NOT_FOUND, methods.NO_V2_API))
        else:
            raise Refusal(CallError(Code.NOT_FOUND, f"there is no {path[:200]}; etcd's API is under /v3/"))
        if verb.decode() not in verbs:
            raise Refusal(CallError(Code.UNIMPLEMENTED, f"{path} needs the HTTP method {verbs[0]}"), 405)
        return method

    async def _read_body(self, declared_bytes: int) -> bytes:
        limits = self._port.limits
        # Twice the size leaves room for base64, and for the names of the fields of a usual transaction.
        limit = 2 * limits.request_bytes + JSON_BYTES_PER_OPERATION * max(0, limits.txn_ops - TXN_OPS)
        if declared_bytes > limit:
            raise Refusal(too_large())
        if self._http.they_are_waiting_for_100_continue:
            self._write(self._http.send(h11.InformationalResponse(status_code=100, headers=[])))
        body = bytearray()
        while isinstance(event := await self._next_event(), h11.Data):
            if len(body) + len(event.data) > limit:
                raise Refusal(too_large())
            body += event.data
            self._held_bytes += len(event.data)
            self._connection.hold(len(event.data))
            if self._connection.is_closing:
                raise asyncio.CancelledError
        self._unparsed_bytes = len(self._http.trailing_data[0])
        if self._unparsed_bytes <= self._port.limits.header_bytes:
            self._connection.transport.resume_reading()  # Otherwise a disconnection would go unnoticed.
        return bytes(body)

    # -- responses

    async def _answer_page(self, path: str, query: str, caller: Caller) -> None:
        try:
            page = await self._port.service.pages[path](parse_qs(query, keep_blank_values=True), caller)
        except Exception as error:  # noqa: BLE001
            page = Refusal(status_of(error)).page
        await self.send_page(page)

    async def send_page(self, page: Page) -> None:
        """Send a whole response."""
        length = ("Content-Length", str(len(page.body)))
        await self._send(self._head(page.status, ("Content-Type", page.content_type), length), page.body)

    async def send_chunk(self, data: bytes, status: int = 200) -> None:
        """Send a part of a response. The first one sets the status."""
        is_first = self._http.our_state is h11.SEND_RESPONSE
        await self._send(self._head(status, ("Content-Type", "application/json")) if is_first else b"", data)

    def _head(self, status: int, *headers: tuple[str, str]) -> bytes:
        fields = [*headers, ("Connection", "close")] if self._is_stopping else list(headers)
        response = h11.Response(status_code=status, headers=fields, reason=HTTPStatus(status).phrase)
        return self._http.send(response)

    async def _send(self, head: bytes, data: bytes) -> None:
        self._connection.count_replies(len(data))
        self._port.shed_replies()
        parts = [head]
        if data and not self._is_head_only:
            parts += self._http.send_with_data_passthrough(h11.Data(data=data)) or ()
        for part in [b"".join(parts)] if len(data) < TURN_BYTES else parts:
            for start in range(0, len(part), TURN_BYTES):
                while self._connection.is_congested:
                    self._room.clear()
                    await self._room.wait()
                self._write(part[start : start + TURN_BYTES])
                await asyncio.sleep(0)
        self._connection.count_replies(-len(data))

    def _write(self, data: bytes) -> None:
        if data and not self._connection.transport.is_closing():
            self._connection.transport.write(data)
