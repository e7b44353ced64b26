"""`AsyncLease` with real clients."""

import asyncio

import pytest
import redis.asyncio

import comity
from comity.client.leases import AsyncLease, Lease, async_write


@pytest.mark.parametrize("client_class", [comity.AsyncClient, redis.asyncio.Redis])
def test_async_lease_is_renewed_and_excludes_a_threaded_one(client_class, node, plain_client):
    rival = Lease(plain_client, "jobs")

    async def run():
        client = client_class(host="127.0.0.1", port=node.endpoint.redis_port)
        async with client, AsyncLease(client, "jobs", lease_s=2.5, holder="task") as lease:
            assert not await asyncio.to_thread(rival.acquire, 3)
            assert (lease.held, await lease.holders()) == (True, ["task"])
            assert await async_write(client, "a", "done", lease.number)
            return lease.number

    token = asyncio.run(run())
    assert rival.acquire(timeout_s=0)
    assert rival.number > token
    rival.release()


def test_async_lease_survives_lost_replies(proxy):
    async def run():
        async with comity.AsyncClient(port=proxy.port) as client:
            lease = AsyncLease(client, "jobs", lease_s=600)
            proxy.lose_reply = b"PXAT"
            assert await lease.acquire(timeout_s=0)
            assert not proxy.lose_reply
            proxy.lose_reply = b"DEL"
            await lease.release()
            assert (proxy.lose_reply, await lease.holders()) == (b"", [])

    asyncio.run(run())
