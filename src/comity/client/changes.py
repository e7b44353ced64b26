"""Executes the commands of a change feed's reader with a redis-py client."""

from collections.abc import Sequence
from typing import Any

import redis
from redis.client import NEVER_DECODE

from comity.changes.reader import Command, Failure, FeedReader
from comity.client.errors import reply_code
from comity.client.executor import NO_REPLY_ERRORS

NO_REPLY = (*NO_REPLY_ERRORS, OSError)


def reader_for(
    client: Any, keyspace: str | int | None, cursor: str | bytes | None, block_s: float, **options: Any
) -> FeedReader:
    """Return a reader that suits the client's database, consistency level and timeout."""
    pool = client.connection_pool
    if timeout_s := pool.connection_kwargs.get("socket_timeout"):
        block_s = min(block_s, timeout_s / 2)  # A longer wait would look like a node that hangs.
    database = int(pool.connection_kwargs.get("db") or 0)
    level = pool.caller.options.level if hasattr(pool, "caller") else ""
    return FeedReader(keyspace, cursor, block_s=block_s, database=database, level=level, **options)


def execute(client: Any, commands: list[Command]) -> Sequence[Any]:
    """Pipeline the commands, and return their undecoded replies and failures."""
    try:
        return _with_failures(_pipeline(client, commands).execute(raise_on_error=False))
    except (redis.RedisError, OSError) as error:
        return _with_failures([error])


async def aexecute(client: Any, commands: list[Command]) -> Sequence[Any]:
    """The asyncio version of `execute`."""
    try:
        return _with_failures(await _pipeline(client, commands).execute(raise_on_error=False))
    except (redis.RedisError, OSError) as error:
        return _with_failures([error])


def _pipeline(client: Any, commands: list[Command]) -> Any:
    """A pipeline bypasses the near cache, and does not block a client's dedicated connection."""
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command, **{NEVER_DECODE: True})
    return pipeline


def _with_failures(replies: list[Any]) -> list[Any]:
    return [_failure(reply) if isinstance(reply, Exception) else reply for reply in replies]


def _failure(error: Exception) -> Failure:
    return Failure(reply_code(error) or (None if isinstance(error, NO_REPLY) else "ERR"), error)
