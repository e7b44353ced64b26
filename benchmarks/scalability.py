"""Write scalability: the CPU load per node as the cluster grows, with one shard per node.

64 clients write to each shard at its leader, as Redis Cluster clients would. The machine has too few cores to
show scaling in throughput, so the benchmark reports the busiest node's CPU time per write instead.

Only shards with the same replicas are loaded concurrently. Otherwise, nine nodes on two cores would evict
each other's CPU caches, which separate machines do not. All clusters stay up and are loaded in rotation,
because the machine's speed drifts.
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
"""The number of clients per shard."""
PARTS = 5
"""Slices per round. With only one, the busiest node would be whichever ran while the machine was slowest."""
TIMEOUT_S = 60.0


def run(
    rounds: int, operations: int, log: Callable[[str], None], nodes: Sequence[int] = NODES
) -> dict[str, Any]:
    """Return the busiest node's CPU seconds per 100,000 writes, by cluster size and round.

    `operations` is the number of writes per shard and round.
    """
    busiest: dict[int, list[float]] = {count: [] for count in nodes}
    with contextlib.ExitStack() as running:
        keyspaces = {count: ShardedKeyspace(running.enter_context(Cluster(count))) for count in nodes}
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
                formatted = ", ".join(f"{seconds:.2f}" for seconds in spent)
                log(f"  {count} nodes: CPU s per 100,000 writes: {formatted}")
    ratio = statistics.median(
        last / first for first, last in zip(busiest[nodes[0]], busiest[nodes[-1]], strict=True)
    )
    log(f"  the busiest of {nodes[-1]} nodes has {ratio:.2f} of the work of one of {nodes[0]}")
    return {"cpu_s_per_100k": {str(count): found for count, found in busiest.items()}, "ratio": ratio}


class ShardedKeyspace:
    """Starts a cluster and creates a keyspace with one shard per node."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.count = len(cluster.nodes)
        cluster.start()
        with cluster.node(1).client(10.0) as client:
            words = ("KEYSPACE", "CREATE", NAME, "REPLICAS", str(REPLICAS), "SHARDS", str(self.count))
            client.execute_command(*words)
            self._shards = _wait_for_leaders(cluster, client, self.count)
            client.config_set("comity-balance", "no")

    def write(self, operations: int) -> None:
        """Send `operations` writes to each shard."""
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
        """Run the writes, and return each node's CPU seconds per 100,000 writes."""
        before = self._cpu()
        self.write(operations)
        writes = operations * self.count
        return [100_000 * (after - before[node]) / writes for node, after in self._cpu().items()]

    def _cpu(self) -> dict[int, float]:
        return {node.number: cpu_seconds([node.pid]) for node in self._cluster.nodes if node.pid}


def _wait_for_leaders(cluster: Cluster, client: redis.Redis, count: int) -> list[dict[str, Any]]:
    """Wait until each shard's first replica reports itself as the leader, and return the shards."""
    until = time.monotonic() + TIMEOUT_S
    while time.monotonic() < until:
        shards = _shards(client)
        reported = {}
        for node in {shard["nodes"][0] for shard in shards}:
            with cluster.node(node).client(10.0) as first:
                reported[node] = _shards(first)
        leaders = [reported[shard["nodes"][0]][at]["leader"] for at, shard in enumerate(shards)]
        if len(shards) == count and leaders == [shard["nodes"][0] for shard in shards]:
            return shards
        time.sleep(0.2)
    raise TimeoutError(f"the shards are not led by their first nodes after {TIMEOUT_S:.0f} s: {shards}")


def _shards(client: redis.Redis) -> list[dict[str, Any]]:
    reported = json.loads(client.execute_command("KEYSPACE", "INFO", NAME))  # type: ignore[no-untyped-call]
    shards: list[dict[str, Any]] = reported.get("shards", [])
    return shards


def _tag(shards: list[dict[str, Any]], number: int) -> str:
    """Return a hash tag that maps to the given shard."""
    start = shards[number]["start"]
    end = shards[number + 1]["start"] if number + 1 < len(shards) else 16384
    return next(tag for tag in map(str, itertools.count()) if start <= slot_of(tag.encode()) < end)
