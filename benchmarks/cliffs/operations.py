"""What the clients do. An operation is a generator that yields pipelines, and receives their replies."""

import itertools
import random
from collections.abc import Callable, Generator, Sequence
from hashlib import sha1
from typing import Any

from benchmarks.cliffs.connection import Command
from benchmarks.cliffs.servers import KEYS, VALUE, Server
from comity.placement.slots import SLOTS, slot_of

Steps = Generator[Sequence[Command], Any]
Operation = Callable[[Server, int, int], Steps]
"""Takes the server, the client's ID, and the number of operations that the client has completed."""

RECONNECT: Sequence[Command] = [("RECONNECT",)]
"""The step that replaces the client's connection."""

LIMITER = """local hits = redis.call('INCR', KEYS[1])
if hits == 1 then redis.call('PEXPIRE', KEYS[1], 600000) end
return hits"""
LIMITER_SHA = sha1(LIMITER.encode()).hexdigest()
FIND_DUE = "return redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', 1)"
RESERVE = """local text = redis.call('LPOP', KEYS[1])
if not text then return false end
local task = cjson.decode(text)
task.tries = task.tries + 1
text = cjson.encode(task)
redis.call('ZADD', KEYS[2], 100, text)
redis.call('LPOP', KEYS[3])
return text"""
serial = itertools.count()


def single(command: Callable[[Server], Command], length: int | None = None) -> Operation:
    """Return the operation of one command, whose reply must have `length` if that is given."""

    def operation(server: Server, client: int, done: int) -> Steps:
        (reply,) = yield [command(server)]
        assert length is None or len(reply) == length, f"a reply of length {len(reply)}"

    return operation


plain_set = single(lambda server: ("SET", server.key(), VALUE))
plain_get = single(lambda server: ("GET", server.key()))
mget = single(lambda _: ("MGET", *[f"key:{n}" for n in random.sample(range(KEYS), 100)]), 100)
_SPREAD_KEYS = [
    next(f"key:{n}" for n in range(KEYS) if slot_of(b"key:%d" % n) * 4 // SLOTS == shard)
    for shard in range(4)
]
mget_of_four_shards = single(lambda _: ("MGET", *_SPREAD_KEYS), 4)
hset = single(lambda _: ("HSET", f"h:{random.randrange(2000)}", f"f{random.randrange(10)}", next(serial)))
limiter = single(lambda server: ("EVALSHA", LIMITER_SHA, 1, "limit:" + server.key()))
hot_limiter = single(lambda _: ("EVALSHA", LIMITER_SHA, 1, "limit"))


def set_once(server: Server, client: int, done: int) -> Steps:
    """Send what `comity.Client` sends for a SET."""
    yield [("CLIENT", "ONCE", f"client-{client}", done + 1, "SET", server.key(), VALUE)]


def transaction(server: Server, client: int, done: int) -> Steps:
    """Write two keys atomically."""
    yield [("MULTI",), ("SET", server.key(), VALUE), ("SET", server.key(), VALUE), ("EXEC",)]


def check_and_set(server: Server, client: int, done: int) -> Steps:
    """Read a key, and write it unless it has changed."""
    key = server.key()
    yield [("WATCH", key)]
    yield [("GET", key)]
    yield [("MULTI",), ("SET", key, VALUE), ("EXEC",)]


def web_mix(server: Server, client: int, done: int) -> Steps:
    """Send one request of a web application's mix: mostly reads, then writes, counters and transactions."""
    key, field = server.key(), f"field{done % 10}"
    choices: Sequence[tuple[int, Sequence[Command]]] = (
        (60, [("GET", key)]),
        (5, [("MGET", *[server.key() for _ in range(10)])]),
        (10, [("HGETALL", key + ":session")]),
        (15, [("SET", key, VALUE, "EX", 3600)]),
        (5, [("HSET", key + ":session", field, done)]),
        (5, [("MULTI",), ("INCR", key + ":hits"), ("EXPIRE", key + ":hits", 3600), ("EXEC",)]),
    )
    yield random.choices([commands for _, commands in choices], [share for share, _ in choices])[0]


def push_and_pop(server: Server, client: int, done: int) -> Steps:
    """Pass a job through a list."""
    yield [("LPUSH", "queue", VALUE)]
    yield [("BRPOP", "queue", 30)]


def stream_job(server: Server, client: int, done: int) -> Steps:
    """Pass a job through a stream with a consumer group."""
    yield [("XADD", "stream", "*", "body", VALUE)]
    options = ("COUNT", 1, "BLOCK", 5000, "STREAMS", "stream", ">")
    (reply,) = yield [("XREADGROUP", "GROUP", "workers", f"w{client}", *options)]
    yield [("XACK", "stream", "workers", reply[0][1][0][0])]


def laravel_job(server: Server, client: int, done: int) -> Steps:
    """Make the round trips of a Laravel worker for one job: three scripts and a plain ZREM."""
    yield [("EVAL", FIND_DUE, 3, "jobs:delayed", "jobs", "jobs:notify")]
    yield [("EVAL", FIND_DUE, 3, "jobs:reserved", "jobs", "jobs:notify")]
    (job,) = yield [("EVAL", RESERVE, 3, "jobs", "jobs:reserved", "jobs:notify")]
    assert job, "the queue is empty"
    assert (yield [("ZREM", "jobs:reserved", job)]) == [1], "a job was reserved twice"


def connect_and_get(server: Server, client: int, done: int) -> Steps:
    """Use a connection for one read, as a PHP page does."""
    yield RECONNECT
    if server.greeting:
        yield server.greeting
    yield [("GET", server.key())]
