"""No client call hangs: it meets its deadline, fails over, or is cancelled cleanly."""

import asyncio
import socket
import time
from contextlib import ExitStack
from typing import Any

import pytest
import redis
from tests.integration.client.adapters import Connect, FaultyProxy
from tests.support.waiting import until

import comity
from comity.chaos.cluster import Cluster
from comity.client.leases import Lease
from comity.ops.stopwatch import Stopwatch


def test_call_to_unresponsive_node_fails_by_deadline(connect: Connect, proxy: FaultyProxy) -> None:
    client = connect(call_s=0.2)
    until("an answer", lambda: answers(client))
    proxy.silent = True
    watch = Stopwatch()
    with pytest.raises(comity.UnknownOutcomeError):
        client.pipeline().set("a", 1).execute()
    with pytest.raises(comity.NotDoneError):
        client.incr("count")
    assert watch.elapsed_s() < 3


def answers(client: Any) -> bool:
    try:
        return bool(client.ping())
    except redis.RedisError:
        return False


def test_a_blocking_command_may_wait_beyond_the_deadline(connect: Connect) -> None:
    client = connect(call_s=0.2)
    until("an answer", lambda: answers(client))
    assert client.blpop(["nothing"], timeout=0.3) is None


@pytest.mark.slow
@pytest.mark.parametrize("transaction", [False, True])
@pytest.mark.soak_combinations
def test_a_pipeline_that_makes_progress_may_outlast_the_deadline(
    connect: Connect, proxy: FaultyProxy, transaction: bool
) -> None:
    """The proxy alone makes the call slow. The commands only read, so that no reply waits for the disk."""
    client, member = connect(call_s=3), bytes(100_000)
    pipeline = client.pipeline(transaction=transaction)
    for _ in range(120):
        pipeline.sismember("a", member)
    proxy.pause_s, began_s = 0.1, time.monotonic()
    assert pipeline.execute() == [0] * 120
    assert time.monotonic() - began_s > 3


def test_wrong_password_is_not_retried_indefinitely(connect: Connect, proxy: FaultyProxy) -> None:
    with pytest.raises(redis.AuthenticationError):
        connect(username="nobody", password="wrong").get("a")
    assert proxy.connections < 8


def test_seed_address_is_used_when_advertised_address_is_unreachable(
    connect: Connect, proxy: FaultyProxy
) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        proxy.advertised_port = refusing.getsockname()[1]
        assert connect().incr("count") == 1


@pytest.mark.slow
def test_both_clients_fail_over_from_paused_leader_with_tls() -> None:
    async def run(cluster: Cluster) -> None:
        url = "rediss://" + ",".join(each.redis_address for each in cluster.endpoints)
        options = {"call_s": 20, "level": "session", "near_cache": 10, **cluster.login.for_redis}
        with comity.Client.from_url(url, **options) as one:
            options["redis_connect_func"] = options["redis_connect_func"].for_asyncio
            async with comity.AsyncClient.from_url(url, **options) as other:
                assert (one.incr("a"), await other.incr("b")) == (1, 1)
                assert (one.get("a"), await other.get("b")) == (b"1", b"1")
                cluster.wait_leader().pause()
                assert list(await asyncio.gather(asyncio.to_thread(one.incr, "a"), other.incr("b"))) == [2, 2]
                other.session = one.session
                assert (one.get("a"), await other.get("a"), await other.get("b")) == (b"2",) * 3

    with Cluster(3, secure=True) as cluster:
        cluster.start()
        asyncio.run(run(cluster))


@pytest.mark.slow
def test_leases_outlive_a_paused_leader(cluster: Cluster) -> None:
    with ExitStack() as stack:
        leader, url = cluster.wait_leader(), "redis://" + ",".join(e.redis_address for e in cluster.endpoints)
        leases = []
        for single in (False, True):
            client = stack.enter_context(comity.Client.from_url(url, single_connection_client=single))
            leases.append(stack.enter_context(Lease(client, f"job{single}", lease_s=5)))
        leader.pause()
        until_s = time.monotonic() + 6
        while time.monotonic() < until_s:
            assert [lease.held for lease in leases] == [True, True]
            time.sleep(0.02)


@pytest.mark.parametrize("near_cache", [0, 1])
def test_cancelled_call_frees_connection_and_leaks_no_reply(proxy: FaultyProxy, near_cache: int) -> None:
    async def run() -> None:
        async with comity.AsyncClient(
            port=proxy.node_port, max_connections=1, level="session", near_cache=near_cache
        ) as client:
            await client.mset({"a": "a", "b": "b"})
            for turns in range(40):
                calls = client.get("a"), client.pipeline().get("a").execute(), client.get("a")
                tasks = [asyncio.ensure_future(call) for call in calls]
                for task in tasks:
                    for _ in range(turns):
                        await asyncio.sleep(0)
                    task.cancel()
                await asyncio.wait(tasks)
                assert await client.get("b") == b"b"
            assert (client.gauges["in_use"], client.gauges["waiting"]) == (0, 0)

    asyncio.run(run())
