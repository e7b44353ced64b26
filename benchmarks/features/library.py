"""The Python clients, replicated objects and the simulator, by the CPU time of the calling process."""

import asyncio
import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import redis
import redis.asyncio

import comity
from benchmarks.features.bench import Bench, own_us, total_us
from comity.blocks import ReplicatedObject, SimulatedCluster, read_only

READS = 100


def simulate[T](program: Callable[[str], T]) -> T:
    """Call `program` with the URL of a simulated cluster, in virtual time."""
    cluster = SimulatedCluster(seed=1)

    async def main() -> T:
        return await cluster.start(program, cluster.url())

    return cluster.run_async(main())


def _pipeline(client: Any) -> None:
    commands = client.pipeline(transaction=False)
    for number in range(1000):
        commands.get(f"key:{number}")
    commands.execute()


async def _async_read_us(kind: Any, url: str) -> float:
    async with kind.from_url(url) as client:
        await client.get("a")
        before_s = time.process_time()
        for _ in range(READS):
            await client.get("a")
        return (time.process_time() - before_s) * 1e6 / READS


def clients(bench: Bench) -> None:
    """The clients beside redis-py's, on the same node."""
    url = bench.url
    with comity.Client.from_url(url) as ours, redis.from_url(url) as plain:
        for title, work, times, limit in (
            ("Client: GET", lambda client: client.get("a"), READS, 2.5),
            ("Client: a pipeline of 1,000", _pipeline, 2, 3),
        ):
            for client in (ours, plain):
                work(client)
            own, theirs = (partial(own_us, partial(work, client), times) for client in (ours, plain))
            bench.row(title, own, theirs, "redis-py", limit)
    bench.row(
        "AsyncClient: GET",
        lambda: asyncio.run(_async_read_us(comity.AsyncClient, url)),
        lambda: asyncio.run(_async_read_us(redis.asyncio.Redis, url)),
        "redis-py",
        2,
    )


class Table:
    """A replicated object whose state is much larger than a call."""

    def __init__(self) -> None:
        self.rows = {number: number for number in range(10_000)}

    def put(self, key: int, value: int) -> None:
        """Change one row."""
        self.rows[key] = value

    @read_only
    def get(self, key: int) -> int:
        """Return one row."""
        return self.rows[key]


def _count(url: str) -> None:
    with redis.from_url(url) as client:
        for _ in range(100):
            client.incr("counter")


def library(bench: Bench) -> None:
    """A replicated object beside its embedded store, and a simulation beside a real node."""
    with (
        tempfile.TemporaryDirectory(prefix="comity-bench-") as folder,
        comity.open(folder) as store,
        ReplicatedObject(Table, store) as table,
    ):
        table.put(1, 1)
        bench.row(
            "Replicated object: a write",
            lambda: own_us(lambda: table.put(1, 2), 30),
            lambda: own_us(lambda: store.set("a", 1), 30),
            "an embedded SET",
            8,
        )
        bench.row(
            "Replicated object: a read",
            lambda: own_us(lambda: table.get(1), 50),
            lambda: own_us(lambda: store.get("a"), 50),
            "an embedded GET",
            10,
        )
    bench.row(
        "Simulation: a seed with 100 INCRs",
        lambda: own_us(lambda: simulate(_count)),
        lambda: total_us(bench.node, lambda: _count(bench.url)),
        "the same on one node",
        8,
    )
