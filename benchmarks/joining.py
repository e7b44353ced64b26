"""Adding a node to a loaded cluster: the time to rebalance, and the effect on client latency."""

import asyncio
import json
import random
import time
from collections.abc import Callable, Sequence
from typing import Any

import hiredis
import redis

from benchmarks.machine import busy
from comity.chaos.cluster import Cluster, Node, serve_command
from comity.chaos.network import Loopback
from comity.ops.admin_http import post_json
from comity.ops.keyspace_status import query_keyspaces
from comity.placement.slots import slot_of

NAME = "orders"
NODES = 5
SHARDS = 16
FILL_BATCH = 20_000
CLIENTS = 64
VALUE = b"x" * 64
CAPACITY_S = 5.0
TARGET_UTILIZATION = 0.5
"""The target CPU utilization from client load. The rest is available for rebalancing."""
BASELINE_S = 30.0
WORK_S = 10.0
QUIET_S = 30.0
"""The cluster counts as balanced once no shard has moved for this long."""
TIMEOUT_S = 600.0

Waits = list[tuple[float, float]]
"""The scheduled start time and the latency of each request, in seconds."""


class Load:
    """Clients that read and write random keys, at a fixed total rate or as fast as possible."""

    def __init__(self, nodes: Sequence[Node], keys: int) -> None:
        self.nodes = nodes
        self.keys = keys
        self.waits: Waits = []
        self.errors: list[str] = []
        self.over = False

    async def run(self, rate: float) -> None:
        """Run until `over` is set. A rate of 0 means unthrottled."""
        await asyncio.gather(*[self._client(number, rate / CLIENTS) for number in range(CLIENTS)])

    async def _client(self, number: int, rate: float) -> None:
        endpoint = self.nodes[number % len(self.nodes)].endpoint
        reader, writer = await asyncio.open_connection(endpoint.host, endpoint.redis_port)
        rng, parser = random.Random(number), hiredis.Reader()
        due = time.perf_counter()
        while not self.over:
            now = time.perf_counter()
            due = due + rng.expovariate(rate) if rate else now
            if due > now:
                await asyncio.sleep(due - now)
            key = f"{NAME}:{rng.randrange(self.keys)}"
            command = ("SET", key, VALUE) if rng.random() < 0.5 else ("GET", key)
            writer.write(hiredis.pack_command(command))  # type: ignore[arg-type]
            while (answer := parser.gets()) is False:
                parser.feed(await reader.read(65536))
            if isinstance(answer, hiredis.ReplyError):
                self.errors.append(str(answer))
            self.waits.append((due, time.perf_counter() - due))
        writer.close()


def run(keys: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the rebalancing time, the new node's share of the load, and p99 latency before and during the
    join.
    """
    network = Loopback(range(1, NODES + 2))
    with Cluster(NODES, network=network) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", NAME, "REPLICAS", 3, "SHARDS", SHARDS)
        with cluster.node(1).client(30.0) as client:
            _fill(client, keys)
            log(f"  {keys:,} keys in {SHARDS} shards on {NODES} nodes")
            endpoint = network.endpoint(NODES + 1)
            data = cluster.directory / f"node-{endpoint.node}"
            command = [*serve_command(endpoint, cluster.endpoints, data, "rocksdb"), "--joining"]
            added = Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)
            try:
                added.start()  # Start it early: on a separate machine, its startup would not slow the others.
                _wait_for_balance(client)
                return asyncio.run(_join(cluster, added, client, keys, log))
            finally:
                added.kill()


async def _join(
    cluster: Cluster, added: Node, client: redis.Redis, keys: int, log: Callable[[str], None]
) -> dict[str, Any]:
    load = Load(cluster.nodes, keys)
    running = asyncio.create_task(load.run(0))
    await asyncio.sleep(CAPACITY_S)
    load.over = True
    await running
    most = len(load.waits) / CAPACITY_S
    rate = await _calibrate_rate(cluster, keys, most / 2)
    load = Load(cluster.nodes, keys)
    running = asyncio.create_task(load.run(rate))
    await asyncio.sleep(2.0)
    _, since = busy()
    await asyncio.sleep(BASELINE_S)
    usual = _p99_ms(load.waits, time.perf_counter() - BASELINE_S)
    share, _ = busy(since)
    log(f"  peak throughput: {most:,.0f} operations/s")
    log(f"  at {rate:,.0f} operations/s, CPU utilization is {share:.0%}: p99 {usual:.1f} ms")
    began = time.perf_counter()
    await asyncio.to_thread(_add, cluster, added)
    share = await _balanced(added, client, began, log)
    ended = time.perf_counter() - QUIET_S
    meanwhile = _p99_ms([each for each in load.waits if each[0] < ended], began)
    work = await asyncio.to_thread(_work, client, added.number)
    load.over = True
    await running
    fair = f"{1 / (NODES + 1):.0%} would be fair"
    log(f"  after {ended - began:.0f} s node {added.number} does {work:.0%} of all work ({fair})")
    log(f"  it has {share:.0%} of all replicas")
    times = f"{meanwhile / usual:.1f} times the baseline"
    log(f"  p99 during the join {meanwhile:.1f} ms, {times}; {len(load.errors)} errors")
    for error in load.errors[:5]:
        log(f"    {error}")
    return {
        "keys": keys,
        "rate": rate,
        "took_s": ended - began,
        "share": share,
        "work": work,
        "usual_p99_ms": usual,
        "p99_ms": meanwhile,
        "times": meanwhile / usual,
        "errors": len(load.errors),
    }


async def _calibrate_rate(cluster: Cluster, keys: int, rate: float) -> float:
    """Lower `rate` iteratively until the load uses half of the CPU, and return it.

    Half of the peak throughput would use nearly all of the CPU, because batching makes operations cheaper at
    high load.
    """
    for _ in range(3):
        load = Load(cluster.nodes, keys)
        running = asyncio.create_task(load.run(rate))
        await asyncio.sleep(1.0)
        _, since = busy()
        await asyncio.sleep(CAPACITY_S)
        share, _ = busy(since)
        load.over = True
        await running
        rate *= min(1.0, TARGET_UTILIZATION / share)
    return rate


def _add(cluster: Cluster, added: Node) -> None:
    """Add and promote the node, as `comity member add` and `comity member promote` do."""
    leader, endpoint = cluster.wait_leader(), added.endpoint
    where = {"node": added.number, "peer": endpoint.peer_address, "redis": endpoint.redis_address}
    for body in ({"action": "add", **where}, {"action": "promote", "node": added.number}):
        while post_json(leader.endpoint.admin_address, "/members", {**body, "keyspace": "default"})[0] != 200:
            time.sleep(0.2)  # The learner has not caught up yet.


async def _balanced(added: Node, client: redis.Redis, began: float, log: Callable[[str], None]) -> float:
    """Wait until shards stop moving, and return the fraction of all replicas that the new node holds."""
    last, changed = -1, began
    address = client.connection_pool.connection_kwargs
    while time.perf_counter() - changed < QUIET_S or not last:
        if time.perf_counter() - began > TIMEOUT_S:
            raise TimeoutError(f"not balanced after {TIMEOUT_S:.0f} s")
        (known,) = await asyncio.to_thread(query_keyspaces, f"{address['host']}:{address['port']}", NAME)
        has = sum(added.number in shard["nodes"] for shard in known.shards)
        if has != last:
            last, changed = has, time.perf_counter()
            log(f"  {changed - began:5.1f} s: node {added.number} has {has} of {len(known.shards)} shards")
        await asyncio.sleep(0.5)
    return last / sum(len(shard["nodes"]) for shard in known.shards)


def _work(client: redis.Redis, node: int) -> float:
    """Return a node's fraction of the cluster's total CPU time."""

    def spent() -> dict[int, int]:
        status = json.loads(client.execute_command("COMITY.CLUSTER"))  # type: ignore[no-untyped-call]
        return {each["node"]: each["sight"]["spent_ns"] for each in status["nodes"]}

    spent()  # The first query returns stale figures and triggers a refresh.
    time.sleep(1.0)
    before = spent()
    time.sleep(WORK_S)
    new = {each: ns - before[each] for each, ns in spent().items()}
    return new[node] / sum(new.values())


def _wait_for_balance(client: redis.Redis) -> None:
    """Wait until the rebalancer stops moving shards. The cluster is settled between two moves, too."""
    last, changed = "", time.perf_counter()
    while time.perf_counter() - changed < QUIET_S:
        status = json.loads(client.execute_command("KEYSPACE", "INFO", NAME))  # type: ignore[no-untyped-call]
        placed = json.dumps([shard["nodes"] for shard in status["shards"]])
        if placed != last or status.get("move"):
            last, changed = placed, time.perf_counter()
        time.sleep(0.5)


def _fill(client: redis.Redis, keys: int) -> None:
    for start in range(0, keys, FILL_BATCH):
        chosen = [
            b"%b:%d" % (NAME.encode(), number) for number in range(start, min(start + FILL_BATCH, keys))
        ]
        with client.pipeline(transaction=False) as pipe:
            for key in sorted(chosen, key=slot_of):  # Group the keys by shard, so that they are batched.
                pipe.set(key, VALUE)
            pipe.execute()


def _p99_ms(waits: Waits, since: float) -> float:
    found = sorted(waited for due, waited in waits if due >= since)
    return 1000 * found[99 * len(found) // 100]
