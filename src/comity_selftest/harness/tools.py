"""Runs the real code of imports, standbys and restores on simulated threads.

That code has no seam for its clock or its sockets, so `Tools.replacements` swaps them in its modules. A
connection's options name a simulated cluster, so no tool can reach a real server.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import ModuleType, SimpleNamespace
from typing import Any

import hiredis
import redis
from redis.connection import DefaultParser

from comity.client.errors import INDETERMINATE, reply_code
from comity.ops.transfer import connection
from comity.ops.transfer.target_links import BUSY_CODES, STALLED_CODES, UNAVAILABLE_CODES
from comity.replica import SeededRng
from comity.simulator.mutants.mutation import Replacement
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.process import WALL_START_MS
from comity.simulator.runtime.threads import Event, Threads
from comity.units import MILLISECOND_NS, SECOND_NS
from comity.version import TOOL_LIBRARY
from comity_selftest.harness.blocking_client import REPLY_TIMEOUT_S, BlockingClient

RETRY_S = 0.1


def addresses_of(cluster: Cluster) -> list[dict[str, Any]]:
    """Return the connection options of each node."""
    return [{"cluster": cluster, "host": f"node{node}", "port": 2} for node in cluster.processes]


def is_outage(error: redis.RedisError) -> bool:
    """Return whether an error says that a node cannot serve at present."""
    codes = UNAVAILABLE_CODES | BUSY_CODES | STALLED_CODES | {INDETERMINATE}
    return isinstance(error, redis.ConnectionError) or reply_code(error) in codes


def _with_errors(reply: Any) -> Any:
    if isinstance(reply, list):
        return list(map(_with_errors, reply))
    parse_error: Callable[[str], Exception] = DefaultParser.parse_error
    return parse_error(str(reply)) if isinstance(reply, hiredis.ReplyError) else reply


class ToolConnection:
    """Stands in for a connection of redis-py. It connects on first use, and raises redis-py's errors."""

    def __init__(self, threads: Threads, options: Mapping[str, Any]) -> None:
        self._options, self._arrival = options, Event(threads)
        self._client: BlockingClient | None = None

    def _connected(self) -> BlockingClient:
        if self._client is None:
            cluster, database = self._options["cluster"], self._options.get("db")
            node = int(self._options["host"].removeprefix("node"))
            self._client = BlockingClient(cluster, node, "tool:1", self._arrival)
            try:
                self.call("CLIENT", "SETINFO", "LIB-NAME", TOOL_LIBRARY)
                if database:
                    self.call("SELECT", database)
            except redis.ResponseError:
                self.disconnect()
                raise
        return self._client

    def call(self, *words: str | bytes | int) -> Any:
        """Return the reply to a command."""
        self._connected().send(words)
        return self.read_response()

    def send_packed_command(self, parts: Iterable[bytes]) -> None:
        self._connected().send_packed(b"".join(parts))

    def read_response(self) -> Any:
        client = self._connected()
        while not client.replies:
            self._arrival.clear()
            if not (client.connection and self._arrival.wait(REPLY_TIMEOUT_S)):
                self.disconnect()
                raise redis.ConnectionError(f"the connection to node {client.node} is lost")
        if isinstance(reply := _with_errors(client.replies.popleft()), redis.ConnectionError):
            self.disconnect()
        if isinstance(reply, Exception):
            raise reply
        return reply

    def disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client = None


class Tools:
    """The threads of all tools, with their clock and their random numbers."""

    def __init__(self, world: EventLoop, seed: int) -> None:
        self.threads = Threads(world)
        self._world, self._stream = world, SeededRng(seed, "tools")

    def monotonic(self) -> float:
        """Return the true time in seconds."""
        return self._world.now_ns / SECOND_NS

    def time_ns(self) -> int:
        """Return the Unix time of a clock that is right."""
        return WALL_START_MS * MILLISECOND_NS + self._world.now_ns

    def connect(self, options: Mapping[str, Any]) -> ToolConnection:
        """Return a connection to one of `addresses_of`."""
        return ToolConnection(self.threads, options)

    def insist[T](self, work: Callable[[], T]) -> T:
        """Repeat something that fails while a cluster is unavailable, as a supervisor would."""
        while True:
            try:
                return work()
            except redis.RedisError as error:
                if not is_outage(error):
                    raise
            self.threads.sleep(RETRY_S)

    def _token_bytes(self, size: int) -> bytes:
        return bytes(self._stream.below(256) for _ in range(size))

    def replacements(self, *packages: str) -> Iterator[Replacement]:
        """Yield the patches for the imported modules of some packages."""
        substitutes = {
            "time": SimpleNamespace(
                monotonic=self.monotonic,
                sleep=self.threads.sleep,
                time=lambda: self.time_ns() / SECOND_NS,
                time_ns=self.time_ns,
            ),
            "secrets": SimpleNamespace(
                token_bytes=self._token_bytes, token_hex=lambda size: self._token_bytes(size).hex()
            ),
            "random": SimpleNamespace(random=lambda: self._stream.below(1 << 32) / (1 << 32)),
        }
        for module in [each for name, each in sys.modules.items() if name.startswith(packages)]:
            for name, substitute in substitutes.items():
                if isinstance(getattr(module, name, None), ModuleType):
                    yield module, name, substitute
        yield connection, "connection_pool", self._pool

    def _pool(self, options: Mapping[str, Any]) -> SimpleNamespace:
        return SimpleNamespace(make_connection=lambda: self.connect(options))
