"""Pipelines and transactions: the executor fetches the replies, and redis-py's callbacks convert them."""

import inspect
import time
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import redis
from redis.client import EMPTY_RESPONSE, NEVER_DECODE
from redis.exceptions import ExecAbortError

from comity.client.call import Call
from comity.client.commands import CommandArgs
from comity.client.errors import UnknownOutcomeError
from comity.client.executor import NO_REPLY_ERRORS, CommandExecutor

QueuedCommands = Sequence[tuple[CommandArgs, Mapping[str, Any]]]
"""The commands of a pipeline, each with redis-py's options for its reply."""


class PipelineMixin:
    """Makes a redis-py pipeline use the executor. The pipeline releases its connection on reset."""

    connection: Any
    connection_pool: Any
    watching: bool
    response_callbacks: Any
    raise_first_error: Any
    annotate_exception: Any = redis.client.Pipeline.annotate_exception
    """The threaded version, used for both clients: in redis-py 6.4 the asyncio one drops the error text."""

    @abstractmethod
    async def convert_reply(self, reply: Any, name: Any, options: Mapping[str, Any]) -> Any:
        """Convert a command's reply to the result that redis-py returns, or raise it if it is an error."""

    async def run_now(self, args: CommandArgs, options: Mapping[str, Any]) -> Any:
        """Run one command without queuing it, as between WATCH and MULTI."""
        (reply,) = await self.fetch_replies([(args, options)], transaction=False)
        return await self.convert_reply(reply, args[0], options)

    async def run_all(
        self, commands: QueuedCommands, *, transaction: bool, raise_on_error: bool
    ) -> list[Any]:
        """Run the queued commands. The results and errors are those of redis-py's `Pipeline.execute`."""
        replies = await self.fetch_replies(commands, transaction=transaction)
        if transaction:
            return await self._transaction_results(commands, replies, raise_on_error)
        results = []
        for (args, options), reply in zip(commands, replies, strict=True):
            try:
                results.append(await self.convert_reply(reply, args[0], options))
            except redis.ResponseError as error:
                results.append(error)
        if raise_on_error:
            self.raise_first_error(commands, results)
        return results

    async def _transaction_results(
        self, commands: QueuedCommands, replies: list[Any], raise_on_error: bool
    ) -> list[Any]:
        """Convert the replies to MULTI, the queued commands and EXEC into the transaction's results."""
        for reply in replies:
            if isinstance(reply, Exception) and not isinstance(reply, redis.ResponseError):
                raise reply
        opened, *queued, executed = replies
        sent = [at for at, (_, options) in enumerate(commands) if EMPTY_RESPONSE not in options]
        refused = {at: reply for at, reply in zip(sent, queued, strict=True) if isinstance(reply, Exception)}
        for at, error in refused.items():
            self.annotate_exception(error, at + 1, commands[at][0])
        if isinstance(executed, ExecAbortError):  # The first rejected command has the reason.
            raise opened if isinstance(opened, Exception) else next(iter(refused.values()), executed)
        if isinstance(executed, Exception):
            raise executed
        self.watching = False
        if executed is None:
            raise redis.WatchError("Watched variable changed.")
        if len(executed) != len(sent) - len(refused):
            self.connection.drop()
            raise redis.ResponseError("Wrong number of response items from pipeline execution")
        answers = iter(executed)
        results = [
            options[EMPTY_RESPONSE] if EMPTY_RESPONSE in options else refused.get(at) or next(answers)
            for at, (_, options) in enumerate(commands)
        ]
        if raise_on_error:
            self.raise_first_error(commands, results)
        for at, (args, options) in enumerate(commands):
            if not isinstance(results[at], Exception) and args[0] in self.response_callbacks:
                wanted = {name: value for name, value in options.items() if name != "keys"}
                result = self.response_callbacks[args[0]](results[at], **wanted)
                results[at] = await result if inspect.isawaitable(result) else result
        return results

    async def fetch_replies(self, commands: QueuedCommands, *, transaction: bool) -> list[Any]:
        """Execute the commands and return the raw replies, including those to MULTI and EXEC."""
        caller: CommandExecutor = self.connection_pool.caller
        retry_state = await caller.begin_call()
        began_s = time.monotonic()
        requests = [
            caller.commands.request(words, NEVER_DECODE in options)
            for words, options in commands
            if not (transaction and EMPTY_RESPONSE in options)
        ]
        call = Call(requests, transaction=transaction, pinned=self.watching)
        retry_state.exclude_time_since(began_s)
        if self.connection is None:
            first = call.writes or requests
            member = caller.commands.choose_node(first[0]) if first else caller.members.choose()
            self.connection = await caller.acquire(member, retry_state)
        try:
            return await caller.execute(call, self.connection, retry_state)
        except BaseException as error:
            self.watching = False
            caller.pool.release(self.connection)
            self.connection = None
            # Applications retry after a WatchError, so it must mean that nothing was executed.
            if (
                call.pinned
                and isinstance(error, NO_REPLY_ERRORS)
                and not isinstance(error, UnknownOutcomeError)
            ):
                raise redis.WatchError(
                    f"A {type(error).__name__} occurred while watching one or more keys"
                ) from error
            raise

    async def stop_watching(self) -> None:
        """Send UNWATCH. If that fails, the connection is closed, which also ends the watch."""
        if self.watching and self.connection is not None:
            with suppress(redis.RedisError):
                await self.fetch_replies([(("UNWATCH",), {})], transaction=False)
        self.watching = False


def with_pipelines_of(client: Any, commands: Any) -> Any:
    """Return redis-py's commands of a module, with a `pipeline` that retries as the client's own does.

    redis-py builds that one itself, and it would apply its writes again after a lost reply.
    """
    make_plain = commands.pipeline

    def pipeline(transaction: bool = True, shard_hint: Any = None) -> Any:
        made, own = make_plain(transaction, shard_hint), client.pipeline()
        classes: tuple[type, type] = type(own), type(made)
        made.__class__ = _combined(*classes)
        return made

    commands.pipeline = pipeline
    return commands


@cache
def _combined(own: type, of_module: type) -> type:
    """Return a pipeline class with the execution of `own`, and the commands of a module."""
    is_compatible = issubclass(of_module, own.__bases__[-1])  # Older versions lack one for asyncio.
    return type(of_module.__name__, (own, of_module), {}) if is_compatible else of_module
