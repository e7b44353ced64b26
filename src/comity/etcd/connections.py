"""The front's connections to the cluster: those of `comity.AsyncClient`, with a greeting and less overhead.

The client's executor routes, fails over and retries. Only the work for each command is replaced, since
redis-py packs a command in Python and sets a timer for each reply.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import hiredis
import redis
from redis.asyncio.connection import DefaultParser

from comity.client.async_connections import FAILOVER_CLASSES, TcpConnection
from comity.client.async_discovery import TaskRefresher
from comity.client.executor import CommandExecutor
from comity.client.retry import RetryState
from comity.client.sessions import Session
from comity.client.topology import LINEARIZABLE
from comity.ops.connecting import async_connect
from comity.pooling.waiters import TaskWaiter
from comity.server.errors import SettingsError
from comity.units import MIB

MAX_CONNECTIONS = 32

Word = bytes | str | int
Ask = Callable[..., Awaitable[Any]]
"""Sends a command's words, and returns its reply or raises redis-py's error."""
Greeting = Callable[[Ask], Awaitable[None]]


class _Connection(TcpConnection):
    greet: Greeting
    """Runs on each new socket, before any call."""
    _replies: Any = None
    """The parser of the current socket, once redis-py has logged in."""

    async def open(self, retry_state: RetryState) -> None:
        self._replies = None
        await super().open(retry_state)
        self._replies = hiredis.Reader(
            protocolError=redis.ConnectionError, replyError=DefaultParser.parse_error
        )
        try:
            await self.greet(self._ask)
        except BaseException:
            self.drop()
            raise

    async def _ask(self, *words: Word) -> Any:
        await self.send(self.pack_commands([words]), 0.0)
        return await self.receive(raw=True)

    def pack_commands(self, commands: Iterable[Iterable[Any]]) -> list[bytes]:
        return [hiredis.pack_command(tuple(words)) for words in commands]

    async def read(self, raw: bool, within_s: float) -> Any:
        if self._replies is None:
            return await super().read(raw, within_s)
        if (reply := self._replies.gets()) is False:
            reply = await self._wait_for_reply(within_s)
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def _wait_for_reply(self, within_s: float) -> Any:
        timeout = asyncio.timeout(within_s)
        try:
            async with timeout:
                while self.reader is not None and (data := await self.reader.read(MIB)):
                    self._replies.feed(data)
                    if (reply := self._replies.gets()) is not False:
                        return reply
        except OSError as error:
            if timeout.expired():
                raise redis.TimeoutError(f"Timeout reading from {self.member.name}") from None
            raise redis.ConnectionError(f"Connection to {self.member.name} failed: {error}") from None
        raise redis.ConnectionError(f"Connection closed by server {self.member.name}")


def open_executor(url: str, greet: Greeting) -> CommandExecutor:
    """Return an executor for the cluster that `url` means to a command. Raise `SettingsError`."""
    try:
        client = async_connect(url, protocol=2, level=LINEARIZABLE, max_connections=MAX_CONNECTIONS)
    except ValueError as error:
        raise SettingsError(str(error).replace("the URL", "--url", 1)) from None
    pool = client.connection_pool
    if pool.connection_kwargs.get("db"):
        raise SettingsError("--url names a database", "remove it, and choose the place with --keyspace")
    usual = FAILOVER_CLASSES[pool.connection_class]
    kind = type("Connection", (_Connection, usual), {"greet": staticmethod(greet), "secure": usual.secure})
    return CommandExecutor(pool, client.caller.options, kind, TaskWaiter, Session(), TaskRefresher)
