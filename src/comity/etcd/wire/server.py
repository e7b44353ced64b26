"""Listens on a port, and gives each connection to gRPC or to the JSON gateway by its first bytes."""

import asyncio
import socket
import ssl
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import cast

from comity.etcd.wire.calls import Caller, Service
from comity.etcd.wire.frames import PREFACE
from comity.etcd.wire.gateway import Gateway
from comity.etcd.wire.http2 import Http2
from comity.etcd.wire.limits import Limits
from comity.etcd.wire.port import Connection, Port, Session
from comity.server.admin.rebinding import host_name
from comity.server.lingering_close import unread_bytes
from comity.server.listener import RESERVED_DESCRIPTORS, Listener
from comity.server.tls import Tls, certificate_issued_ms
from comity.system.calls import raise_open_file_limit, tune_connection

ALPN = ["http/1.1", "h2"]
"""In order of preference. gRPC's clients offer only h2, and those that offer both want JSON or a page."""
CLOSE_POLL_S = 0.01
KEEPALIVE_S = 30
"""TCP's probes end the watches of a client that has vanished."""


def start_session(connection: Connection, first_bytes: bytes) -> Session | None:
    """Return the session for a connection that begins like this, or None if that is not clear yet."""
    if first_bytes.startswith(PREFACE):
        return Http2(connection)
    return None if PREFACE.startswith(first_bytes) else Gateway(connection)


class Client(asyncio.Protocol):
    """Passes the events of a transport to its connection."""

    _connection: Connection

    def __init__(self, port: Port, tls: Tls | None = None) -> None:
        self._port = port
        self._tls = tls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if (accepted := transport.get_extra_info("socket")) is not None:
            tune_connection(accepted, KEEPALIVE_S)
        user = b"" if self._tls is None else self._tls.certificate_user(transport)
        caller = Caller(
            certificate_user=user,
            certificate_issued_ms=certificate_issued_ms(transport) if user else 0,
            address=(transport.get_extra_info("peername") or ("",))[0],
        )
        self._connection = Connection(self._port, cast("asyncio.Transport", transport), caller, start_session)
        self._port.add(self._connection)
        if self._tls is not None and self._tls.is_revoked(transport):
            self._connection.abort()  # The handshake began before the revocation.

    def data_received(self, data: bytes) -> None:
        self._connection.receive(data)

    def eof_received(self) -> None:
        self._connection.close()

    def pause_writing(self) -> None:
        self._connection.is_congested = True

    def resume_writing(self) -> None:
        self._connection.is_congested = False
        if self._connection.session is not None:
            self._connection.session.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.forget()


class Server:
    """A listening port. See `serve`."""

    def __init__(
        self, sockets: list[socket.socket], port: Port, log_event: Callable[..., None], tls: Tls | None
    ) -> None:
        self._port = port
        self._tls = tls
        self._listener = Listener(
            sockets,
            lambda: Client(port, tls),
            port.free_slots,
            log_event,
            None if tls is None else self._context,
            tls is not None and tls.optional,
        )
        self.port = self._listener.port
        """The port's number."""
        self._timer = port.loop.call_later(1, self._tick)
        if tls is not None:
            tls.on_reload.append(self._drop_revoked)

    @property
    def connection_count(self) -> int:
        """The number of open connections."""
        return len(self._port.connections)

    def _context(self) -> ssl.SSLContext:
        assert self._tls is not None
        context = self._tls.client_port_context
        context.set_alpn_protocols(ALPN)
        return context

    def _drop_revoked(self) -> None:
        assert self._tls is not None
        for connection in list(self._port.connections):
            if self._tls.is_revoked(connection.transport):
                connection.abort()

    def _tick(self) -> None:
        self._timer = self._port.loop.call_later(1, self._tick)
        self._port.tick()

    async def close(self, grace_s: float = 5.0) -> None:
        """Stop listening, end the streams with `UNAVAILABLE`, and give unary calls `grace_s` to finish."""
        connections, loop = self._port.connections, self._port.loop
        self._listener.close()
        self._timer.cancel()
        deadline_s = loop.time() + grace_s
        try:
            for connection in list(connections):
                connection.shut_down()
            while loop.time() < deadline_s and not all(map(_has_delivered, connections)):
                await asyncio.sleep(CLOSE_POLL_S)
        finally:
            for connection in list(connections):
                connection.abort()
        await asyncio.sleep(0)  # The handlers get their cancellation.


def _has_delivered(connection: Connection) -> bool:
    return connection.is_closing and not unread_bytes(connection.transport)


def serve(
    sockets: list[socket.socket],
    service: Service,
    *,
    log_event: Callable[..., None],
    tls: Tls | None = None,
    limits: Limits = Limits(),  # noqa: B008
    allowed_hosts: Collection[str] = (),
) -> Server:
    """Serve gRPC and JSON on listening sockets, in the running loop.

    `tls` must serve no other port, because this one sets ALPN on its context. On a loopback address without
    TLS, an HTTP/1 request may name a domain only if it is in `allowed_hosts`. The connections are also
    limited to what the open file limit allows.
    """
    descriptors = raise_open_file_limit(limits.connections + 2 * RESERVED_DESCRIPTORS)
    room = max(descriptors - 2 * RESERVED_DESCRIPTORS, descriptors // 2)
    limits = replace(limits, connections=min(limits.connections, room))
    return Server(sockets, Port(service, limits, frozenset(map(host_name, allowed_hosts))), log_event, tls)
