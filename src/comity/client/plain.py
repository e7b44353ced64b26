"""Keeps redis-py from repeating a write on the connections that comity's executor does not manage.

Those are the connections of a user's pool, of a Unix socket and of redis-py's cache. They carry no sequence
numbers, so a write gets one attempt. Connecting, reads and subscriptions keep redis-py's retries.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar

import redis
import redis.asyncio.client
import redis.asyncio.retry
import redis.retry
from redis.backoff import NoBackoff
from redis.cache import CacheConfig

from comity.client.adapter import get_connection
from comity.client.commands import IDEMPOTENT_COMMANDS, CommandArgs
from comity.client.errors import UnknownOutcomeError
from comity.client.executor import NO_REPLY_ERRORS

REPEATABLE_COMMANDS = IDEMPOTENT_COMMANDS.union(
    CacheConfig.DEFAULT_ALLOW_LIST, ("DBSIZE", "HSCAN", "KEYS", "PTTL", "SCAN", "SSCAN", "TTL", "ZSCAN")
)
"""Commands that write nothing. Such a client has no command table, so any other counts as a write."""


def execute_once(client: Any, args: CommandArgs, options: Mapping[str, Any]) -> Any:
    """Send a command on one of the client's connections, without retries, and return its reply."""
    pool, dedicated = client.connection_pool, client.connection
    connection = dedicated or get_connection(pool)
    try:
        connection.send_command(*args, **options)
        return client.parse_response(connection, args[0], **options)
    finally:
        if dedicated is None:
            pool.release(connection)


async def aexecute_once(client: Any, args: CommandArgs, options: Mapping[str, Any]) -> Any:
    """The asyncio version of `execute_once`."""
    pool, dedicated = client.connection_pool, client.connection
    connection = dedicated or await get_connection(pool)
    try:
        await connection.send_command(*args)
        return await client.parse_response(connection, args[0], **options)
    finally:
        if dedicated is None:
            await pool.release(connection)


@contextmanager
def _lost_reply_as_unknown() -> Iterator[None]:
    """redis-py reports a lost reply to EXEC as `WatchError`, after which callers repeat the transaction."""
    handled = sys.exception()
    try:
        yield
    except redis.WatchError as error:
        if (cause := error.__context__) is not handled and isinstance(cause, NO_REPLY_ERRORS):
            raise UnknownOutcomeError(f"the transaction may have been executed: {cause}") from cause
        raise


class _SingleAttempt:
    """Turns off the retries of a pipeline's connection while the pipeline has it."""

    _RETRY: ClassVar[Any]
    _usual_retry: tuple[Any, Any] | None = None
    """The connection, and the `Retry` that it gets back."""

    def _suspend_retries(self, connection: Any) -> None:
        self._usual_retry = connection, connection.retry
        connection.retry = self._RETRY(NoBackoff(), 0)

    def _restore_retries(self) -> None:
        if self._usual_retry is not None:
            (connection, retry), self._usual_retry = self._usual_retry, None
            connection.retry = retry


class PlainPipeline(_SingleAttempt, redis.client.Pipeline):
    """redis-py's pipeline with one attempt, whose `WatchError` always means that nothing was executed."""

    _RETRY = redis.retry.Retry

    def execute(self, raise_on_error: bool = True) -> Any:
        if self.command_stack:
            self.connection = self.connection or get_connection(self.connection_pool)
            self._suspend_retries(self.connection)
        with _lost_reply_as_unknown():
            return super().execute(raise_on_error)

    def reset(self) -> None:  # type: ignore[override]
        self._restore_retries()
        super().reset()


class AsyncPlainPipeline(_SingleAttempt, redis.asyncio.client.Pipeline):  # type: ignore[misc]
    """The asyncio version of `PlainPipeline`."""

    _RETRY = redis.asyncio.retry.Retry

    async def execute(self, raise_on_error: bool = True) -> Any:
        if self.command_stack:
            self.connection = self.connection or await get_connection(self.connection_pool)
            self._suspend_retries(self.connection)
        with _lost_reply_as_unknown():
            return await super().execute(raise_on_error)

    async def reset(self) -> None:  # type: ignore[override]
        self._restore_retries()
        await super().reset()  # type: ignore[no-untyped-call]
