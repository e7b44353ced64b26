"""The CPU time of a simulated program with threads, beside that of its asyncio twin.

Run it with `python -m benchmarks.simulated_threads`. It exits with 1 if a program with threads runs less than
half as fast. Each round runs both twins on a new cluster of three nodes. The clock covers all threads, and
leaves out the cluster's start.
"""

import argparse
import asyncio
import socket
import sys
import threading
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import redis
import redis.asyncio

from comity import AsyncClient, Client
from comity.blocks import AsyncLock, Lock, SimulatedCluster

LEAST_SPEED = 0.5
PROCESSES = 4
STEPS = 100
PAUSE_S = 0.02


def count(url: str) -> None:
    """Increment a counter with redis-py, and pause after each step."""
    with redis.Redis.from_url(url) as store:
        for _ in range(STEPS):
            store.incr("n")
            time.sleep(PAUSE_S)


async def async_count(url: str) -> None:
    """`count` for asyncio."""
    async with redis.asyncio.Redis.from_url(url) as store:
        for _ in range(STEPS):
            await store.incr("n")
            await asyncio.sleep(PAUSE_S)


def read(url: str) -> None:
    """Read without a pause."""
    with redis.Redis.from_url(url) as store:
        for _ in range(2 * STEPS):
            store.get("n")
        store.incrby("n", STEPS)


async def async_read(url: str) -> None:
    """`read` for asyncio."""
    async with redis.asyncio.Redis.from_url(url) as store:
        for _ in range(2 * STEPS):
            await store.get("n")
        await store.incrby("n", STEPS)


def take_turns(url: str) -> None:
    """Add to a counter under a lock. Each acquisition starts a thread that renews it."""
    with Client.from_url(url) as store:
        for _ in range(STEPS // 5):
            with Lock(store, "lock"):
                store.incrby("n", 5)
            time.sleep(PAUSE_S)


async def async_take_turns(url: str) -> None:
    """`take_turns` for asyncio."""
    async with AsyncClient.from_url(url) as store:
        for _ in range(STEPS // 5):
            async with AsyncLock(store, "lock"):
                await store.incrby("n", 5)
            await asyncio.sleep(PAUSE_S)


def echo(url: str) -> None:
    """Exchange lines with a server in the same process. That takes no node, and switches all the time."""

    def serve() -> None:
        with listener.accept()[0] as peer, peer.makefile("rb") as lines:
            for line in lines:
                peer.sendall(line)

    with socket.create_server(("", 9000)) as listener:
        threading.Thread(target=serve).start()
        with socket.create_connection(("localhost", 9000)) as server, server.makefile("rb") as replies:
            for _ in range(5 * STEPS):
                server.sendall(b"hello\n")
                replies.readline()
    with redis.Redis.from_url(url) as store:
        store.incrby("n", STEPS)


async def async_echo(url: str) -> None:
    """`echo` for asyncio."""

    async def serve(lines: asyncio.StreamReader, peer: asyncio.StreamWriter) -> None:
        async for line in lines:
            peer.write(line)
            await peer.drain()
        peer.close()

    async with await asyncio.start_server(serve, port=9000):
        replies, server = await asyncio.open_connection("localhost", 9000)
        for _ in range(5 * STEPS):
            server.write(b"hello\n")
            await server.drain()
            await replies.readline()
        server.close()
    async with redis.asyncio.Redis.from_url(url) as store:
        await store.incrby("n", STEPS)


TWINS: dict[str, tuple[Callable[[str], Any], Callable[[str], Any]]] = {
    "writes with pauses": (count, async_count),
    "reads without pauses": (read, async_read),
    "comity's client and lock": (take_turns, async_take_turns),
    "echoes without a node": (echo, async_echo),
}


def cpu_s(work: Callable[[str], Any], seed: int) -> float:
    """Return the CPU time in which all processes do their work."""
    cluster = SimulatedCluster(seed=seed)

    async def main() -> None:
        await asyncio.gather(*(cluster.start(work, cluster.url(1 + at % 3)) for at in range(PROCESSES)))

    began_s = time.process_time()
    cluster.run_async(main())
    taken_s = time.process_time() - began_s
    if (total := int(cluster.execute(1, "GET", "n"))) != PROCESSES * STEPS:
        raise RuntimeError(f"{work.__name__} counted to {total} in seed {seed}")
    return taken_s


def main() -> int:
    """Print the median speed of each program with threads, as a share of its twin's."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    rounds, speeds = parser.parse_args().rounds, []
    for name, twins in TWINS.items():
        times = []
        for seed in range(rounds + 1):
            taken_s = {work: cpu_s(work, seed) for work in (twins if seed % 2 else twins[::-1])}
            times.append([taken_s[work] for work in twins])
        del times[0]  # That round fills the caches.
        ratios = [tasks_s / threads_s for threads_s, tasks_s in times]
        threads_s, tasks_s = map(median, zip(*times, strict=True))
        speeds.append(median(ratios))
        print(
            f"{name}: threads {threads_s:.3f} s, asyncio {tasks_s:.3f} s, "
            f"{speeds[-1]:.2f} times as fast ({min(ratios):.2f} to {max(ratios):.2f})"
        )
    return int(min(speeds) < LEAST_SPEED)


if __name__ == "__main__":
    sys.exit(main())
