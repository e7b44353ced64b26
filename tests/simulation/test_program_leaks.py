"""Seeds that kill processes in every kind of wait leave no thread, descriptor or memory behind."""

import asyncio
import gc
import operator
import os
import queue
import select
import socket
import sys
import threading
import time
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest
import redis
from tests.support.waiting import until

from comity import AsyncClient, Client
from comity.blocks import AsyncLock, Election, Lock, SimulatedCluster
from comity.blocks.programs.seeds.forked_seeds import Forking
from comity.blocks.programs.seeds.seeds import SeededTest

pytestmark = pytest.mark.slow

WARMING_SEEDS = range(2000, 2003)
"""They fill the caches of modules."""
CACHED_BLOCKS = 3000
"""The blocks of memory that caches may still take, however many seeds run. One cluster has many more."""


def serve():
    def echo(connection):
        with connection, suppress(OSError):
            while data := connection.recv(100):
                connection.sendall(data)

    with socket.create_server(("", 9000)) as listener:
        while True:
            threading.Thread(target=echo, args=listener.accept()[:1]).start()


def call():
    while True:
        with suppress(OSError), socket.create_connection(("server", 9000), timeout=1) as connection:
            connection.sendall(b"hello")
            select.select([connection], [], [], 1)
            time.sleep(0.1)
        time.sleep(0.1)


def wait_in_every_way():
    def stubborn():
        while True:
            with suppress(BaseException):
                time.sleep(1)

    (held := threading.Lock()).acquire()
    threading.Thread(target=stubborn, daemon=True).start()
    threading.Timer(100, print).start()
    with ThreadPoolExecutor(8) as pool:
        for wait in held.acquire, threading.Event().wait, queue.Queue().get, queue.SimpleQueue().get, int:
            pool.submit(wait)


def coordinate(url):
    client = Client.from_url(url)
    with Lock(client, "lock", lease_s=0.5), Election(client, "election", lease_s=0.5):
        redis.Redis.from_url(url, socket_timeout=None).blpop("nothing")


async def coordinate_with_tasks(url):
    async with AsyncLock(AsyncClient.from_url(url), "other lock", lease_s=0.5):
        await asyncio.to_thread(time.sleep, 100)


async def kill_processes(cluster):
    cluster.start(serve, name="server")
    cluster.start(call)
    cluster.start(wait_in_every_way)
    cluster.start(coordinate, cluster.url())
    cluster.start(coordinate_with_tasks, cluster.url())
    await cluster.inject_faults(2, kinds=["kill"])


def run(seed):
    """Return a weak reference to the seed's simulator, and the names of the killed processes."""
    cluster = SimulatedCluster(1, seed=seed)

    async def main():
        await kill_processes(cluster)
        assert seed % 5, "a run that fails must clean up too"

    with nullcontext() if seed % 5 else pytest.raises(AssertionError, match="clean up too"):
        cluster.run_async(main())
    killed = [fault.split()[1] for _, fault in cluster.faults() if fault.startswith("kill")]
    return weakref.ref(cluster._cluster), killed


def system_threads():
    """`threading` need not list a simulated thread."""
    return set(os.listdir("/proc/self/task"))


def leaks(seeds):
    for seed in WARMING_SEEDS:
        run(seed)
    threads, known, descriptors = system_threads(), set(threading.enumerate()), os.listdir("/proc/self/fd")
    blocks, clusters, kills = used_blocks(), [], Counter()
    for seed in seeds:
        cluster, killed = run(seed)
        clusters = [each for each in (*clusters, cluster) if each()]
        kills.update(killed)
    with suppress(AssertionError):  # The system takes a moment to remove a thread that has ended.
        until("the threads' end", lambda: system_threads() <= threads, 2)
    grown = used_blocks() - blocks
    print(f"{kills.total()} kills, {grown} more blocks of memory")
    found = {
        "threads": len(system_threads() - threads),
        "thread objects": len(set(threading.enumerate()) - known),
        "descriptors": max(0, len(os.listdir("/proc/self/fd")) - len(descriptors)),
        "clusters": sum(each() is not None for each in clusters),
        "memory": max(0, grown - CACHED_BLOCKS),
    }
    return {kind: count for kind, count in found.items() if count}, kills


def used_blocks():
    any(not gc.collect() for _ in range(6))  # A cycle that cannot be cleared counts in every collection.
    sys._clear_internal_caches()
    return sys.getallocatedblocks()


def test_job_that_a_killed_pool_never_ran_keeps_no_cluster():
    def overfill():
        with ThreadPoolExecutor(1) as pool:
            for _ in range(2):
                pool.submit(time.sleep, 100)

    async def main(cluster):
        process = cluster.start(overfill)
        await asyncio.sleep(1)
        process.kill()

    cluster = SimulatedCluster(1)
    cluster.run_async(main(cluster))
    cluster = weakref.ref(cluster._cluster)
    used_blocks()
    assert cluster() is None


def test_client_that_the_loop_still_refers_to_keeps_no_cluster():
    async def use_client(url):
        await (client := AsyncClient.from_url(url)).ping()
        asyncio.get_running_loop().kept_by_the_program = client

    cluster = SimulatedCluster(1)
    cluster.run_async(use_client(cluster.url()))
    cluster = weakref.ref(cluster._cluster)
    used_blocks()
    assert cluster() is None


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(1, 11), id="few"), pytest.param(range(1, 1001), id="many", marks=pytest.mark.soak)],
)
def test_seeds_with_kills_leak_nothing(seeds):
    found, kills = leaks(seeds)
    assert found == {}
    assert len(kills) == 5
    assert kills.total() > len(seeds)


def children():
    return {
        pid
        for each in system_threads()
        for pid in Path(f"/proc/self/task/{each}/children").read_text().split()
    }


@pytest.mark.parametrize("count", [4, pytest.param(1000, marks=pytest.mark.soak)])
def test_forked_seeds_with_kills_leak_nothing(count):
    def held():
        return set(threading.enumerate()), children(), len(os.listdir("/proc/self/fd"))

    test = SeededTest(
        lambda cluster: cluster.run_async(kill_processes(cluster)),
        1,
        failures=(Exception,),
        command=lambda seed, _: f"seed {seed}",
        may_repeat=bool,
        forking=Forking(jobs=2),
    )
    before = held()
    test.run(range(1, count + 1))
    assert all(map(operator.le, held(), before))
