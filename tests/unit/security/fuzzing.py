"""Fast in-process fuzzers for the Redis, peer and admin ports, without sockets."""

import asyncio
import random
from collections.abc import Callable
from typing import Any, cast

from tests.support.memory_cluster import Cluster, encode

from comity.formats.errors import FrameError
from comity.formats.frames import FrameParser, encode_frame
from comity.formats.handshake import (
    MAX_HANDSHAKE_BYTES,
    Hello,
    decode_hello,
    decode_proof,
    encode_hello,
    encode_proof,
)
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.turn import Envelope, Turn
from comity.server.admin.http import Exchange, Request, Response, text_response

BOUNDS = NodeLimits(request_bytes=1 << 16, waiting_bytes=1 << 20, connection_output_bytes=1 << 16)
ROUND = 64
"""The number of inputs between two turns of the node."""
COMMANDS = (
    *(
        "GET k",
        "SET k v EX 9",
        "MGET k l",
        "INCR n",
        "APPEND t x",
        "LPUSH l a b",
        "LRANGE l 0 -1",
        "HSET h f v",
    ),
    *("HGETALL h", "SADD s a", "SMEMBERS s", "ZADD z 1 a 2 b", "ZRANGE z 0 -1 WITHSCORES", "XADD x * f v"),
    *("XRANGE x - +", "MULTI", "EXEC", "SCAN 0 MATCH k* COUNT 9", "PING", "HELLO 3", "DEL k l h s z x t n"),
    *("SETRANGE t 9 x", "BITFIELD b SET u8 0 1", "SUBSCRIBE c", "EVAL return(1) 0", "OBJECT ENCODING k"),
)
SPECIAL_TOKENS = (
    *(
        b"\r\n",
        b"*",
        b"$",
        b"-1",
        b"0",
        b"\0",
        b"\xff",
        b"9" * 20,
        b"*1048576\r\n",
        b"$536870912\r\n",
        b"(",
        b"%",
    ),
    *(
        b" ",
        b"*1\r\n" * 40,
        b"\n",
        b"HTTP/1.1",
        b"Content-Length: 99999999999\r\n",
        b"\xc1",
        b"\xdd\xff\xff\xff\xff",
    ),
)


class RecordingCluster(Cluster):
    """An in-memory cluster that records peer messages as a fuzzing corpus."""

    def __init__(self, count: int) -> None:
        self.corpus: list[list[Envelope]] = []
        super().__init__(count, bounds=BOUNDS)

    def turned(self, node: int, turn: Turn) -> None:
        """Record the turn's frames until about 500 are stored."""
        if len(self.corpus) < 500:
            self.corpus += [envelopes for _, envelopes in turn.frames]


def mutate(rng: random.Random, known: bytes, others: list[bytes]) -> bytes:
    """Return `known` with a few random mutations, some spliced from `others`."""
    data = bytearray(known)
    for _ in range(rng.randrange(1, 5)):
        at = rng.randrange(len(data) + 1)
        kind = rng.randrange(5)
        if kind == 0 and at < len(data):
            data[at] ^= 1 << rng.randrange(8)
        elif kind == 1:
            data[at:at] = rng.choice(SPECIAL_TOKENS)
        elif kind == 2:
            del data[at : at + rng.randrange(1, 20)]
        elif kind == 3:
            data[at:at] = rng.choice(others)[: rng.randrange(1, 60)]
        else:
            data[at:] = rng.choice(others)[rng.randrange(4) :]
    return bytes(data[: 1 << 12])


def redis(rng: random.Random, inputs: int) -> None:
    """Fuzz the Redis port, asserting that buffered bytes stay bounded and that new clients are served."""
    cluster = RecordingCluster(1)
    cluster.elect()
    host = cluster.hosts[1]
    known = [encode(tuple(command.split())) for command in COMMANDS] + [b"SET k v\r\n"]
    for _ in range(inputs // ROUND):
        connections = [cluster.connect(1) for _ in range(4)]
        for _ in range(ROUND):
            host.client_input.on_data(rng.choice(connections), mutate(rng, rng.choice(known), known))
        cluster.turn(1)
        held = sum(each.buffered_bytes for each in host.clients.connections.values())
        assert held <= BOUNDS.waiting_bytes + 4 * BOUNDS.request_bytes
        for connection in connections:
            host.client_input.on_disconnect(connection)
        cluster.replies.clear()
    assert cluster.call(1, ("PING",)) == b"+PONG\r\n"


def peer(rng: random.Random, inputs: int) -> None:
    """Fuzz the peer handshake and frame parsers, which may raise only `FrameError`."""
    cluster = RecordingCluster(3)
    cluster.elect()
    hello = encode_hello(Hello(cluster="comity", node=2, incarnation=1, nonce=bytes(16)))
    known = [hello, encode_proof(bytes(32)), *map(encode_frame, cluster.corpus)]
    for _ in range(inputs):
        data = mutate(rng, rng.choice(known), known)
        try:
            for frame in FrameParser(MAX_HANDSHAKE_BYTES).feed(data):
                decode_hello(frame)
        except FrameError:
            pass
        try:
            for frame in FrameParser(1 << 16).feed(data):
                decode_proof(frame)
        except FrameError:
            pass


class _Transport(asyncio.Transport):
    """A fake transport that discards writes and tracks whether it is closed."""

    def __init__(self) -> None:
        super().__init__()
        self.closed = False

    def write(self, data: Any) -> None:
        pass

    def write_eof(self) -> None:
        pass

    def can_write_eof(self) -> bool:
        return True

    def is_closing(self) -> bool:
        return self.closed

    def abort(self) -> None:
        self.closed = True

    def close(self) -> None:
        self.closed = True


async def _admin(rng: random.Random, inputs: int) -> None:
    async def answer(request: Request) -> Response:
        return text_response(request.path)

    pending = type("Few", (), {"add": lambda *_: None, "remove": lambda *_: None})()
    server = type(
        "Server", (), {"handler": staticmethod(answer), "exchanges": set(), "pending_connections": pending}
    )()
    head = b"GET /status HTTP/1.1\r\nHost: a\r\nAuthorization: Basic YTpi\r\n\r\n"
    order = b'POST /members HTTP/1.1\r\nHost: a\r\nContent-Length: 19\r\n\r\n{"action": "remove"}'
    known = [head, order, head.replace(b"GET", b"HEAD")]
    for number in range(inputs):
        exchange, transport = Exchange(cast("Any", server)), _Transport()
        exchange.connection_made(transport)
        exchange.data_received(mutate(rng, rng.choice(known), known))
        if number % ROUND == 0:
            await asyncio.sleep(0)
        exchange.connection_lost(None)


def admin(rng: random.Random, inputs: int) -> None:
    """Fuzz the admin port's HTTP parser, which must not raise."""
    asyncio.run(_admin(rng, inputs))


PORTS: dict[str, Callable[[random.Random, int], None]] = {"redis": redis, "peer": peer, "admin": admin}


def fuzz(port: str, seed: int, inputs: int) -> int:
    """Send `inputs` inputs to the named port and return that count. The seed reproduces any exception."""
    PORTS[port](random.Random(f"{port} {seed}"), inputs)
    return inputs
