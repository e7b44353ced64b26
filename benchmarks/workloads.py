"""The workloads of servers that speak the Redis protocol, and the data that each one needs beforehand."""

import hashlib
import itertools
from collections.abc import Iterable, Sequence

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from benchmarks import ycsb
from benchmarks.load import (
    KEYS,
    TIMEOUT_S,
    VALUE_BYTES,
    Address,
    Load,
    bullmq,
    redis_benchmark,
    redis_benchmark_command,
)
from comity.simulator.sim_profiles import TRIALS

VALUE = "x" * VALUE_BYTES
FILL_BATCH = 500

REDIS_ROWS = {
    "set64": ("set", 64, 1),
    "get64": ("get", 64, 1),
    "set64p16": ("set", 64, 16),
    "get64p16": ("get", 64, 16),
    "set1": ("set", 1, 1),
    "get1": ("get", 1, 1),
    "incr64": ("incr", 64, 1),
    "mset64": ("mset", 64, 1),
    "lpush64": ("lpush", 64, 1),
    "rpop64": ("rpop", 64, 1),
    "hset64": ("hset", 64, 1),
    "zadd64": ("zadd", 64, 1),
}
"""The redis-benchmark test, client count and pipeline depth of each row."""

LIMITER = (
    "local n = redis.call('INCR', KEYS[1]) "
    "if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n"
)
"""A Lua script for a fixed-window rate limiter."""
LIMITER_SHA = hashlib.sha1(LIMITER.encode(), usedforsecurity=False).hexdigest()

MODES = tuple(name for name in TRIALS if name != "raft")
"""The replication modes other than that of the default keyspace. Each has a keyspace of the same name."""
MODE_KEYS = 2000
MODE_ROWS = {f"{test}64_{mode}": mode for mode in MODES for test in ("set", "get")}
"""The keyspace of each row that measures a replication mode."""

CUSTOM_ROWS = {
    # With few members, SADD would soon change nothing, and Valkey would not even write its log.
    "sadd64": (["SADD", "myset", "element:__rand_int__"], 2_000_000_000),
    "xadd64": (["XADD", "mystream", "*", "field", "value"], KEYS),
    "limiter64": (["EVALSHA", LIMITER_SHA, "1", "limit", "60000"], KEYS),
    "limiters64": (["EVALSHA", LIMITER_SHA, "1", "limit:__rand_int__", "60000"], KEYS),
    **{f"set64_{mode}": (["SET", f"{mode}:__rand_int__", VALUE], MODE_KEYS) for mode in MODES},
    **{f"get64_{mode}": (["GET", f"{mode}:__rand_int__"], MODE_KEYS) for mode in MODES},
}
"""The command of each row that redis-benchmark has no test for, and the range of its random number."""


def connect(address: Address) -> redis.Redis:
    """Return a client that sends no handshake, which the floor would not understand."""
    return redis.Redis(
        *address, socket_timeout=TIMEOUT_S, protocol=2, driver_info=None, retry=Retry(NoBackoff(), 0)
    )


def send_all(client: redis.Redis, commands: Iterable[Sequence[str | bytes | int]]) -> None:
    """Send commands in pipelines. An error reply raises an exception."""
    remaining = iter(commands)
    while batch := list(itertools.islice(remaining, FILL_BATCH)):
        pipeline = client.pipeline(transaction=False)
        for command in batch:
            pipeline.execute_command(*command)
        pipeline.execute()


def key_names(prefix: str, count: int) -> list[str]:
    """Return every name that redis-benchmark generates for PREFIX:__rand_int__."""
    return [f"{prefix}:{number:012d}" for number in range(count)]


def fill_strings(client: redis.Redis, prefix: str = "key", count: int = KEYS) -> None:
    """Write every key that a GET workload reads."""
    send_all(client, (("SET", key, VALUE) for key in key_names(prefix, count)))


def prepare(client: redis.Redis, row: str, operations: int) -> None:
    """Bring the data into the state that a row measures, whichever rows ran before it."""
    if row == "rpop64":
        # RPOP from an empty list would succeed, and cost much less.
        missing = operations - client.llen("mylist")
        send_all(client, (("LPUSH", "mylist", *[VALUE] * 100) for _ in range(0, missing, 100)))
    elif row == "hset64" and not client.exists("myhash"):
        client.hset("myhash", mapping=dict.fromkeys(key_names("element", KEYS), VALUE))
    elif row == "zadd64" and not client.exists("myzset"):
        client.zadd("myzset", {member: score for score, member in enumerate(key_names("element", KEYS))})
    elif row.startswith("limiter"):
        client.script_load(LIMITER)


def run(address: Address, row: str, operations: int, seed: int = 0) -> Load | None:
    """Run a row's workload, or return None if there is no such row. `seed` selects YCSB's operations."""
    if row in REDIS_ROWS:
        test, clients, pipeline = REDIS_ROWS[row]
        return redis_benchmark(address, test, operations, clients, pipeline)
    if row in CUSTOM_ROWS:
        words, numbers = CUSTOM_ROWS[row]
        return redis_benchmark_command(address, words, operations, numbers=numbers)
    if row in ycsb.UPDATE_FRACTIONS:
        return ycsb.run(address, ycsb.operations(row, operations, seed))
    return bullmq(address, operations) if row == "bullmq" else None
