"""A load generator for any server that speaks the Redis protocol.

It uses one process and one event loop, and encodes the requests before the clock starts. On a machine that
it shares with the server, it competes with the server for CPU.
"""

import asyncio
import random
import secrets
import time
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import hiredis

from comity.ops.login import Login, current
from comity.ops.redis_connection import explain_error
from comity.system.dialing import connect_to_any, resolve
from comity.version import ALLOW_ANY_ORDER, ASK_FOR_ERRORS

CONNECT_TIMEOUT_S = 5.0
REPLY_TIMEOUT_S = 30.0
PREPARED_REQUESTS = 2000
"""The maximum number of distinct pipelines that are encoded in advance and then sent in rotation."""
DELETES_PER_PIPELINE = 100
TESTS = ("set", "get", "incr", "mset", "ping")


@dataclass(frozen=True, slots=True)
class BenchResult:
    """The result of one benchmark test, such as `set`. Each latency is the round trip of a whole pipeline."""

    test: str
    requests: int
    errors: int
    """The number of error replies."""
    seconds: float
    p50_ms: float
    p95_ms: float
    p99_ms: float
    worst_ms: float

    @property
    def per_second(self) -> float:
        """The number of replies per second."""
        return self.requests / self.seconds if self.seconds else 0.0


class UnreachableError(ConnectionError):
    """The server did not respond, rejected the login, or closed the connection."""


class LoadGenerator:
    """Runs benchmark tests over `clients` connections, each with up to `pipeline` requests in flight.

    Its keys have a random prefix, so it touches no keys but its own.
    """

    def __init__(self, host: str, port: int, clients: int, pipeline: int, size: int, keys: int) -> None:
        self._host = host
        self._port = port
        self._client_count = clients
        self._pipeline_depth = pipeline
        self._value = "x" * size
        self._key_count = keys
        self.prefix = f"bench:{secrets.token_hex(6)}:"
        self._written_keys: set[str] = set()
        self._has_sent = False

    def _command(self, test: str, rng: random.Random) -> tuple[str, ...]:
        def key(kind: str = "") -> str:
            name = f"{self.prefix}{kind}{rng.randrange(self._key_count):08d}"
            if test != "get":
                self._written_keys.add(name)
            return name

        if test == "set":
            return ("SET", key(), self._value)
        if test == "get":
            return ("GET", key())
        if test == "incr":
            return ("INCR", key("counter:"))
        if test == "mset":
            return ("MSET", *(part for _ in range(10) for part in (key(), self._value)))
        return ("PING",)

    def _encode_pipelines(self, test: str) -> list[bytes]:
        """Return encoded pipelines of random commands for a test."""
        rng = random.Random(test)
        count = min(PREPARED_REQUESTS, max(1, PREPARED_REQUESTS * 10 // self._pipeline_depth))
        return [
            b"".join(hiredis.pack_command(self._command(test, rng)) for _ in range(self._pipeline_depth))  # type: ignore[arg-type]
            for _ in range(count)
        ]

    async def run(self, test: str, requests: int) -> BenchResult:
        """Run one test. Raise `OSError` if the server is unreachable or disconnects."""
        rounds = max(1, requests // (self._client_count * self._pipeline_depth))
        prepared = self._encode_pipelines(test)
        return await self._send(test, prepared, self._client_count, rounds, self._pipeline_depth)

    async def delete_keys(self) -> bool:
        """Delete the keys that the tests may have written. Return whether that succeeded."""
        commands = [hiredis.pack_command(("DEL", key)) for key in sorted(self._written_keys)]  # type: ignore[arg-type]
        if not (commands and self._has_sent):
            return True
        depth = min(DELETES_PER_PIPELINE, len(commands))
        commands += commands[: -len(commands) % depth]  # Every pipeline must be full.
        prepared = [b"".join(commands[at : at + depth]) for at in range(0, len(commands), depth)]
        try:
            return not (await self._send("del", prepared, 1, len(prepared), depth)).errors
        except OSError:
            return False

    async def _send(
        self, test: str, prepared: list[bytes], clients: int, rounds: int, depth: int
    ) -> BenchResult:
        loop, login = asyncio.get_running_loop(), current()
        addresses, connections = await resolve(self._host), []
        try:
            for number in range(clients):
                connection = _Connection(prepared, number * 37, rounds, depth, loop.create_future())
                connect = partial(
                    loop.create_connection,
                    lambda connection=connection: connection,
                    port=self._port,
                    ssl=login.context,
                    server_hostname=self._host if login.context else None,
                )
                await connect_to_any(addresses, connect, CONNECT_TIMEOUT_S)
                if login.password:
                    await asyncio.wait_for(connection.log_in(login), REPLY_TIMEOUT_S)
                connections.append(connection)
                try:
                    for greeting in (ASK_FOR_ERRORS, ALLOW_ANY_ORDER):
                        await asyncio.wait_for(connection.greet(greeting), REPLY_TIMEOUT_S)
                except TimeoutError:
                    raise UnreachableError(f"no response for {REPLY_TIMEOUT_S:g} s") from None
            began, self._has_sent = time.perf_counter(), True
            for connection in connections:
                connection.send()
            done = asyncio.gather(*(connection.done for connection in connections))
            while not done.done():
                answered = sum(len(connection.latencies_s) for connection in connections)
                await asyncio.wait([done], timeout=REPLY_TIMEOUT_S)
                if not done.done() and answered == sum(
                    len(connection.latencies_s) for connection in connections
                ):
                    raise UnreachableError(f"no response for {REPLY_TIMEOUT_S:g} s")
            await done
            seconds = time.perf_counter() - began
        finally:
            for connection in connections:
                connection.close()
        latencies = sorted(latency for connection in connections for latency in connection.latencies_s)

        def percentile(share: float) -> float:
            return latencies[min(len(latencies) - 1, int(len(latencies) * share))] * 1e3

        return BenchResult(
            test,
            len(latencies) * depth,
            sum(connection.errors for connection in connections),
            seconds,
            percentile(0.5),
            percentile(0.95),
            percentile(0.99),
            latencies[-1] * 1e3,
        )


class _Connection(asyncio.Protocol):
    """A connection that sends a pipeline, waits for all its replies, and then sends the next."""

    def __init__(
        self, prepared: list[bytes], start: int, rounds: int, pipeline: int, done: asyncio.Future[None]
    ) -> None:
        self.latencies_s: list[float] = []
        self.errors = 0
        self.done = done
        self._encoded_pipelines = prepared
        self._next_pipeline = start
        self._pipelines_left = rounds
        self._pipeline_depth = pipeline
        self._pending_replies = 0
        self._sent_at = 0.0
        self._reader = hiredis.Reader()
        self._transport: asyncio.Transport | None = None
        self._greeting_reply: asyncio.Future[Any] | None = None
        """The future for the reply to `greet`."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Not isinstance: uvloop's transports are asyncio's in behaviour only.
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(UnreachableError(f"connection lost: {exc or 'closed by the server'}"))

    async def greet(self, args: tuple[Any, ...]) -> Any:
        """Send a command before the first pipeline, and return its reply."""
        assert self._transport is not None
        reply = self._greeting_reply = asyncio.get_running_loop().create_future()
        self._transport.write(hiredis.pack_command(args))
        await asyncio.wait([reply, self.done], return_when=asyncio.FIRST_COMPLETED)
        return (reply if reply.done() else self.done).result()

    async def log_in(self, login: Login) -> None:
        """Send AUTH before the first pipeline. Raise `UnreachableError` if the server rejects it."""
        reply = await self.greet(("AUTH", login.user or "default", login.password))
        if isinstance(reply, hiredis.ReplyError):
            raise UnreachableError(explain_error(reply))

    def send(self) -> None:
        """Send the next pipeline."""
        assert self._transport is not None
        self._pending_replies = self._pipeline_depth
        self._sent_at = time.perf_counter()
        self._transport.write(self._encoded_pipelines[self._next_pipeline % len(self._encoded_pipelines)])
        self._next_pipeline += 1

    def data_received(self, data: bytes) -> None:
        reader = self._reader
        reader.feed(data)
        while (reply := reader.gets()) is not False:
            if self._greeting_reply is not None and not self._greeting_reply.done():
                self._greeting_reply.set_result(reply)
                return
            self._pending_replies -= 1
            if isinstance(reply, hiredis.ReplyError):
                self.errors += 1
        if self._pending_replies:
            return
        self.latencies_s.append(time.perf_counter() - self._sent_at)
        self._pipelines_left -= 1
        if self._pipelines_left:
            self.send()
        elif not self.done.done():
            self.done.set_result(None)

    def close(self) -> None:
        """Close the connection and abandon the requests in flight."""
        self.done.cancel()
        if self._transport is not None:
            self._transport.abort()
