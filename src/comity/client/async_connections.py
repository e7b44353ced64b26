"""Failover connections and their pool, for asyncio."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, cast

import redis
import redis.asyncio

from comity.client import adapter
from comity.client.async_discovery import TaskRefresher
from comity.client.executor import CommandExecutor
from comity.client.failover import FailoverMixin
from comity.client.options import Options
from comity.client.sessions import Session
from comity.pooling.waiters import TaskWaiter
from comity.system.dialing import connect_to_any, resolve
from comity.system.forks import after_fork, never_destroy


class TcpConnection(FailoverMixin, adapter.AsyncConnection):
    """An asyncio connection that fails over."""

    secure = False
    """Whether the connection uses TLS."""

    def is_open(self) -> bool:
        return self.writer is not None

    def is_broken(self) -> bool:
        reader = self.reader
        return reader is None or reader.at_eof() or reader.exception() is not None

    async def has_pending_input(self) -> bool:
        await asyncio.sleep(0)  # The loop reads the socket, also for a task that awaits nothing else.
        # Before version 8, redis-py cannot look for a message without consuming it, so the message is read.
        try:
            self.apply_invalidation(await self.read(False, 0.0))
        except redis.TimeoutError:
            return False
        except redis.RedisError:
            self.drop()
        return True

    async def dial(self) -> None:
        # With a timeout, redis-py sends in a way that can swallow a cancellation.
        usual, self.socket_timeout = self.socket_timeout, None
        try:
            await self.connect()  # type: ignore[no-untyped-call]
        finally:
            self.socket_timeout = usual

    async def send(self, packed: Any, within_s: float) -> None:
        writer = self.writer
        if writer is None or writer.is_closing():
            raise redis.ConnectionError(f"Connection to {self.member.name} is closed")
        writer.write(b"".join(packed))  # The loop sends the rest while the call waits for its replies.

    def unsent_bytes(self) -> int:
        return 0 if self.writer is None else self.writer.transport.get_write_buffer_size()

    async def read(self, raw: bool, within_s: float) -> Any:
        # Given a timeout as an argument, redis-py would return None when it expires, like a null reply.
        usual, self.socket_timeout = self.socket_timeout, None
        try:
            async with asyncio.timeout(within_s):
                pushes = self.near is not None
                return await self.read_response(raw, disconnect_on_error=False, push_request=pushes)
        except TimeoutError:
            raise redis.TimeoutError(f"Timeout reading from {self.member.name}") from None
        except redis.TimeoutError as error:  # The operating system has given up on the connection.
            raise redis.ConnectionError(f"Connection to {self.member.name} timed out") from error
        finally:
            self.socket_timeout = usual

    def drop(self) -> None:
        self.abort()

    async def read_response(self, *args: Any, **options: Any) -> Any:
        if self.current_call is None or options:
            return await super().read_response(*args, **options)
        try:  # redis-py logs in, within the deadline of a call.
            return await self.receive(raw=False)
        except redis.ConnectionError, redis.TimeoutError:
            self.drop()  # Otherwise redis-py would wait for a silent node to confirm the close.
            raise

    async def open_socket(self, connect: Callable[[str], Awaitable[None]]) -> None:
        self.select_address()
        try:
            # redis-py would count the DNS lookup against the connection timeout.
            async with asyncio.timeout(self.lookup_timeout_s):
                addresses = await resolve(self.host)
            await connect_to_any(addresses, connect, self.socket_connect_timeout)
        except OSError:
            self.members.mark_unreachable(self.member)
            raise


class _TlsConnection(TcpConnection, redis.asyncio.SSLConnection):
    secure = True


FAILOVER_CLASSES: dict[Any, Any] = {
    redis.asyncio.Connection: TcpConnection,
    redis.asyncio.SSLConnection: _TlsConnection,
}
"""The class that replaces each of redis-py's connection classes to add failover."""


class AsyncConnectionPool(redis.asyncio.ConnectionPool):
    """A redis-py pool backed by a `CommandExecutor`. Its clients share one session and near cache."""

    def __init__(self, like: redis.asyncio.ConnectionPool, options: Options) -> None:
        super().__init__(like.connection_class, like.max_connections, **like.connection_kwargs)
        self._cluster_options = options
        self._start(Session())
        after_fork(self, AsyncConnectionPool._forget_parent)

    def _forget_parent(self) -> None:
        never_destroy(self.caller)  # Closing a connection would remove it from the parent's event loop too.
        self._start(Session(self.caller.session.tokens))

    def _start(self, session: Session) -> None:
        kind = FAILOVER_CLASSES[self.connection_class]
        self.caller = CommandExecutor(self, self._cluster_options, kind, TaskWaiter, session, TaskRefresher)
        adapter.share_connections(self, self.caller.pool.free, self.caller.pool.in_use)

    async def get_connection(self, command_name: Any = None, *keys: Any, **options: Any) -> Any:
        """Borrow an open connection."""
        return await self.caller.borrow_open_connection()

    async def release(self, connection: Any) -> None:
        """Return a connection to the pool."""
        self.caller.pool.release(connection)

    async def disconnect(self, inuse_connections: bool = True) -> None:
        self.caller.close(inuse_connections)
        await cast("TaskRefresher", self.caller.refresher).wait_closed()
