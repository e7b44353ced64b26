"""Simulated processes, their connections, and the faults that strike them."""

import asyncio
import gc
import socket
import time
import weakref
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest
import redis.asyncio

import comity
from comity.blocks import AsyncLock, Election, Lock, NotHeldError, ReplicatedObject, SimulatedCluster
from comity.checkers import UnsuitableHistory
from comity.client.runtimes import STORE_ERRORS


def simulated(main):
    def test():
        cluster = SimulatedCluster(1, seed=1)
        cluster.run_async(main(cluster), timeout_s=60)

    return test


async def connect_to(cluster, handler):
    async def serve():
        await (await asyncio.start_server(handler, "0.0.0.0", 80)).serve_forever()

    server = cluster.start(serve, name="server")
    await asyncio.sleep(0.01)
    return server, *await asyncio.open_connection("server", 80)


def test_killed_process_never_runs_finally_and_does_not_keep_its_cluster():
    ran = []

    @contextmanager
    def plain():
        try:
            yield
        finally:
            ran.append("plain")

    @asynccontextmanager
    async def awaited():
        try:
            yield
        finally:
            ran.append("awaited")

    async def work(cluster):
        try:
            with plain():
                async with awaited(), AsyncLock(comity.AsyncClient.from_url(cluster.url()), "lock"):
                    await asyncio.sleep(0.2)
        finally:
            ran.append(cluster)

    async def main(cluster):
        process = cluster.start(work, cluster)
        await asyncio.sleep(0.1)
        process.kill()
        gc.collect()
        await asyncio.sleep(0.2)
        assert await process is None

    cluster = SimulatedCluster(1)
    cluster.run_async(main(cluster))
    reference = weakref.ref(cluster)
    del cluster
    gc.collect()
    assert (ran, reference()) == ([], None)


def test_killed_process_leaves_no_client_that_would_warn_in_a_later_test():
    cluster, clients = SimulatedCluster(1), []

    async def work():
        clients.append(weakref.ref(store := comity.AsyncClient.from_url(cluster.url())))
        await asyncio.gather(ReplicatedObject(list, store, "list").await_until(len), asyncio.sleep(100))

    async def main():
        process = cluster.start(work)
        await asyncio.sleep(0.1)
        process.kill()

    cluster.run_async(main())
    assert clients[0]() is None


@simulated
async def test_killed_reader_of_a_shared_queue_takes_no_wake_up(cluster):
    queue = asyncio.Queue()
    process = cluster.start(queue.get)
    await asyncio.sleep(0.1)
    process.restart()
    await asyncio.sleep(0.1)
    queue.put_nowait("job")
    assert await process == "job"


@simulated
async def test_pause_holds_back_the_tasks_of_a_process(cluster):
    async def child():
        await asyncio.sleep(0.2)
        return cluster.now_s

    async def parent():
        return await asyncio.create_task(child())

    process = cluster.start(parent)
    await asyncio.sleep(0.1)
    process.pause(2)
    paused_s = cluster.now_s
    assert await process == pytest.approx(paused_s + 2)


def test_exception_of_a_process_fails_the_run():
    async def fail():
        raise KeyError

    async def main():
        cluster.start(fail, name="worker")
        await asyncio.sleep(100)

    cluster = SimulatedCluster(1)
    with pytest.raises(KeyError, match="in process worker"):
        cluster.run_async(main())
    assert cluster.now_s < 2


def test_seeds_order_processes_differently():
    async def main(cluster):
        order = []

        async def note(n):
            order.append(n)

        await asyncio.gather(*(cluster.start(note, n) for n in range(6)))
        return tuple(order)

    clusters = [SimulatedCluster(1, seed=seed) for seed in (1, 1, 2)]
    first, again, other = (cluster.run_async(main(cluster)) for cluster in clusters)
    assert first == again != other


@simulated
async def test_writer_waits_for_a_paused_reader_and_bytes_keep_their_order(cluster):
    async def echo(reader, writer):
        writer.write(await reader.read())
        writer.close()

    server, reader, writer = await connect_to(cluster, echo)
    server.pause(1)
    began_s, parts = cluster.now_s, [bytes([n]) * 5000 for n in range(200)]
    for part in parts:
        writer.write(part)
        await writer.drain()
    assert cluster.now_s >= began_s + 1
    writer.write_eof()
    assert await reader.read() == b"".join(parts)


@simulated
async def test_cut_link_holds_bytes_until_it_heals(cluster):
    async def echo(reader, writer):
        writer.write(await reader.readline())

    server, reader, writer = await connect_to(cluster, echo)
    server.cut_off()
    writer.write(b"late\n")
    waits = [asyncio.create_task(each) for each in (reader.readline(), asyncio.open_connection("server", 80))]
    done, _ = await asyncio.wait(waits, timeout=1)
    assert not done
    server.reconnect()
    assert (await asyncio.gather(*waits))[0] == b"late\n"


@simulated
async def test_killed_server_resets_unread_connections_and_refuses_new_ones(cluster):
    server, reader, writer = await connect_to(cluster, lambda *_: None)
    server.pause(1)
    writer.write(b"unread")
    await asyncio.sleep(0.1)
    server.kill()
    with pytest.raises(ConnectionResetError):
        await reader.read()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("server", 80)
    with pytest.raises(socket.gaierror, match="no host 'nobody'"):
        await asyncio.open_connection("nobody", 80)
    server.restart()
    await asyncio.sleep(0.1)
    await asyncio.open_connection("server", 80)


@pytest.mark.parametrize("fault", ["pause", "cut_off", "kill"])
def test_simulated_client_shares_the_fault_of_its_process(fault):
    cluster, seen = SimulatedCluster(1), []

    async def hold():
        copy = ReplicatedObject(list, cluster.client(1), "list")
        copy.when(len).add_done_callback(lambda future: future.exception() or seen.append("change"))
        with suppress(NotHeldError):
            async with AsyncLock(cluster.client(1), "lock", lease_s=1):
                await asyncio.sleep(10)

    async def main():
        holder = cluster.start(hold)
        await asyncio.sleep(0.1)
        lock = AsyncLock(cluster.client(1), "lock")
        assert not await lock.acquire(1.5)
        holder.kill() if fault == "kill" else getattr(holder, fault)(3)
        async with ReplicatedObject(list, cluster.client(1), "list") as copy:
            await copy.acall(list.append, 1)
            assert await lock.acquire(2)
            assert not seen
            await asyncio.sleep(4)

    cluster.run_async(main())
    assert seen == ([] if fault == "kill" else ["change"])


@pytest.mark.soak_combinations
@pytest.mark.parametrize("fault", ["pause", "cut_off", "kill"])
@pytest.mark.parametrize("by_url", [False, True])
def test_synchronous_lock_and_election_pass_on_after_a_fault_of_their_process(by_url, fault, monkeypatch):
    cluster, elected = SimulatedCluster(1), []
    monkeypatch.setattr("comity.client.runtimes.atexit", None)  # The real process must get no hook.

    def hold():
        store = comity.Client.from_url(cluster.url()) if by_url else cluster.client(1)
        election = Election(store, "election", lease_s=1, on_elected=lambda _: elected.append(cluster.now_s))
        with suppress(NotHeldError, *STORE_ERRORS), election, Lock(store, "lock", lease_s=1) as lock:
            return lock.wait_until_lost(5), time.monotonic()

    async def main():
        first = cluster.start(hold)
        await asyncio.sleep(0.1)
        second = cluster.start(hold)
        await asyncio.sleep(2)
        struck_s = cluster.now_s
        assert len(elected) == 1
        first.kill() if fault == "kill" else getattr(first, fault)(3)
        was_lost, ended_s = await second
        assert not was_lost
        assert struck_s < elected[1] < struck_s + 2
        assert struck_s < ended_s - 5 < struck_s + 2

    cluster.run_async(main())


def test_threads_do_not_see_the_end_of_the_run_close_their_sockets(caplog):
    cluster = SimulatedCluster(1)

    def serve():
        socket.create_server(("", 80)).accept()

    async def linger():
        try:
            await asyncio.sleep(100)
        finally:
            await asyncio.sleep(1)

    async def main():
        cluster.start(serve)
        cluster.start(linger)
        await asyncio.sleep(1)

    cluster.run_async(main())
    assert caplog.messages == []


def test_clients_reach_the_addresses_that_nodes_advertise():
    cluster = SimulatedCluster()

    async def main():
        async with comity.AsyncClient.from_url(cluster.url(1)) as store:
            await store.set("key", 1)
            cluster.crash(1)
            assert await store.get("key") == b"1"
        async with redis.asyncio.from_url(cluster.url(2)) as store, store.pipeline(transaction=False) as pipe:
            for _ in range(1000):  # redis-py encodes so many on a thread.
                pipe.ping()
            assert all(await pipe.execute())

    cluster.run_async(main())
    with pytest.raises(UnsuitableHistory, match="by URL"):
        cluster.history()


def test_injected_faults_repeat_and_heal():
    async def count(cluster, acknowledged):
        store = redis.asyncio.from_url(cluster.url())
        while True:
            with suppress(redis.RedisError):
                acknowledged.append(await store.incr("n"))
            await asyncio.sleep(0.3)

    async def main(cluster):
        acknowledged = []
        processes = [cluster.start(count, cluster, acknowledged) for _ in range(3)]
        await cluster.inject_faults(3, kinds=["lost-reply"])
        await cluster.inject_faults(20, longest_s=12)
        before = len(acknowledged)
        await asyncio.sleep(1.5)
        assert all(each.is_running for each in processes)
        assert len(acknowledged) >= before + 9
        return acknowledged, cluster.faults()

    first, again = (each.run_async(main(each)) for each in (SimulatedCluster(seed=5) for _ in range(2)))
    assert first == again
    acknowledged, _ = first
    assert max(acknowledged) > len(acknowledged), "no command was executed without a reply"
