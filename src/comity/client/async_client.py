"""redis-py's asyncio client for a whole cluster."""

import asyncio
from collections.abc import Awaitable, Mapping
from functools import partial
from typing import Any, Self

import redis.asyncio
from redis.asyncio.client import Pipeline
from redis.asyncio.connection import parse_url
from redis.asyncio.retry import Retry

from comity.changes import AsyncChanges
from comity.client import adapter
from comity.client.arguments import advice_for_unknown_keywords, checked_keywords
from comity.client.async_connections import FAILOVER_CLASSES, AsyncConnectionPool
from comity.client.changes import aexecute, reader_for
from comity.client.executor import ExecutorMixin
from comity.client.near_cache import CACHEABLE_ARGUMENT_TYPES, MISSING
from comity.client.options import Options
from comity.client.pipeline import PipelineMixin, with_pipelines_of
from comity.client.plain import REPEATABLE_COMMANDS, AsyncPlainPipeline, aexecute_once
from comity.client.urls import keywords_from_url
from comity.client.verified import apply_trust_options
from comity.system.forks import after_fork


class AsyncClient(ExecutorMixin, redis.asyncio.Redis):  # type: ignore[misc]
    """A `redis.asyncio.Redis` that discovers all nodes of a cluster, fails over, and retries writes safely.

    It accepts the same address and keywords as `comity.Client`.
    """

    def __init__(self, host: str | None = None, port: int | None = None, **given: Any) -> None:
        adapter.check()
        if host is not None:
            given["host"] = host
        if port is not None:
            given["port"] = port
        with apply_trust_options(self, given, Retry):
            options = Options.extract(given)
            with advice_for_unknown_keywords(given, redis.asyncio.Redis):
                super().__init__(**adapter.with_redis_py_8_defaults(checked_keywords(given, options), Retry))
        plain = self.connection_pool
        if given.get("connection_pool") is None and plain.connection_class in FAILOVER_CLASSES:
            self.connection_pool = AsyncConnectionPool(plain, options)
        else:
            options.require_defaults()
        self._has_executor = isinstance(self.connection_pool, AsyncConnectionPool)
        self._connection_lock = asyncio.Lock()
        """Serializes commands on the dedicated connection of a client with `single_connection_client`."""
        if self._has_executor and self.single_connection_client:
            after_fork(self, AsyncClient._forget_parent)

    def _forget_parent(self) -> None:
        self.connection, self._connection_lock = None, asyncio.Lock()

    @classmethod
    def from_url(cls, url: str, **given: Any) -> Self:  # type: ignore[override]
        """Create a client from a URL that lists one or more nodes.

        For example: `redis://user:password@one:7001,two:7002/0`. `valkey://` means the same, and
        `rediss://` or `valkeys://` selects TLS. The query takes the constructor's keywords, as in
        `?socket_timeout=2&level=session`; an unknown one raises `ValueError`. Other keywords go to the
        constructor. Two different values for one option raise `ValueError`.
        """
        return cls(**keywords_from_url(url, given, redis.asyncio.Redis, parse_url))

    @property
    def session(self) -> Awaitable[str]:
        """A session token that covers everything this client has read and written.

        Continue the session in another client with `other.session = await client.session`. Reading the token
        takes a round trip to each available node.
        """
        return self.caller.session_token()

    @session.setter
    def session(self, token: str | bytes) -> None:
        self.caller.session.import_token(token)

    async def get(self, name: Any) -> Any:
        """Return the value of a key, or None if it does not exist. Uses the near cache if enabled."""
        near = self.near
        if (
            near is not None
            and type(name) in CACHEABLE_ARGUMENT_TYPES
            and (known := near.lookup(("GET", name))) is not MISSING
        ):
            return known
        return await super().get(name)

    def pipeline(self, transaction: bool = True, shard_hint: Any = None) -> Any:
        """Return a pipeline that fails over, and whose writes take effect at most once.

        With `transaction`, the commands run atomically in MULTI and EXEC. Pass False if you only want to save
        round trips. `shard_hint` is unused, as in redis-py.
        """
        kind = _Pipeline if self._has_executor else AsyncPlainPipeline
        return kind(self.connection_pool, self.response_callbacks, transaction, shard_hint)

    def json(self, *args: Any, **options: Any) -> Any:
        """Return redis-py's JSON commands. Their pipelines are retried like those of `pipeline`."""
        return with_pipelines_of(self, super().json(*args, **options))

    def ft(self, *args: Any, **options: Any) -> Any:
        """Return redis-py's search commands. Their pipelines are retried like those of `pipeline`."""
        return with_pipelines_of(self, super().ft(*args, **options))

    def ts(self, *args: Any, **options: Any) -> Any:
        """Return redis-py's time series commands. Their pipelines are retried like those of `pipeline`."""
        return with_pipelines_of(self, super().ts(*args, **options))

    def changes(
        self,
        keyspace: str | int | None = None,
        cursor: str | bytes | None = None,
        *,
        start: str = "now",
        prefix: str | bytes = "",
        count: int = 1000,
        block_s: float = 1.0,
    ) -> AsyncChanges:
        """Return the pages of a change feed for `async for`. See `comity.Client.changes`."""
        reader = reader_for(self, keyspace, cursor, block_s, start=start, prefix=prefix, count=count)
        return AsyncChanges(reader, partial(aexecute, self))

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        """Send one command and return its reply, retrying on other nodes for up to `call_s` seconds.

        A failed write raises `NotDoneError` if it was not executed, and `UnknownOutcomeError` if it may
        have been.
        """
        if not self.single_connection_client:
            return await self._run_command(args, options, None)
        await self.initialize()
        async with self._connection_lock:
            return await self._run_command(args, options, self.connection)

    async def _run_command(self, args: tuple[Any, ...], options: dict[str, Any], connection: Any) -> Any:
        if self._is_plain():
            if args[0] not in REPEATABLE_COMMANDS:
                return await aexecute_once(self, args, options)
            return await super().execute_command(*args, **options)  # type: ignore[no-untyped-call]

        def parse(reply: Any) -> Awaitable[Any]:
            replay: Any = adapter.AsyncReplayConnection(reply)
            return self.parse_response(replay, args[0], **options)

        return await self.caller.command(args, options, parse, connection)


class _Pipeline(PipelineMixin, Pipeline):  # type: ignore[misc]
    async def convert_reply(self, reply: Any, name: Any, options: Mapping[str, Any]) -> Any:
        replay: Any = adapter.AsyncReplayConnection(reply)
        return await self.parse_response(replay, name, **options)

    async def immediate_execute_command(self, *args: Any, **options: Any) -> Any:
        return await self.run_now(args, options)

    async def execute(self, raise_on_error: bool = True) -> Any:
        commands, transaction = self.command_stack, self.is_transaction or self.explicit_transaction
        if not commands and not self.watching:
            return []
        try:
            if self.scripts:
                await self.load_scripts()  # type: ignore[no-untyped-call]
            return await self.run_all(commands, transaction=transaction, raise_on_error=raise_on_error)
        finally:
            await self.reset()

    async def reset(self) -> Any:
        try:
            await self.stop_watching()
        finally:
            await super().reset()  # type: ignore[no-untyped-call]
