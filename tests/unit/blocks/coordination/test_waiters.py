"""The queue of a lock's waiters at its edges, in virtual time."""

import asyncio

import pytest
import redis.asyncio

import comity
from comity.blocks import AsyncLock, Lock, SimulatedCluster
from comity.simulator.runtime.external_backend import URL

pytestmark = pytest.mark.slow

POLLING_RULES = (
    "+@connection ~{job}.* +eval +get +set +del +pexpire +pexpiretime +pttl +time +comity.at +mget"
)


@pytest.fixture
def cluster():
    return SimulatedCluster(1)


def queue_up(cluster, served, label, name="job", hold_s=0.05, **options):
    """Start a waiter that holds the lock once. Return its process."""
    client = cluster.client(1)

    async def take_turn():
        lock = Lock(client, name, **options)
        await lock._acquire(None)
        served.append(label)
        await client.runtime.sleep(hold_s)
        await lock._release()

    client.runtime.spawn(take_turn())
    cluster.run(0.05)
    return client.runtime


async def queue_tasks(locks, served):
    """Start a task for each lock, in order."""

    async def take_turn(number, lock):
        async with lock:
            served.append(number)

    tasks = []
    for number, lock in enumerate(locks):
        tasks.append(asyncio.create_task(take_turn(number, lock)))
        await asyncio.sleep(0.1)
    return tasks


@pytest.mark.parametrize(("dead", "within_s"), [(1, 0.6), (20, 1.2)])
def test_dead_waiters_delay_the_next_briefly(cluster, dead, within_s):
    served = []
    with Lock(cluster.client(1), "job", lease_s=600):
        for number in range(dead):
            queue_up(cluster, served, number, lease_s=600).crash()
        for label in "ab":
            queue_up(cluster, served, label, lease_s=600)
    cluster.run_until(lambda: served, within_s)
    cluster.run(0.2)
    assert served == ["a", "b"]


def test_queue_of_dead_waiters_expires(cluster):
    with Lock(cluster.client(1), "job"):
        queue_up(cluster, [], "a").crash()
    assert not Lock(cluster.client(1), "job").acquire(0)
    cluster.run(11)
    assert cluster.execute(1, "KEYS", "*") == [b"{job}.number"]


def test_waiter_that_is_always_late_gets_its_turn_beside_busy_holders(cluster):
    client, hogs = cluster.client(1), cluster.client(1)
    execute = client.runtime.execute

    async def slow(*command, **options):
        await client.runtime.sleep(0.7)
        return await execute(*command, **options)

    async def hog(lock):
        while await lock._acquire(None):
            await hogs.runtime.sleep(0.2)
            await lock._release()

    client.runtime.execute = slow
    for _ in range(3):
        hogs.runtime.spawn(hog(Lock(hogs, "job")))
    assert Lock(client, "job").acquire(12)


def test_semaphore_admits_its_waiters_in_order(cluster):
    served = []
    with Lock(cluster.client(1), "job", count=2), Lock(cluster.client(1), "job", count=2):
        for number in range(6):
            queue_up(cluster, served, number, hold_s=0.2, count=2)
    cluster.run(0.6)
    assert [set(served[at : at + 2]) for at in (0, 2, 4)] == [{0, 1}, {2, 3}, {4, 5}]


def test_waiters_in_an_external_backend_are_called_in_order(cluster):
    cluster.create_keyspace("far", "engine", options={"url": URL})
    served = []
    with Lock(cluster.client(1), "far:job", lease_s=600):
        for number in range(3):
            queue_up(cluster, served, number, "far:job", lease_s=600)
            cluster.run(0.3)
    cluster.run(0.5)
    assert served == [0, 1, 2]


def test_waiters_keep_their_order_through_a_failover():
    cluster, served = SimulatedCluster(3), []

    async def main():
        async with comity.AsyncClient.from_url(cluster.url()) as client:
            async with AsyncLock(client, "job"):
                tasks = await queue_tasks([AsyncLock(client, "job") for _ in range(4)], served)
                cluster.crash(cluster.leader())
                await asyncio.sleep(3)
            await asyncio.wait_for(asyncio.gather(*tasks), 0.4)

    cluster.run_async(main())
    assert served == [0, 1, 2, 3]


@pytest.mark.soak_combinations
@pytest.mark.parametrize("client_class", [comity.AsyncClient, redis.asyncio.Redis])
@pytest.mark.parametrize(
    ("options", "names", "blocked"),
    [
        ({"max_connections": 8}, ["a"] * 10, 1),
        ({"max_connections": 8}, "abcdefghij", 2),
        ({"single_connection_client": True}, "aab", 0),
        ({"socket_timeout": 0.5}, "aab", 0),
    ],
)
def test_waiters_leave_connections_for_other_work(cluster, client_class, options, names, blocked):
    served = []

    async def main():
        async with (
            client_class.from_url(cluster.url(), **options) as client,
            comity.AsyncClient.from_url(cluster.url()) as other,
        ):
            holders = [AsyncLock(other, name) for name in dict.fromkeys(names)]
            for holder in holders:
                await holder.acquire()
            tasks = await queue_tasks([AsyncLock(client, name) for name in names], served)
            assert (await client.info("clients"))["blocked_clients"] == blocked
            for holder in holders:
                await holder.release()
            await asyncio.wait_for(asyncio.gather(*tasks), 1)

    cluster.run_async(main())
    assert len(served) == len(names)


@pytest.mark.parametrize("more", ["", "+xadd", "+xread"])
def test_user_who_cannot_call_or_be_called_keeps_its_place_among_others(cluster, more):
    cluster.execute(1, "ACL", "SETUSER", "app", "on", ">secret", *f"{POLLING_RULES} {more}".split())
    served = []

    async def main():
        async with (
            comity.AsyncClient.from_url(cluster.url(), username="app", password="secret") as restricted,
            comity.AsyncClient.from_url(cluster.url()) as client,
        ):
            async with AsyncLock(restricted, "job", lease_s=600):
                stores = [client, restricted, restricted, client, client, restricted]
                tasks = await queue_tasks([AsyncLock(each, "job", lease_s=600) for each in stores], served)
                await asyncio.sleep(1)
            await asyncio.wait_for(asyncio.gather(*tasks), 1.5)
            assert not {"xadd", "xread"} & {each["object"] for each in await client.acl_log()}

    cluster.run_async(main())
    assert served == list(range(6))


@pytest.mark.parametrize(("timeout_s", "within_s"), [(None, 6), (2, 2.5)])
def test_waiter_takes_a_long_lease_whose_key_was_deleted(cluster, timeout_s, within_s):
    client, granted = cluster.client(1), []
    Lock(cluster.client(1), "job", lease_s=3600).acquire()

    async def wait():
        granted.append(await Lock(client, "job", lease_s=3600)._acquire(timeout_s))

    client.runtime.spawn(wait())
    cluster.run(0.5)
    client.execute("DEL", "{job}.0")
    cluster.run(within_s)
    assert granted == [True]


def test_waiter_that_came_while_the_store_was_full_gets_the_lock_promptly(cluster):
    client, served = cluster.client(1), []
    with Lock(client, "job", lease_s=600):
        client.execute("SET", "large", "x" * 200_000)
        client.execute("CONFIG", "SET", "maxmemory", 100_000)
        cluster.run(2)
        queue_up(cluster, served, "a", lease_s=600)
        client.execute("CONFIG", "SET", "maxmemory", 0)
        cluster.run(1)
    cluster.run(0.5)
    assert served == ["a"]


def test_lock_leaves_alone_the_queue_that_it_guards(cluster):
    client = cluster.client(1)
    client.execute("RPUSH", "{jobs}.queue", "first")
    with Lock(client, "{jobs}"):
        assert client.execute("LPOP", "{jobs}.queue") == b"first"
