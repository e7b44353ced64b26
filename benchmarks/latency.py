"""Latency under a steady load that does not wait for replies: python -m benchmarks.latency

Half of the keys are strings of 256 bytes with a TTL, and half are hashes of four fields. etcd gets plain
values. Requests arrive at random times, and read or write a random key; one write in five adds a key. They
share 32 connections to the leader. A latency counts from when the request was due, so a pause delays every
request that arrives during it. comity's metrics are fetched every 15 s. Use an idle machine.
"""

import argparse
import asyncio
import gc
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Any, cast

import hiredis
import uvloop

from benchmarks.load import LoadFailed
from benchmarks.programs import NotInstalled
from benchmarks.systems import NODES, Comity, Kvrocks, Release, RespSystem, Valkey
from comity.chaos.targets.etcd import Etcd

CONNECTIONS, FILL_BATCH, ETCD_BATCH = 32, 1000, 100
NEW_KEY_SHARE = 0.2
SETTLE_S, SCRAPE_INTERVAL_S = 3.0, 15.0
QUANTILES = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999, "longest": 1.0}
RESP_SYSTEMS: dict[str, Callable[[], RespSystem]] = {
    each.name: each for each in (Comity, Release, Valkey, Kvrocks)
}

Request = Callable[[bool, int], Awaitable[object]]
"""Writes (True) or reads the key with a number."""
Figures = dict[str, dict[str, float]]
"""The `QUANTILES` in milliseconds of "write", "read" and "late", the delay of the generator itself."""


def text_of(size: int) -> str:
    return random.randbytes(size // 2).hex()


def command_for(is_write: bool, number: int) -> tuple[str | int, ...]:
    if number % 2 == 0:
        return ("SET", f"s:{number}", text_of(256), "EX", 3600) if is_write else ("GET", f"s:{number}")
    if is_write:
        return "HSET", f"h:{number}", *(word for field in "abcd" for word in (field, text_of(64)))
    return "HGETALL", f"h:{number}"


class Connection(asyncio.Protocol):
    """A client that costs little CPU time, since it shares the machine with the servers."""

    _missing = 0
    """The number of replies that have yet to arrive."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport, self._reader = cast(asyncio.Transport, transport), hiredis.Reader()

    def connection_lost(self, error: Exception | None) -> None:
        if self._missing and not self._done.done():
            self._done.set_exception(LoadFailed("the server closed a connection"))

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False and not self._done.done():
            self._missing -= 1
            if isinstance(reply, Exception):
                self._done.set_exception(reply)
            elif not self._missing:
                self._done.set_result(None)

    def send(self, *commands: tuple[str | int, ...]) -> Awaitable[None]:
        """Send a pipeline, and return a future of its last reply."""
        self._missing, self._done = len(commands), asyncio.get_running_loop().create_future()
        self.transport.write(b"".join(map(hiredis.pack_command, commands)))
        return self._done

    def request(self, is_write: bool, number: int) -> Awaitable[None]:
        return self.send(command_for(is_write, number))


async def steady_load(requests: list[Request], options: argparse.Namespace) -> Figures:
    """Send the load, with at most one request at a time through each of `requests`."""
    loop, free = asyncio.get_running_loop(), asyncio.Queue[Request]()
    for request in requests:
        free.put_nowait(request)
    delays_s: dict[str, list[float]] = {"write": [], "read": [], "late": []}

    async def send(due_s: float, is_write: bool, number: int) -> None:
        request = await free.get()
        await request(is_write, number)
        delays_s["write" if is_write else "read"].append(time.perf_counter() - due_s)
        free.put_nowait(request)

    def schedule() -> None:  # In a thread, because the loop's timers have a resolution of 1 ms.
        rng, due_s, newest = random.Random(1), time.perf_counter(), options.keys
        end_s = due_s + options.seconds
        while (due_s := due_s + rng.expovariate(options.rate)) < end_s:
            time.sleep(max(0.0, due_s - time.perf_counter()))
            delays_s["late"].append(time.perf_counter() - due_s)
            is_write, number = rng.random() < 0.5, rng.randrange(options.keys)
            if is_write and rng.random() < NEW_KEY_SHARE:
                number = newest = newest + 1
            loop.call_soon_threadsafe(tasks.create_task, send(due_s, is_write, number))

    await asyncio.sleep(SETTLE_S)
    gc.disable()
    try:
        async with asyncio.TaskGroup() as tasks:
            await asyncio.to_thread(schedule)
    finally:
        gc.enable()
    return {kind: quantiles_ms(sorted(values)) for kind, values in delays_s.items()}


def quantiles_ms(ordered_s: list[float]) -> dict[str, float]:
    last = len(ordered_s) - 1
    return {name: 1000 * ordered_s[min(last, int(len(ordered_s) * each))] for name, each in QUANTILES.items()}


async def scrape(system: RespSystem) -> None:
    leader = system.cluster.wait_leader() if isinstance(system, Comity) else None
    while leader is not None:
        await asyncio.sleep(SCRAPE_INTERVAL_S)
        await asyncio.to_thread(leader.admin_get, "/metrics")


async def measure_resp(name: str, options: argparse.Namespace) -> Figures:
    with RESP_SYSTEMS[name]() as system:
        system.start()
        loop, address = asyncio.get_running_loop(), system.address()
        clients = [(await loop.create_connection(Connection, *address))[1] for _ in range(CONNECTIONS)]
        for first in range(0, options.keys, FILL_BATCH):
            batch = [command_for(True, number) for number in range(first, first + FILL_BATCH)]
            # Kvrocks would sync once for each command of a pipeline.
            await clients[0].send(*([("MULTI",), *batch, ("EXEC",)] if name == Kvrocks.name else batch))
        scraping = loop.create_task(scrape(system))
        try:
            return await steady_load([client.request for client in clients], options)
        finally:
            scraping.cancel()


async def measure_etcd(options: argparse.Namespace) -> Figures:
    if missing := Etcd.missing_dependency():
        raise NotInstalled(missing)
    import aetcd

    def request(is_write: bool, number: int) -> Any:
        key = b"k:%d" % number
        return client.put(key, text_of(256).encode()) if is_write else client.get(key)

    def fill(first: int) -> Any:
        keys = (b"k:%d" % number for number in range(first, first + ETCD_BATCH))
        return client.transaction(
            [], [client.transactions.put(key, text_of(256).encode()) for key in keys], []
        )

    with Etcd(NODES) as cluster:
        cluster.start()
        cluster.wait_ready()
        if (leader := cluster.leader()) is None:
            raise LoadFailed("etcd has no leader")
        async with aetcd.Client(leader.host, leader.port) as client:
            for first in range(0, options.keys, FILL_BATCH):
                await asyncio.gather(*map(fill, range(first, first + FILL_BATCH, ETCD_BATCH)))
            return await steady_load([request] * CONNECTIONS, options)


def describe(name: str, rounds: list[Figures]) -> str:
    """Return a line with the median of each figure."""
    parts = (
        f"{kind} " + " / ".join(f"{median(each[kind][q] for each in rounds):.1f}" for q in QUANTILES)
        for kind in rounds[0]
    )
    return f"{name:8} {'; '.join(parts)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    names = [*RESP_SYSTEMS, "etcd"]
    parser.add_argument(
        "--systems", nargs="+", choices=names, default=["comity", "etcd", "valkey", "kvrocks"]
    )
    parser.add_argument("--keys", type=int, default=300_000)
    parser.add_argument("--rate", type=float, default=500, help="requests per second")
    parser.add_argument("--seconds", type=float, default=60, help="for each system in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    results: dict[str, list[Figures]] = {}
    print("milliseconds:", " / ".join(QUANTILES))
    for number in range(options.rounds):
        for name in options.systems:
            try:
                figures = uvloop.run(measure_etcd(options) if name == "etcd" else measure_resp(name, options))
            except NotInstalled as missing:
                print(f"skipped {name}: {missing}", file=sys.stderr)
                continue
            results.setdefault(name, []).append(figures)
            print(f"round {number + 1}  {describe(name, [figures])}", flush=True)
    for name, rounds in results.items():
        print(f"median   {describe(name, rounds)}")
    if options.json:
        options.json.write_text(json.dumps(results))


if __name__ == "__main__":
    main()
