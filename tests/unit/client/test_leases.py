"""`Lease` and `AsyncLease` behave alike, on an in-memory cluster."""

import asyncio
import inspect
import threading

import pytest
import redis
from tests.support.lease_cluster import LeaseCluster
from tests.support.waiting import async_until

from comity.client import leases, runtimes
from comity.client.leases import AsyncLease, Lease, NotHeldError


class SharedClient:
    """A client of the cluster for several threads. It counts scripts, and raises `errors` instead of them."""

    def __init__(self, node):
        self.node, self.lock = node, threading.Lock()
        self.scripts = 0
        self.errors = []

    def execute_command(self, *words, **_):
        with self.lock:
            if words[0] == "EVAL":
                self.scripts += 1
                if self.errors:
                    raise self.errors.pop()
            return self.node.execute_command(*words)

    def eval(self, *words):
        return self.execute_command("EVAL", *words)

    def mget(self, keys):
        return self.execute_command("MGET", *keys)


class AsyncClient(SharedClient):
    async def execute_command(self, *words, **_):
        await asyncio.sleep(0)
        return super().execute_command(*words)


@pytest.fixture(params=[(Lease, SharedClient), (AsyncLease, AsyncClient)], ids=["threads", "asyncio"])
def form(request):
    """A lease class and a client for it."""
    lease_class, client_class = request.param
    return lease_class, client_class(LeaseCluster())


@pytest.fixture
def client():
    return AsyncClient(LeaseCluster())


async def done(returned):
    return await returned if inspect.isawaitable(returned) else returned


def test_semaphore_admits_count_holders_with_growing_tokens(form):
    lease_class, client = form

    async def run():
        a, b, c = (lease_class(client, "job", count=2, lease_s=600, holder=name) for name in "abc")
        client.errors.append(redis.ConnectionError())
        assert [await done(each.acquire(timeout_s=0.05)) for each in (a, b, c)] == [True, True, False]
        assert (a.held, c.held, await done(c.holders())) == (True, False, ["a", "b"])
        with pytest.raises(RuntimeError, match="already acquired"):
            await done(a.acquire())
        first = a.number
        await done(a.release())
        assert await done(c.acquire())
        assert c.number > b.number > first > a.number == 0
        with pytest.raises(NotHeldError):
            await done(a.release())
        for each in (b, c):
            await done(each.release())

    asyncio.run(run())


def test_renewal_continues_after_an_error_and_notices_a_lost_lease(form, monkeypatch):
    lease_class, client = form
    monkeypatch.setattr(runtimes, "elapsed_s", lambda: 1.0)  # Only a renewal can notice the loss.

    async def run():
        lease = lease_class(client, "job", lease_s=0.15)
        await done(lease.acquire())
        client.errors.append(redis.ResponseError("TRYAGAIN"))
        await async_until(lambda: client.scripts >= 6 and lease.held)
        with client.lock:
            client.node.call("DEL {job}.0")
        await async_until(lambda: not lease.held)
        with pytest.raises(NotHeldError):
            await done(lease.release())

    asyncio.run(run())


def test_release_ends_the_renewal_at_once(form):
    lease_class, client = form

    async def run():
        def running():
            return {*asyncio.all_tasks(), *threading.enumerate()}

        lease, before = lease_class(client, "job", lease_s=600), running()
        await done(lease.acquire())
        (renewal,) = running() - before
        await done(lease.release())
        await async_until(lambda: renewal not in running())
        assert client.scripts == 2

    asyncio.run(run())


def test_failed_release_does_not_swallow_a_cancellation(client):
    async def hold():
        async with AsyncLease(client, "job", lease_s=600):
            client.errors.append(redis.ResponseError("MISCONF"))
            await asyncio.Event().wait()

    async def run():
        task = asyncio.create_task(hold())
        await async_until(lambda: client.errors)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert not client.errors

    asyncio.run(run())


def test_tasks_take_turns_and_fence_their_writes(client):
    async def add_one():
        async with AsyncLease(client, "job") as lease:
            count = int(await leases.async_read(client, "count", lease.number) or 0)
            assert await leases.async_write(client, "count", str(count + 1), lease.number)
            return lease.number

    async def run():
        tokens = await asyncio.gather(*(add_one() for _ in range(3)))
        assert not await leases.async_write(client, "count", "stale", min(tokens))
        assert not await leases.async_write(client, "other", "not acquired", 0)
        assert await leases.async_read(client, "count", 0) == b"3"

    asyncio.run(run())


def test_cancelled_holder_releases_and_cancelled_waiter_can_wait_again(client):
    holder, waiter = AsyncLease(client, "job", lease_s=600), AsyncLease(client, "job", lease_s=600)

    async def hold():
        async with holder:
            await asyncio.Event().wait()

    async def run():
        holding = asyncio.create_task(hold())
        await async_until(lambda: holder.held)
        waiting = asyncio.create_task(waiter.acquire())
        await async_until(lambda: client.scripts > 1)
        with pytest.raises(RuntimeError, match="one object per holder"):
            await waiter.acquire(timeout_s=0)
        for task in (waiting, holding):
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        assert await waiter.acquire(timeout_s=0)

    asyncio.run(run())


@pytest.mark.parametrize("raised", [NotHeldError, KeyError])
def test_block_reports_a_lost_lease_unless_it_has_failed(client, raised):
    async def run():
        async with AsyncLease(client, "job") as lease:
            await lease.release()
            if raised is KeyError:
                raise KeyError

    with pytest.raises(raised):
        asyncio.run(run())


def test_client_of_the_other_form_is_rejected_before_any_request():
    synchronous, asynchronous = object.__new__(redis.Redis), object.__new__(redis.asyncio.Redis)
    for instead, call in {
        "AsyncLease": lambda: Lease(asynchronous, "job"),
        "async_write": lambda: leases.write(asynchronous, "key", "value", 1),
        "Lease": lambda: AsyncLease(synchronous, "job"),
        "read": lambda: asyncio.run(leases.async_read(synchronous, "key", 1)),
        "write": lambda: asyncio.run(leases.async_write(synchronous, "key", "value", 1)),
    }.items():
        with pytest.raises(TypeError, match=f"use `{instead}`"):
            call()
