"""`comity.AsyncClient` against a real cluster."""

import asyncio

import pytest
import redis
from tests.support.waiting import async_until

import comity
from comity.chaos.cluster import Cluster

pytestmark = pytest.mark.slow


def nodes_of(cluster: Cluster) -> list[str]:
    return [endpoint.redis_address for endpoint in cluster.endpoints]


def test_writes_apply_exactly_once_when_leader_is_killed(cluster: Cluster) -> None:
    async def run() -> tuple[int, list[bytes | str | None]]:
        client = comity.AsyncClient(nodes=nodes_of(cluster))
        ended = asyncio.Event()
        written = [0] * 8

        async def write(number: int) -> None:
            while not ended.is_set():
                await client.incr("count")
                async with client.pipeline() as pipe:
                    await pipe.incr("first").incr("second").execute()
                written[number] += 1

        async def progress() -> None:
            wanted = max(written) + 10
            await async_until(lambda: min(written) >= wanted or any(task.done() for task in tasks), 30)

        tasks = [asyncio.create_task(write(number)) for number in range(8)]
        await progress()
        leader = await asyncio.to_thread(cluster.wait_leader)
        leader.kill()
        await progress()
        ended.set()
        await asyncio.gather(*tasks)
        found = await client.mget("count", "first", "second")
        await client.aclose()
        return sum(written), found

    written, found = asyncio.run(run())
    assert written > 10
    assert found == [str(written).encode()] * 3


def test_exhausted_pool_raises_after_wait_timeout(cluster: Cluster) -> None:
    async def run() -> None:
        client = comity.AsyncClient(nodes=nodes_of(cluster), max_connections=1, wait_s=0.2)
        await client.ping()
        waiting = asyncio.create_task(client.execute_command("BLPOP", "a", 30))
        await async_until(lambda: client.gauges["in_use"])
        with pytest.raises(redis.ConnectionError, match="raise max_connections"):
            await client.get("key")
        async with comity.AsyncClient(nodes=nodes_of(cluster)) as other:
            await other.rpush("a", 1)
        await waiting
        assert await client.get("key") is None
        await client.aclose()

    asyncio.run(run())


def test_session_reads_its_own_writes_on_every_node(cluster: Cluster) -> None:
    cluster.change("KEYSPACE", "CREATE", "baskets", "REPLICATION", "gossip")

    async def run() -> None:
        client = comity.AsyncClient(nodes=nodes_of(cluster), balancer="round-robin")
        for number in range(60):
            await client.set("baskets:1", number)
            assert int(await client.get("baskets:1") or -1) == number
        await client.aclose()

    asyncio.run(run())
