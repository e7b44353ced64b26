"""A node is added to a cluster with much data and clients: how it gets its share, and what they notice."""

from __future__ import annotations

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
AT_ONCE = 20_000
CLIENTS = 64
VALUE = b"x" * 64
CAPACITY_S = 5.0
HALF = 0.5
"""Of the processors' time: so busy are they with clients, and with half of that time a node can join."""
USUAL_S = 30.0
WORK_S = 10.0
QUIET_S = 30.0
"""Balance is there once nothing has moved for so long."""
PATIENCE_S = 600.0

Waits = list[tuple[float, float]]
"""(when it was due, how long it took until it was answered), in seconds."""


class Load:
    """Clients that read and write random keys, together at a steady rate, or as fast as they can."""

    def __init__(self, nodes: Sequence[Node], keys: int) -> None:
        self.nodes = nodes
        self.keys = keys
        self.waits: Waits = []
        self.errors: list[str] = []
        self.over = False

    async def run(self, rate: float) -> None:
        """Until `over`; as fast as they can where the rate is 0."""
        await asyncio.gather(*[self._client(number, rate / CLIENTS) for number in range(CLIENTS)])

    async def _client(self, number: int, rate: float) -> None:
        endpoint = self.nodes[number % len(self.nodes)].endpoint
        reader, writer = await asyncio.open_connection(endpoint.host, endpoint.redis_port)
        draw, parser = random.Random(number), hiredis.Reader()
        due = time.perf_counter()
        while not self.over:
            now = time.perf_counter()
            due = due + draw.expovariate(rate) if rate else now
            if due > now:
                await asyncio.sleep(due - now)
            key = f"{NAME}:{draw.randrange(self.keys)}"
            command = ("SET", key, VALUE) if draw.random() < 0.5 else ("GET", key)
            writer.write(hiredis.pack_command(command))  # type: ignore[arg-type]
            while (answer := parser.gets()) is False:
                parser.feed(await reader.read(65536))
            if isinstance(answer, hiredis.ReplyError):
                self.errors.append(str(answer))
            self.waits.append((due, time.perf_counter() - due))
        writer.close()


def run(keys: int, say: Callable[[str], None]) -> dict[str, Any]:
    """How long it took, what share the new node has, and the usual p99 beside that of meanwhile."""
    network = Loopback(range(1, NODES + 2))
    with Cluster(NODES, network=network) as cluster:
        cluster.start()
        with cluster.node(1).client(30.0) as client:
            words = ("KEYSPACE", "CREATE", NAME, "REPLICAS", "3", "SHARDS", str(SHARDS))
            client.execute_command(*words)
            _fill(client, keys)
            say(f"  {keys:,} keys in {SHARDS} shards on {NODES} nodes")
            endpoint = network.endpoint(NODES + 1)
            data = cluster.directory / f"node-{endpoint.node}"
            command = [*serve_command(endpoint, cluster.endpoints, data, "rocksdb"), "--joining"]
            added = Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)
            try:
                added.start()  # Beforehand: on a machine of its own that would cost the others nothing.
                _settle(client)
                return asyncio.run(_join(cluster, added, client, keys, say))
            finally:
                added.kill()


async def _join(
    cluster: Cluster, added: Node, client: redis.Redis, keys: int, say: Callable[[str], None]
) -> dict[str, Any]:
    load = Load(cluster.nodes, keys)
    running = asyncio.create_task(load.run(0))
    await asyncio.sleep(CAPACITY_S)
    load.over = True
    await running
    most = len(load.waits) / CAPACITY_S
    rate = await _half(cluster, keys, most / 2)
    load = Load(cluster.nodes, keys)
    running = asyncio.create_task(load.run(rate))
    await asyncio.sleep(2.0)
    _, since = busy()
    await asyncio.sleep(USUAL_S)
    usual = _p99_ms(load.waits, time.perf_counter() - USUAL_S)
    share, _ = busy(since)
    say(f"  {most:,.0f} operations a second are the most it can do")
    say(f"  with {rate:,.0f} the processors are {share:.0%} busy: p99 {usual:.1f} ms")
    began = time.perf_counter()
    await asyncio.to_thread(_add, cluster, added)
    share = await _balanced(added, client, began, say)
    ended = time.perf_counter() - QUIET_S
    meanwhile = _p99_ms([each for each in load.waits if each[0] < ended], began)
    work = await asyncio.to_thread(_work, client, added.number)
    load.over = True
    await running
    fair = f"{1 / (NODES + 1):.0%} would be fair"
    say(f"  after {ended - began:.0f} s node {added.number} does {work:.0%} of all work ({fair})")
    say(f"  it has {share:.0%} of all replicas")
    times = f"{meanwhile / usual:.1f} times the usual"
    say(f"  p99 meanwhile {meanwhile:.1f} ms, {times}; {len(load.errors)} errors")
    for error in load.errors[:5]:
        say(f"    {error}")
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


async def _half(cluster: Cluster, keys: int, rate: float) -> float:
    """The rate that takes half of the processors' time, found from one that takes more: operations that come
    together cost less each, so that half of the most that is possible takes nearly all of it."""
    for _ in range(3):
        load = Load(cluster.nodes, keys)
        running = asyncio.create_task(load.run(rate))
        await asyncio.sleep(1.0)
        _, since = busy()
        await asyncio.sleep(CAPACITY_S)
        share, _ = busy(since)
        load.over = True
        await running
        rate *= min(1.0, HALF / share)
    return rate


def _add(cluster: Cluster, added: Node) -> None:
    """As `comity member add` and `promote` do."""
    leader, endpoint = cluster.wait_leader(), added.endpoint
    where = {"node": added.number, "peer": endpoint.peer_address, "redis": endpoint.redis_address}
    for body in ({"action": "add", **where}, {"action": "promote", "node": added.number}):
        while post_json(leader.endpoint.admin_address, "/members", {**body, "keyspace": "default"})[0] != 200:
            time.sleep(0.2)  # It has not caught up.


async def _balanced(added: Node, client: redis.Redis, began: float, say: Callable[[str], None]) -> float:
    """Wait until nothing moves any more; the part of all replicas that the new node has then."""
    last, changed = -1, began
    address = client.connection_pool.connection_kwargs
    while time.perf_counter() - changed < QUIET_S or not last:
        if time.perf_counter() - began > PATIENCE_S:
            raise TimeoutError(f"not balanced after {PATIENCE_S:.0f} s")
        (known,) = await asyncio.to_thread(query_keyspaces, f"{address['host']}:{address['port']}", NAME)
        has = sum(added.number in shard["nodes"] for shard in known.shards)
        if has != last:
            last, changed = has, time.perf_counter()
            say(f"  {changed - began:5.1f} s: node {added.number} has {has} of {len(known.shards)} shards")
        await asyncio.sleep(0.5)
    return last / sum(len(shard["nodes"]) for shard in known.shards)


def _work(client: redis.Redis, node: int) -> float:
    """Which part of the time that all nodes have a processor is that node's."""

    def spent() -> dict[int, int]:
        told = json.loads(client.execute_command("COMITY.CLUSTER"))  # type: ignore[no-untyped-call]
        return {each["node"]: each["sight"]["spent_ns"] for each in told["nodes"]}

    spent()  # Who was not asked for long has old figures.
    time.sleep(1.0)
    before = spent()
    time.sleep(WORK_S)
    new = {each: ns - before[each] for each, ns in spent().items()}
    return new[node] / sum(new.values())


def _settle(client: redis.Redis) -> None:
    """Filling is work, too, and has shards moved: wait until none was for a while."""
    last, changed = "", time.perf_counter()
    while time.perf_counter() - changed < QUIET_S:
        told = json.loads(client.execute_command("KEYSPACE", "INFO", NAME))  # type: ignore[no-untyped-call]
        placed = json.dumps([shard["nodes"] for shard in told["shards"]])
        if placed != last or told.get("move"):
            last, changed = placed, time.perf_counter()
        time.sleep(0.5)


def _fill(client: redis.Redis, keys: int) -> None:
    for start in range(0, keys, AT_ONCE):
        chosen = [b"%b:%d" % (NAME.encode(), number) for number in range(start, min(start + AT_ONCE, keys))]
        with client.pipeline(transaction=False) as pipe:
            for key in sorted(chosen, key=slot_of):  # What is for one shard goes there together.
                pipe.set(key, VALUE)
            pipe.execute()


def _p99_ms(waits: Waits, since: float) -> float:
    found = sorted(waited for due, waited in waits if due >= since)
    return 1000 * found[99 * len(found) // 100]
