"""What one node has to do for the writes of a keyspace with a shard a node, on few nodes and on many.

64 clients write to each shard, at its leader, as cluster clients would. What the busiest node spends on as
many writes says how a keyspace grows with its nodes, on a machine with too few cores to show it by the clock.

Shards on the same nodes are written to at once, those on others afterwards: nine nodes that take turns on two
cores find their caches full of what the others did, which nodes on machines of their own do not. All clusters
run all the time and are written to in turn, for the machine is faster in one minute than in the next.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis

from benchmarks.load import VALUE_BYTES, redis_benchmark_command
from benchmarks.machine import cpu_seconds
from comity.chaos.cluster import Cluster
from comity.placement.slots import slot_of

NAME = "orders"
NODES = (3, 5, 7, 9)
REPLICAS = 3
CLIENTS = 64
"""Of each shard."""
PARTS = 5
"""Of a round. With one, the busiest node would be one that was written to in the machine's slowest
seconds."""
PATIENCE_S = 60.0


def run(
    rounds: int, operations: int, say: Callable[[str], None], nodes: Sequence[int] = NODES
) -> dict[str, Any]:
    """By number of nodes, the CPU seconds of the busiest per 100,000 writes, in each round. operations: of
    each shard."""
    busiest: dict[int, list[float]] = {count: [] for count in nodes}
    with contextlib.ExitStack() as running:
        keyspaces = {count: Spread(running.enter_context(Cluster(count))) for count in nodes}
        for each in keyspaces.values():
            each.write(operations // 10)
        for _ in range(rounds):
            parts = [
                {count: each.spent(operations // PARTS) for count, each in keyspaces.items()}
                for _ in range(PARTS)
            ]
            for count in keyspaces:
                by_node = zip(*(part[count] for part in parts), strict=True)
                spent = sorted(map(statistics.mean, by_node), reverse=True)
                busiest[count].append(spent[0])
                said = ", ".join(f"{seconds:.2f}" for seconds in spent)
                say(f"  {count} nodes: CPU s per 100,000 writes: {said}")
    ratio = statistics.median(
        last / first for first, last in zip(busiest[nodes[0]], busiest[nodes[-1]], strict=True)
    )
    say(f"  the busiest of {nodes[-1]} nodes has {ratio:.2f} of the work of one of {nodes[0]}")
    return {"cpu_s_per_100k": {str(count): found for count, found in busiest.items()}, "ratio": ratio}


class Spread:
    """A keyspace that has a shard a node, in a cluster that has begun."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.count = len(cluster.nodes)
        cluster.start()
        with cluster.node(1).client(10.0) as client:
            words = ("KEYSPACE", "CREATE", NAME, "REPLICAS", str(REPLICAS), "SHARDS", str(self.count))
            client.execute_command(*words)
            self._shards = _led(cluster, client, self.count)
            client.config_set("comity-balance", "no")

    def write(self, operations: int) -> None:
        """So often to each shard."""
        together: dict[frozenset[int], list[int]] = {}
        for number, shard in enumerate(self._shards):
            together.setdefault(frozenset(shard["nodes"]), []).append(number)
        with ThreadPoolExecutor(self.count) as pool:
            for numbers in together.values():
                list(pool.map(lambda number: self._write_to(number, operations), numbers))

    def _write_to(self, number: int, operations: int) -> None:
        endpoint = self._cluster.node(self._shards[number]["nodes"][0]).endpoint
        key = f"{NAME}:{{{_tag(self._shards, number)}}}:__rand_int__"
        address = (endpoint.host, endpoint.redis_port)
        redis_benchmark_command(address, ["SET", key, "x" * VALUE_BYTES], operations, CLIENTS)

    def spent(self, operations: int) -> list[float]:
        """What each node spends on 100,000 writes."""
        before = self._cpu()
        self.write(operations)
        writes = operations * self.count
        return [100_000 * (after - before[node]) / writes for node, after in self._cpu().items()]

    def _cpu(self) -> dict[int, float]:
        return {node.number: cpu_seconds([node.pid]) for node in self._cluster.nodes if node.pid}


def _led(cluster: Cluster, client: redis.Redis, count: int) -> list[dict[str, Any]]:
    """The shards, once each is led by the first of its nodes, as that says."""
    until = time.monotonic() + PATIENCE_S
    while time.monotonic() < until:
        shards = _shards(client)
        told = {}
        for node in {shard["nodes"][0] for shard in shards}:
            with cluster.node(node).client(10.0) as first:
                told[node] = _shards(first)
        leaders = [told[shard["nodes"][0]][at]["leader"] for at, shard in enumerate(shards)]
        if len(shards) == count and leaders == [shard["nodes"][0] for shard in shards]:
            return shards
        time.sleep(0.2)
    raise TimeoutError(f"the shards are not led by their first nodes after {PATIENCE_S:.0f} s: {shards}")


def _shards(client: redis.Redis) -> list[dict[str, Any]]:
    told = json.loads(client.execute_command("KEYSPACE", "INFO", NAME))  # type: ignore[no-untyped-call]
    shards: list[dict[str, Any]] = told.get("shards", [])
    return shards


def _tag(shards: list[dict[str, Any]], number: int) -> str:
    """A hash tag whose keys are in that shard."""
    start = shards[number]["start"]
    end = shards[number + 1]["start"] if number + 1 < len(shards) else 16384
    return next(tag for tag in map(str, itertools.count()) if start <= slot_of(tag.encode()) < end)
