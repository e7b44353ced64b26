"""Measure the change feed beside etcd's watch, and what the feed adds to the CPU time of SET.

Both systems have three nodes with fsync on. One client writes a 256-byte value at the leader, and writes the
next when every watcher has received it. Each watcher has its own connection. A single watcher is measured at
the leader and at a follower, and several are spread over all nodes. A delay lasts from sending the write
until a watcher has the event. The systems take turns, and each row pools the events of all rounds.

All clients run in this process, with redis-py and aetcd. With many watchers, their own CPU time is part of
the delay, so the table shows it. An event is one change that one watcher receives.

Use an idle machine. The exit code is 1 if the feed adds more to SET than the goal allows.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from statistics import median
from typing import Any

import redis.asyncio

from benchmarks.load import Address, Load, redis_benchmark
from benchmarks.machine import cpu_seconds
from benchmarks.systems import NODES, Comity
from benchmarks.workloads import VALUE
from comity.chaos.targets.etcd import Etcd

MAX_ADDED_CPU = 0.5
PREFIX = b"watched/"
WARM_UP_WRITES = 5
EVENT_TIMEOUT_S = 30

Write = Callable[[bytes], Awaitable[object]]
Connect = Callable[[AsyncExitStack, Address], Awaitable[Any]]
Watch = Callable[[AsyncExitStack, Address], Awaitable[AsyncIterator[bytes]]]
"""Starts a watch, and returns an iterator over the keys of its events."""


async def comity_writer(stack: AsyncExitStack, address: Address) -> Write:
    """Return a function that writes a key."""
    client = await stack.enter_async_context(redis.asyncio.Redis(host=address[0], port=address[1]))
    return lambda key: client.set(key, VALUE)


async def comity_watch(stack: AsyncExitStack, address: Address) -> AsyncIterator[bytes]:
    """Follow the feed of `default`, as any Redis client can."""
    client: Any = redis.asyncio.Redis(host=address[0], port=address[1], protocol=3)
    await stack.enter_async_context(client)

    async def keys(cursor: bytes) -> AsyncIterator[bytes]:
        while True:
            command = "COMITY.CHANGES", "default", cursor, "PREFIX", PREFIX, "BLOCK", 1000
            cursor, events = await client.execute_command(*command)
            for event in events:
                yield event[b"key"]

    return keys((await client.execute_command("COMITY.CHANGES", "default", "$"))[0])


async def etcd_client(stack: AsyncExitStack, address: Address) -> Any:
    """Return a client with a connection of its own."""
    import aetcd

    options = {"grpc.use_local_subchannel_pool": 1, "grpc.enable_http_proxy": 0}
    return await stack.enter_async_context(aetcd.Client(*address, options=options))


async def etcd_writer(stack: AsyncExitStack, address: Address) -> Write:
    """Return a function that writes a key."""
    client = await etcd_client(stack, address)
    return lambda key: client.put(key, VALUE.encode())


async def etcd_watch(stack: AsyncExitStack, address: Address) -> AsyncIterator[bytes]:
    """Watch the prefix."""
    events = await (await etcd_client(stack, address)).watch_prefix(PREFIX)
    return (event.kv.key async for event in events)


@dataclass
class Contender:
    """A running system, and how to use it."""

    name: str
    writer: Connect
    watch: Watch
    addresses: Sequence[Address]
    """The leader's comes first."""
    pids: list[int]


@dataclass
class Row:
    """The measurements of one system with one placement of watchers."""

    delays_ms: list[float] = field(default_factory=list)
    nodes_s: float = 0
    clients_s: float = 0

    def figures(self) -> str:
        """Return the cells of the table."""
        load, events = Load.from_latencies(self.delays_ms, 1), len(self.delays_ms)
        costs = " | ".join(f"{1e6 * seconds / events:,.0f}" for seconds in (self.nodes_s, self.clients_s))
        return f"{load.p50_ms:.2f} | {load.p99_ms:.2f} | {costs}"


def placements(counts: list[int]) -> dict[str, list[int]]:
    """Return the node of each watcher by the name of the table row. Node 0 is the leader."""
    found = {"1, at the leader": [0], "1, at a follower": [1]} if 1 in counts else {}
    return found | {str(count): [number % NODES for number in range(count)] for count in counts if count > 1}


async def measure_watchers(system: Contender, nodes: list[int], writes: int, row: Row) -> None:
    """Add one round to a row, with a watcher at each of `nodes`."""

    async def arrival_s(keys: AsyncIterator[bytes], expected: bytes) -> float:
        if (key := await anext(keys)) != expected:
            raise RuntimeError(f"a watcher received {key!r} instead of {expected!r}")
        return time.perf_counter()

    async with AsyncExitStack() as stack:
        write = await system.writer(stack, system.addresses[0])
        watches = [await system.watch(stack, system.addresses[node]) for node in nodes]

        async def delays_ms(number: int) -> list[float]:
            key = b"%b%d" % (PREFIX, number)
            arrivals = asyncio.gather(*(arrival_s(keys, key) for keys in watches))
            await asyncio.sleep(0.005 + 0.0003 * len(nodes))  # Every watcher waits before the write is sent.
            sent_s = time.perf_counter()
            await write(key)
            return [1000 * (at_s - sent_s) for at_s in await asyncio.wait_for(arrivals, EVENT_TIMEOUT_S)]

        for number in range(WARM_UP_WRITES):
            await delays_ms(number)
        nodes_s, clients_s = cpu_seconds(system.pids), time.process_time()
        for number in range(writes):
            row.delays_ms += await delays_ms(number)
        row.nodes_s += cpu_seconds(system.pids) - nodes_s
        row.clients_s += time.process_time() - clients_s


def turn_feed(system: Comity, is_on: bool) -> None:
    """Turn the feed of `default` on or off, and wait until it records if it is on."""
    with system.client() as client:
        client.config_set("comity-changes", "yes" if is_on else "no")
        if is_on:
            client.execute_command("COMITY.CHANGES", "default", "$")  # type: ignore[no-untyped-call]


def set_cpu_us(system: Comity, is_on: bool, operations: int) -> float:
    """Return the CPU time of all nodes per SET, with 64 clients and no watcher."""
    turn_feed(system, is_on)
    address = system.address()
    redis_benchmark(address, "set", max(operations // 10, 64))
    before_s = cpu_seconds(system.pids())
    redis_benchmark(address, "set", operations)
    return 1e6 * (cpu_seconds(system.pids()) - before_s) / operations


def start_etcd(stack: ExitStack) -> Contender:
    """Start etcd, which runs until `stack` is closed."""
    etcd = stack.enter_context(Etcd(NODES))
    etcd.start()
    etcd.wait_ready()
    leader = etcd.leader()
    members = sorted(etcd.nodes, key=lambda member: member is not leader)
    addresses = [(member.host, member.port) for member in members]
    pids = [member.pid for member in members if member.pid is not None]
    return Contender(etcd.version(), etcd_writer, etcd_watch, addresses, pids)


async def compare_watchers(system: Comity, options: argparse.Namespace) -> None:
    """Print the table of delays and CPU times per event."""
    turn_feed(system, True)
    first = system.address()
    addresses = [(node.endpoint.host, node.endpoint.redis_port) for node in system.cluster.nodes]
    addresses.sort(key=lambda address: address != first)
    contenders = [Contender("comity", comity_writer, comity_watch, addresses, system.pids())]
    with ExitStack() as stack:
        if missing := Etcd.missing_dependency():
            print(f"skipping etcd: {missing}", file=sys.stderr)
        else:
            contenders.append(start_etcd(stack))
        print("| Watchers | System | p50 (ms) | p99 (ms) | Nodes' CPU (µs) | Clients' CPU (µs) |")
        print("|---|---|--:|--:|--:|--:|")
        for label, nodes in placements(options.watchers).items():
            rows = {each.name: Row() for each in contenders}
            for number in range(options.rounds):
                for each in contenders[:: -1 if number % 2 else 1]:
                    await measure_watchers(each, nodes, options.writes, rows[each.name])
            for name, row in rows.items():
                print(f"| {label} | {name} | {row.figures()} |", flush=True)


def compare_sets(system: Comity, options: argparse.Namespace) -> float:
    """Print the CPU time of SET, and return the share that the feed adds."""
    orders = [(bool(number % 2), not number % 2) for number in range(2 * options.rounds)]
    rounds = [{each: set_cpu_us(system, each, options.sets) for each in order} for order in orders]
    off_us, on_us = (median(costs[each] for costs in rounds) for each in (False, True))
    added = on_us / off_us - 1
    print("\n| CPU per SET, feed off | Feed on | Added |\n|--:|--:|--:|")
    print(f"| {off_us:.1f} µs | {on_us:.1f} µs | {100 * added:.0f} % |")
    return added


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.changes",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--watchers", type=int, nargs="+", default=[1, 100])
    parser.add_argument("--writes", type=int, default=100, help="the watched writes of each round")
    parser.add_argument("--sets", type=int, default=15_000, help="the SETs of each run")
    parser.add_argument("--rounds", type=int, default=4, help="SET gets twice as many")
    options = parser.parse_args()
    if min(*options.watchers, options.writes, options.sets, options.rounds) < 1:
        parser.error("every number must be positive")
    with Comity() as system:
        system.start()
        asyncio.run(compare_watchers(system, options))
        return int(compare_sets(system, options) > MAX_ADDED_CPU)


if __name__ == "__main__":
    sys.exit(main())
