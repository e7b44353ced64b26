"""The rows of the table, with their goals."""

import random
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.cliffs import job_queue, operations, settings
from benchmarks.cliffs.connection import flat
from benchmarks.cliffs.operations import Operation, serial, single
from benchmarks.cliffs.servers import VALUE, Program, Server, comity, production, sharded
from benchmarks.cliffs.settings import Setting, listeners, prepared

LARGE_VALUE = random.Random(0).randbytes(100_000)
HUNDRED = [f"element-{n:08}" for n in range(100)]
MAX_REGRESSION = 1.15
"""The most CPU time that all nodes together may take in any row, as a multiple of the earlier build's."""
ATOMIC_READ_COST = 2.5
"""The same for a read across shards, which takes a second round to be atomic. Before 0.8.0 it took one."""
WIDE_ATOMIC_READ_COST = 3.0
"""The same for many keys. Each is looked up three times: for its value, and for its version in each round."""


@dataclass(frozen=True, slots=True)
class Row:
    """A workload in one configuration."""

    title: str
    operation: Operation
    setting: Setting = lambda _: nullcontext()
    cluster: Callable[[Program, int], AbstractContextManager[Server]] = comity
    peers_as: str = ""
    """The row that the peers run instead, if they lack this configuration."""
    nodes: tuple[int, ...] = (0,)
    """The nodes that the clients connect to; 0 is the leader."""
    clients: int = 0
    """The number of clients, or 0 for that of --clients."""
    goal: float = MAX_REGRESSION
    """The most CPU time that the busiest node may take, as a multiple of release 109c340b's."""
    max_regression: float = MAX_REGRESSION
    """See `MAX_REGRESSION`."""
    runs_last: bool = False
    """Whether other rows would pay for this one's compactions."""


def _set_and_get(title: str, **options: Any) -> list[Row]:
    return [
        Row(f"{title}: SET", operations.plain_set, peers_as="SET", **options),
        Row(f"{title}: GET", operations.plain_get, peers_as="GET", **options),
    ]


def _few_clients(title: str, operation: Operation, **options: Any) -> Row:
    return Row(f"4 clients on all nodes: {title}", operation, nodes=(0, 1, 2), clients=4, **options)


_with_limiter = prepared(("SCRIPT", "LOAD", operations.LIMITER))
ROWS = (
    Row("SET", operations.plain_set),
    Row("GET", operations.plain_get),
    *_set_and_get("production", cluster=production),
    Row(
        "production: connect, AUTH, GET",
        operations.connect_and_get,
        cluster=production,
        peers_as="connect, GET",
        clients=4,
    ),
    Row("production: MULTI, 2 SETs", operations.transaction, cluster=production, peers_as="MULTI, 2 SETs"),
    Row("production: web mix", operations.web_mix, cluster=production),
    *_set_and_get("16 shards", cluster=sharded),
    Row(
        "16 shards: MGET 100",
        operations.mget,
        cluster=sharded,
        peers_as="MGET 100",
        goal=WIDE_ATOMIC_READ_COST,
        max_regression=WIDE_ATOMIC_READ_COST,
    ),
    Row(
        "4 shards: MGET 4, 1 client",
        operations.mget_of_four_shards,
        cluster=partial(sharded, shards=4),
        clients=1,
        goal=ATOMIC_READ_COST,
        max_regression=ATOMIC_READ_COST,
    ),
    Row("16 shards: MULTI, 2 SETs", operations.transaction, cluster=sharded, peers_as="MULTI, 2 SETs"),
    Row(
        "eviction: SET of a new key",
        single(lambda _: ("SET", f"pages:new{next(serial)}", VALUE)),
        settings.eviction,
        peers_as="SET",
    ),
    Row("eviction: GET", operations.plain_get, settings.eviction, peers_as="GET"),
    *_set_and_get("database 1", setting=settings.database_1),
    *_set_and_get("a blocked client", setting=settings.blocked_client),
    *_set_and_get("a tracking client", setting=settings.tracking_client),
    *_set_and_get("notifications", setting=settings.notifications),
    *_set_and_get("2,000 idle connections", setting=settings.idle_connections),
    *_set_and_get("clients on all nodes", nodes=(0, 1, 2)),
    Row("comity.Client: CLIENT ONCE SET", operations.set_once, peers_as="SET"),
    Row("SET EX", single(lambda server: ("SET", "ttl:" + server.key(), VALUE, "EX", 3600))),
    Row("HSET", operations.hset),
    Row("MULTI, 2 SETs", operations.transaction, goal=0.6),
    Row("WATCH, GET, MULTI, SET", operations.check_and_set),
    Row("limiter, many keys", operations.limiter, _with_limiter),
    Row("limiter, one key", operations.hot_limiter, _with_limiter),
    Row(
        "limiter, one key, all nodes",
        operations.hot_limiter,
        _with_limiter,
        peers_as="limiter, one key",
        nodes=(0, 1, 2),
    ),
    Row("LPUSH, BRPOP", operations.push_and_pop),
    Row(
        "LPUSH to 50 waiting BRPOPs",
        single(lambda _: ("LPUSH", "tasks", VALUE)),
        listeners(50, ("BRPOP", "tasks", 0)),
        clients=4,
    ),
    Row(
        "XADD, XREADGROUP, XACK",
        operations.stream_job,
        prepared(("DEL", "stream"), ("XGROUP", "CREATE", "stream", "workers", "$", "MKSTREAM")),
    ),
    Row("Laravel job, 1 worker", operations.laravel_job, settings.waiting_jobs, clients=1),
    Row("Laravel job, 16 workers", operations.laravel_job, settings.waiting_jobs, clients=16),
    Row(
        "Laravel job, 16 on two nodes",
        operations.laravel_job,
        settings.waiting_jobs,
        peers_as="Laravel job, 16 workers",
        nodes=(0, 1),
        clients=16,
    ),
    Row("queue job", job_queue.job, job_queue.with_scripts),
    _few_clients("MULTI, 2 SETs", operations.transaction),
    _few_clients("web mix", operations.web_mix),
    _few_clients("limiter", operations.limiter, setting=_with_limiter),
    _few_clients("queue job", job_queue.job, setting=job_queue.with_scripts),
    Row("MGET 100", operations.mget),
    Row(
        "HGETALL 100",
        single(lambda _: ("HGETALL", "hash"), 200),
        prepared(("HSET", "hash", *flat(zip(HUNDRED, HUNDRED, strict=True)))),
    ),
    Row(
        "LRANGE 100",
        single(lambda _: ("LRANGE", "list", 0, 99), 100),
        prepared(("DEL", "list"), ("RPUSH", "list", *HUNDRED)),
    ),
    Row(
        "ZRANGE 100 WITHSCORES",
        single(lambda _: ("ZRANGE", "zset", 0, 99, "WITHSCORES"), 200),
        prepared(("ZADD", "zset", *flat(enumerate(HUNDRED)))),
    ),
    Row(
        "PUBLISH to 50",
        single(lambda _: ("PUBLISH", "news", VALUE)),
        listeners(50, ("SUBSCRIBE", "news")),
    ),
    Row("connect, GET", operations.connect_and_get, clients=4),
    Row(
        "100 kB: GET",
        single(lambda _: ("GET", "large:0"), len(LARGE_VALUE)),
        prepared(("SET", "large:0", LARGE_VALUE)),
        runs_last=True,
    ),
    Row(
        "100 kB: SET",
        single(lambda _: ("SET", f"large:{random.randrange(100)}", LARGE_VALUE)),
        runs_last=True,
    ),
)
BY_TITLE = {row.title: row for row in ROWS}
