"""The clients: a mix with TTLs, sent either as fast as the cluster answers or on a schedule.

Scheduled commands are sent whether or not earlier ones were answered, so latencies include all queueing.
"""

import asyncio
import itertools
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from typing import cast

import hiredis

from comity.chaos.cluster import Node

CONNECTIONS = 64
SATURATING_DEPTH = 64
"""The unanswered commands of each connection while the capacity is measured."""
RECORD_BYTES = 1000
SESSION_BYTES = 200
TTL_S = 20
TICK_S = 0.005

Command = tuple[bytes, ...]


def records(keys: int) -> Iterator[Command]:
    """Yield the commands that load the data. A value starts with its key, and does not compress."""
    rng = random.Random(0)
    return (_set_record(number, rng) for number in range(keys))


def _set_record(number: int, rng: random.Random) -> Command:
    key = b"record:%09d" % number
    return b"SET", key, key + rng.randbytes(RECORD_BYTES - len(key))


def mix(keys: int) -> Iterator[Command]:
    """Yield 70 % reads and 10 % updates of uniformly chosen records, and 20 % new keys with a TTL."""
    rng = random.Random(1)
    for number in itertools.count():
        draw = rng.random()
        if draw < 0.7:
            yield b"GET", b"record:%09d" % rng.randrange(keys)
        elif draw < 0.8:
            yield _set_record(rng.randrange(keys), rng)
        else:
            yield b"SET", b"session:%d" % number, rng.randbytes(SESSION_BYTES), b"EX", b"%d" % TTL_S


class Load:
    """The connections, and what they have seen."""

    def __init__(self) -> None:
        self.connections: list[Connection] = []
        self.answered = 0
        self.errors: Counter[str] = Counter()
        self.latencies_ms: Counter[int] = Counter()
        """The histogram for the commands that are sent from now on. The caller replaces it for each phase."""
        self.expiry_times_s: deque[float] = deque()

    async def connect(self, nodes: Sequence[Node]) -> None:
        """Open the connections, spread over `nodes`, and log in."""
        for node in itertools.islice(itertools.cycle(nodes), CONNECTIONS):
            _, connection = await asyncio.get_running_loop().create_connection(
                lambda: Connection(self), node.endpoint.host, node.endpoint.redis_port, ssl=node.login.context
            )
            connection.send([(b"AUTH", node.login.user.encode(), node.login.password.encode())])
            self.connections.append(connection)
            await self.drain()

    def unanswered(self) -> int:
        """Return the number of commands that await a reply."""
        return sum(len(each.waiting) for each in self.connections)

    def live_sessions(self) -> int:
        """Return the number of acknowledged keys whose TTL has not ended."""
        while self.expiry_times_s and self.expiry_times_s[0] < time.monotonic():
            self.expiry_times_s.popleft()
        return len(self.expiry_times_s)

    async def drain(self) -> None:
        """Wait for all replies."""
        async with asyncio.timeout(600):
            while self.unanswered():
                await asyncio.sleep(TICK_S)

    async def saturate(self, commands: Iterator[Command], seconds: float) -> float:
        """Keep all connections busy until the time or the commands end. Return the replies per second."""
        began_s, before = time.monotonic(), self.answered
        while time.monotonic() - began_s < seconds:
            for each in self.connections:
                each.send(list(itertools.islice(commands, SATURATING_DEPTH - len(each.waiting))))
            if not self.unanswered():
                break
            await asyncio.sleep(TICK_S)
        return (self.answered - before) / (time.monotonic() - began_s)

    async def offer(self, commands: Iterator[Command], per_s: float, seconds: float) -> None:
        """Send `per_s` commands a second, in pipelines of up to eight on each connection in turn."""
        began_s, sent, connections = time.monotonic(), 0, itertools.cycle(self.connections)
        while (passed_s := time.monotonic() - began_s) < seconds:
            while (count := min(8, int(passed_s * per_s) - sent)) > 0:
                next(connections).send(list(itertools.islice(commands, count)))
                sent += count
            await asyncio.sleep(TICK_S)


class Connection(asyncio.Protocol):
    """One client, which checks each reply and never retries."""

    def __init__(self, load: Load) -> None:
        self.waiting: deque[tuple[Command, float, Counter[int]]] = deque()
        self._load = load
        self._reader = hiredis.Reader()
        self._write: Callable[[bytes], None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast("asyncio.Transport", transport).write

    def connection_lost(self, exc: Exception | None) -> None:
        self._load.errors["connection closed"] += 1
        self._write = None
        self.waiting.clear()

    def send(self, commands: Sequence[Command]) -> None:
        """Send commands without waiting for their replies."""
        if commands and self._write:
            now_s, histogram = time.monotonic(), self._load.latencies_ms
            self.waiting.extend((command, now_s, histogram) for command in commands)
            self._write(b"".join(map(hiredis.pack_command, commands)))

    def data_received(self, data: bytes) -> None:
        load, now_s = self._load, time.monotonic()
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            command, sent_s, histogram = self.waiting.popleft()
            histogram[round((now_s - sent_s) * 1000)] += 1
            load.answered += 1
            if isinstance(reply, hiredis.ReplyError):
                load.errors[str(reply)] += 1
            elif not (reply or b"").startswith(command[1] if command[0] == b"GET" else b"OK"):
                load.errors["wrong reply"] += 1
            elif b"EX" in command:
                load.expiry_times_s.append(now_s + TTL_S)
