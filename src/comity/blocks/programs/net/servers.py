"""A port on which a simulated process listens."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from comity.blocks.programs.net.sockets import Socket
from comity.blocks.programs.net.transports import Transport
from comity.blocks.programs.process.lives import Life

_CANCELLING_CLOSES_CLIENTS = "close_clients" in asyncio.Server.serve_forever.__code__.co_names
"""Whether this Python's `serve_forever` does so, which differs between patch releases."""


class Server(asyncio.AbstractServer):
    """What `asyncio.start_server` returns. It closes the bound socket that it is given."""

    def __init__(self, life: Life, sock: Socket, new_protocol: Callable[[], Any]) -> None:
        self._life, self._listener, self._new_protocol = life, sock.descriptor, new_protocol
        self._context = life.new_context()
        self._is_serving = False
        self._closed = asyncio.Event()
        self._deserted = asyncio.Event()
        """Set once it is closed and has no clients."""
        self._is_serving_forever = False
        self._clients: dict[Transport, None] = {}
        self.sockets: tuple[Socket, ...] = (sock,)
        life.resources[self] = self.close

    def _accept(self) -> None:
        while self._listener.backlog:
            context, accepted = self._context.copy(), self._listener.accept()
            transport = Transport(context, *accepted.hand_over(), Socket.of(accepted, 0.0))
            self._clients[transport], transport.on_lost = None, self._forget
            self._life.loop.call_soon(transport.start, self._new_protocol, context=context)

    def _forget(self, client: Transport) -> None:
        del self._clients[client]
        if self._closed.is_set() and not self._clients:
            self._deserted.set()

    def close(self) -> None:
        if not self._closed.is_set():
            self._closed.set()
            self._listener.watchers.pop(self, None)
            self.sockets[0].close()
            self._is_serving, self.sockets = False, ()
            self._life.resources.pop(self, None)
            if not self._clients:
                self._deserted.set()

    def close_clients(self) -> None:
        """Close the connections that it has accepted."""
        for client in self._clients:
            client.close()

    def abort_clients(self) -> None:
        """Abort the connections that it has accepted."""
        for client in self._clients:
            client.abort()

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._life.loop

    def is_serving(self) -> bool:
        return self._is_serving

    async def start_serving(self) -> None:
        if self._closed.is_set():
            raise RuntimeError("the server is closed")
        self._is_serving = True
        self._listener.listen()
        self._listener.watchers[self] = self._accept
        self._accept()

    async def serve_forever(self) -> None:
        if self._is_serving_forever:
            raise RuntimeError("the server is already in serve_forever")
        await self.start_serving()
        self._is_serving_forever = True
        with suppress(asyncio.CancelledError):
            await self._closed.wait()
        self.close()
        if _CANCELLING_CLOSES_CLIENTS:
            self.close_clients()
        await self.wait_closed()
        raise asyncio.CancelledError

    async def wait_closed(self) -> None:
        await self._deserted.wait()
