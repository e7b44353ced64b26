"""A server under pressure: short TTLs, many channels, a slow disk, a greedy client, and overload."""

import random
import select
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

from benchmarks.cliffs.connection import Command, Connection, flat
from benchmarks.cliffs.operations import serial
from benchmarks.cliffs.servers import Server, comity, peer
from benchmarks.programs import slow_reads_library
from benchmarks.scale.load import Experiment, Figures, Round, System, connected, cpu_us_of, drive, successes

COLD_KEYS, DISK_READ_US = 30_000, 10_000


def on_new_server(measure: Callable[[Server], Figures], nodes: int = 1) -> Experiment:
    """Return the experiment that starts a server for each round."""

    def run(system: System, port: int) -> Figures:
        with peer(system, port) if isinstance(system, str) else comity(system, port, nodes) as server:
            return measure(server)

    return lambda system, port: nullcontext(lambda: run(system, port))


def expiry(server: Server) -> Figures:
    """Write keys with a TTL of 20 ms as fast as possible."""

    def pipeline(_: Connection) -> list[Command]:
        return [("SET", next(serial), "v" * 100, "PX", 20) for _ in range(200)]

    with connected(server.ports * 8) as clients:
        written = successes(drive(clients, pipeline, 2))
        return {"keys still stored / written": server.admin("DBSIZE") / written}


def channels(server: Server) -> Figures:
    """Subscribe and unsubscribe beside other subscriptions."""
    costs, pairs = [], [("SUBSCRIBE", "one"), ("UNSUBSCRIBE", "one")] * 50
    with connected(server.ports) as (client,):
        for numbers in (range(1000), range(1000, 10_000)):
            client.send([("SUBSCRIBE", *numbers)])
            awaited = len(numbers)
            while awaited:
                awaited -= len(client.receive())
            costs.append(min(cpu_us_of(server, lambda: client.pipeline(pairs)) for _ in range(3)))
    return {"CPU beside 10,000 / beside 1,000": costs[1] / costs[0]}


def fairness(server: Server) -> Figures:
    """Measure the server's CPU time that passes while a SET waits beside another client's pipelines."""
    pipeline = [("ZRANGE", "board", 0, 99, "WITHSCORES")] * 2000
    with connected(server.ports * 2) as (light, heavy), ThreadPoolExecutor(1) as pool:
        light("ZADD", "board", *range(2000))
        whole, longest = cpu_us_of(server, lambda: heavy.pipeline(pipeline)), 0.0
        load = pool.submit(drive, [heavy], lambda _: pipeline, 1)
        while not load.done():
            longest = max(longest, cpu_us_of(server, lambda: light("SET", "x", 1)))
            time.sleep(0.01)
        successes(load.result())
    return {"longest wait / a pipeline of 2,000 reads": longest / whole}


def overload(server: Server) -> Figures:
    """Let 100 clients send as many writes at once as the server executes in 30 s, but at most 190,000."""
    commands = [("HSET", f"user{number}", *range(40)) for number in range(1900)]
    with connected(server.ports[:1] * 100) as clients:
        before = sum(server.cpu_us())
        calm = successes(drive(clients[:4], lambda _: commands[:250], 3))
        between = sum(server.cpu_us())
        outcomes = drive(clients, lambda _: commands[: calm // 10], 0)
        cost = (sum(server.cpu_us()) - between) / max(1, outcomes["ok"])
    return {
        "failed / all writes": 1 - outcomes["ok"] / outcomes.total(),
        "CPU per success / without overload": cost * calm / (between - before),
    }


@contextmanager
def cold_data(system: System, port: int) -> Iterator[Round]:
    """Exceed the caches with a disk read of 10 ms, so that the figures show how many reads overlap."""

    def start(preload: str) -> AbstractContextManager[Server]:
        if isinstance(system, str):
            caches = ("--rocksdb.block_cache_size", 4, "--rocksdb.cache_index_and_filter_blocks", "no")
            return peer(system, port, settings=("--dir", data, *caches), LD_PRELOAD=preload)
        environment = (f"LD_PRELOAD={preload}", "COMITY_CACHE_BYTES=2mb", "COMITY_BLOCK_CACHE_BYTES=2mb")
        return comity(("env", *environment, *system), port, 1, "--data", data)

    with tempfile.TemporaryDirectory(prefix="comity-bench-") as folder:
        data = Path(folder, "data")
        with start("") as server:
            for first in range(0, COLD_KEYS, 1000):
                server.admin("MSET", *flat((n, random.randbytes(1000)) for n in range(first, first + 1000)))
        with start(str(slow_reads_library(Path(folder), DISK_READ_US))), connected([port] * 32) as clients:
            yield lambda: {
                "time per GET / a disk read": _reads_per_command(clients, "GET"),
                "wait beside MGET of 300 keys / a disk read": _wait_beside_mget(*clients),
                "time per SET / a disk read": _reads_per_command(clients, "SET", "v"),
            }


def _reads_per_command(clients: list[Connection], name: str, *value: str) -> float:
    # Writes use the odd keys, so that the even ones stay on disk.
    keys, began_s = range(len(value), COLD_KEYS, 2), time.monotonic()
    done = successes(drive(clients, lambda _: [(name, random.choice(keys), *value)], 0.5))
    return (time.monotonic() - began_s) * 1e6 / done / DISK_READ_US


def _wait_beside_mget(slow: Connection, *others: Connection) -> float:
    """Return the median wait for a cached key."""
    slow("GET", 0)
    slow.send([("MGET", *random.sample(range(0, COLD_KEYS, 2), 300))])
    time.sleep(0.03)
    began_s, waiting = time.monotonic(), {client.socket for client in others}
    for client in others:
        client.send([("GET", 0)])
    while len(waiting) > len(others) // 2 and (ready := select.select(waiting, [], [], 60)[0]):
        waiting -= set(ready)
    waited_s = time.monotonic() - began_s
    for client in (slow, *others):
        while not client.receive():
            pass
    return waited_s * 1e6 / DISK_READ_US
