"""Failover connections and their pool, for threads. These coroutines block and never suspend."""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import redis

from comity.client import adapter
from comity.client.executor import CommandExecutor
from comity.client.failover import FailoverMixin
from comity.client.options import Options
from comity.client.sessions import Session
from comity.pooling.blocking import run_blocking
from comity.pooling.waiters import ThreadWaiter
from comity.system.forks import after_fork

SEND_PIECE_BYTES = 256 << 10
"""The timeout for sending applies to each piece of this size."""


class _TcpConnection(FailoverMixin, adapter.Connection):
    secure = False
    """Whether the connection uses TLS."""

    def is_open(self) -> bool:
        return self.current_socket is not None

    def is_broken(self) -> bool:
        try:
            self.can_read()
        except redis.ConnectionError:
            return True
        return False

    async def has_pending_input(self) -> bool:
        try:
            return self.can_read()
        except redis.ConnectionError:
            return True

    async def dial(self) -> None:
        self.connect()  # type: ignore[no-untyped-call]

    async def send(self, packed: Any, within_s: float) -> None:
        stream = self._require_socket()
        try:
            stream.settimeout(within_s)
            for part in packed:
                for start in range(0, len(part), SEND_PIECE_BYTES):
                    stream.sendall(memoryview(part)[start : start + SEND_PIECE_BYTES])
            if not packed:  # Else the next read does it.
                stream.settimeout(self.socket_timeout)
        except OSError as error:
            raise redis.ConnectionError(f"Error while writing to {self.member.name}: {error}") from error

    async def read(self, raw: bool, within_s: float) -> Any:
        stream = self._require_socket()
        try:
            stream.settimeout(within_s)
            return self.read_response(raw, disconnect_on_error=False, push_request=self.near is not None)
        except OSError as error:
            raise redis.ConnectionError(f"Error while reading from {self.member.name}: {error}") from error
        finally:
            with suppress(OSError):  # Another thread may have closed the socket.
                stream.settimeout(self.socket_timeout)

    def _require_socket(self) -> socket.socket:
        stream = self.current_socket
        if stream is None:
            raise redis.ConnectionError("Connection closed by another thread")
        return stream

    def drop(self) -> None:
        self.disconnect()  # type: ignore[no-untyped-call]

    def read_response(self, *args: Any, **options: Any) -> Any:
        if self.current_call is not None and not options:  # redis-py logs in, within the deadline of a call.
            return run_blocking(self.receive(raw=False))
        return super().read_response(*args, **options)

    def open_socket(self, connect: Callable[[], socket.socket]) -> socket.socket:
        self.select_address()
        usual = self.socket_timeout
        if (
            self.current_call is not None
        ):  # The TLS handshake also has to end within the deadline of the call.
            self.socket_timeout = self.socket_connect_timeout
        try:
            return connect()
        except OSError:
            self.members.mark_unreachable(self.member)
            raise
        finally:
            self.socket_timeout = usual


class _TlsConnection(_TcpConnection, redis.SSLConnection):
    secure = True


FAILOVER_CLASSES: dict[Any, Any] = {redis.Connection: _TcpConnection, redis.SSLConnection: _TlsConnection}
"""The class that replaces each of redis-py's connection classes to add failover."""


class ConnectionPool(redis.ConnectionPool):
    """A redis-py pool backed by a `CommandExecutor`. Its clients share one session and near cache."""

    caller: CommandExecutor

    def __init__(self, like: redis.ConnectionPool, options: Options) -> None:
        self._cluster_options = options
        super().__init__(like.connection_class, like.max_connections, **like.connection_kwargs)
        after_fork(self, ConnectionPool._forget_parent)

    def reset(self) -> None:
        """Replace the executor and its connections, keeping only the session tokens."""
        self.pid = os.getpid()
        session = Session(self.caller.session.tokens) if hasattr(self, "caller") else Session()
        self.caller = CommandExecutor(
            self, self._cluster_options, FAILOVER_CLASSES[self.connection_class], ThreadWaiter, session
        )
        adapter.share_connections(self, self.caller.pool.free, self.caller.pool.in_use)

    def get_connection(self, command_name: Any = None, *keys: Any, **options: Any) -> Any:
        """Borrow an open connection."""
        return run_blocking(self.caller.borrow_open_connection())

    def release(self, connection: Any) -> None:
        """Return a connection to the pool."""
        self.caller.pool.release(connection)

    def disconnect(self, inuse_connections: bool = True) -> None:
        self.caller.close(inuse_connections)

    def _forget_parent(self) -> None:
        """A forked child must not reuse the parent's sockets or request IDs."""
        for connection in self.caller.pool.in_use:
            connection.drop()
            connection.request_ids.reset()
        self.reset()
