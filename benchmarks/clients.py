"""Failover as each client library sees it: 64 clients increment counters while the leader is killed.

Each client retries after an error and has two counters. One receives a plain INCR. The other uses the method
that the docs recommend: plain INCR for `comity.Client` and the gateway, and CLIENT ONCE otherwise.
"""

import json
import secrets
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import redis
from redis.backoff import ConstantBackoff, NoBackoff
from redis.cluster import RedisCluster
from redis.retry import Retry
from redis.sentinel import Sentinel

from comity.chaos.cluster import Cluster, Node, serve_command
from comity.chaos.network import Endpoint, Loopback
from comity.client import Client

CLIENTS = 64
NO_RETRY = Retry(NoBackoff(), 0)
"""Disables redis-py's retries, which do not rediscover the master; only a new command does."""
BEFORE_S, AFTER_S = 1.0, 3.0
RETRY_TIMEOUT_S = 30.0
GATEWAY = 4
IOREDIS = """
import { Redis } from "ioredis";
const prefix = process.argv[2];
const [clients, ...ports] = process.argv.slice(3).map(Number);
const sentinels = ports.map((port) => ({ host: "127.0.0.1", port }));
const options = { sentinels, name: "default", sentinelRetryStrategy: () => 20, retryStrategy: () => 20,
  maxRetriesPerRequest: null };
let over = false;
process.stdin.on("end", () => (over = true)).resume();
const found = await Promise.all([...Array(clients).keys()].map(async (number) => {
  const client = new Redis(options), key = `${prefix}-${number}`;
  client.on("error", () => {});
  let count = 0, longest = 0, last = 0;
  while (!over) {
    for (const words of [["CLIENT", "ONCE", key, ++count, "INCR", key], ["INCR", `${key}-plain`]]) {
      await client.call(...words);
      const now = performance.now();
      if (count > 1) longest = Math.max(longest, now - last);
      last = now;
    }
  }
  client.disconnect();
  return [longest / 1000, count];
}));
console.log(JSON.stringify(found));
"""


class ClientResult(NamedTuple):
    """The results of one client."""

    longest_s: float
    """The longest time between two successful writes."""
    acknowledged: int
    """The number of acknowledged increments, which both counters should equal."""


ClientRunner = Callable[[Cluster, str, threading.Event], list[ClientResult]]
"""Runs clients that increment keys with the given prefix until the event is set."""


def run(times: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Kill the leader `times` times per client library, and return the longest outage and the miscounts."""
    found: dict[str, Any] = {}
    with cluster_with_gateway() as cluster:
        for name, way in CLIENT_RUNNERS.items():
            if way is _ioredis and shutil.which("npm") is None:
                continue
            seconds, *counts = zip(*(_kill(cluster, way) for _ in range(times)), strict=True)
            wrong, doubled = map(sum, counts)
            found[name] = {
                "longest_s": max(seconds),
                "times": seconds,
                "wrong": wrong,
                "plain_doubled": doubled,
            }
            log(
                f"  {name}: {', '.join(f'{1000 * each:.0f}' for each in seconds)} ms of outage; "
                f"{wrong} writes lost or duplicated (recommended method), {doubled} plain INCRs duplicated"
            )
    return found


@contextmanager
def cluster_with_gateway() -> Iterator[Cluster]:
    """Yield a running three-node cluster with Redis Cluster ports and a gateway."""
    network = Loopback([1, 2, 3, GATEWAY])
    with Cluster(3, network=network) as cluster:
        for at, endpoint in enumerate(cluster.endpoints):
            data = cluster.directory / f"node-{endpoint.node}"
            command = serve_command(endpoint, cluster.endpoints, data, "rocksdb")
            port = ["--cluster-port", str(_cluster_port(endpoint))]
            cluster.nodes[at] = Node(endpoint, command + port, data.with_suffix(".log"), data, cluster.login)
        cluster.start()
        endpoint, data = network.endpoint(GATEWAY), cluster.directory / "gateway"
        command = serve_command(endpoint, cluster.endpoints, data, "rocksdb")
        command += ["--gateway", "--with-database-0"]
        command = ["env", "COMITY_BOUNDS_CONNECTIONS=16000", *command]
        gateway = Node(endpoint, command, data.with_suffix(".log"), data, cluster.login)
        try:
            gateway.start()
            cluster.wait_ready(nodes=[gateway])
            yield cluster
        finally:
            gateway.kill()


def _cluster_port(endpoint: Endpoint) -> int:
    """Return a port for the Redis Cluster protocol, outside the ports assigned to the nodes."""
    return endpoint.admin_port + 100


def _kill(cluster: Cluster, way: ClientRunner) -> tuple[float, int, int]:
    """Kill the leader once. Return the longest outage, the lost or duplicated writes, and the duplicated
    plain INCRs.
    """
    prefix, ended = secrets.token_hex(4), threading.Event()

    def counters(suffix: str) -> list[int]:
        with cluster.node(1).client(10.0) as client:
            return [int(each or 0) for each in client.mget(f"{prefix}-{at}{suffix}" for at in range(CLIENTS))]

    with ThreadPoolExecutor(1) as thread:
        counting = thread.submit(way, cluster, prefix, ended)
        try:
            while min(counters("")) < 2 and not counting.done():  # Wait until every client is running.
                time.sleep(0.1)
            time.sleep(BEFORE_S)
            leader = cluster.wait_leader()
            leader.kill()
            time.sleep(AFTER_S)
        finally:
            ended.set()
        clients = counting.result()
    leader.start()
    cluster.settle()
    advised, plain = (
        [there - client.acknowledged for there, client in zip(counters(suffix), clients, strict=True)]
        for suffix in ("", "-plain")
    )
    wrong = sum(map(abs, advised)) - sum(more for more in plain if more < 0)
    return max(client.longest_s for client in clients), wrong, sum(more for more in plain if more > 0)


def _threads(
    client: Any, advised: Callable[[str, int], object], prefix: str, ended: threading.Event
) -> list[ClientResult]:
    """Run `CLIENTS` threads that share one client. `advised` performs a write, given a key and a sequence
    number.
    """

    def plain(key: str, _: int) -> None:
        client.incr(f"{key}-plain")

    def work(number: int) -> ClientResult:
        count, longest_s, last_s = 0, 0.0, time.monotonic()
        while not ended.is_set():
            count += 1
            for write in (advised, plain):
                while True:
                    try:
                        write(f"{prefix}-{number}", count)
                        break
                    except redis.RedisError:  # The request was in flight at the killed node.
                        if time.monotonic() > last_s + RETRY_TIMEOUT_S:
                            raise
                        time.sleep(0.01)
                now_s = time.monotonic()
                longest_s, last_s = max(longest_s, now_s - last_s) if count > 1 else 0.0, now_s
        return ClientResult(longest_s, count)

    with client, ThreadPoolExecutor(CLIENTS) as threads:
        return list(threads.map(work, range(CLIENTS)))


def _comity_client(cluster: Cluster, prefix: str, ended: threading.Event) -> list[ClientResult]:
    client = Client(nodes=[endpoint.redis_address for endpoint in cluster.endpoints])
    return _threads(client, lambda key, _: client.incr(key), prefix, ended)


def _sentinel(cluster: Cluster, prefix: str, ended: threading.Event) -> list[ClientResult]:
    places = [(endpoint.host, endpoint.redis_port) for endpoint in cluster.endpoints]
    sentinel: Any = Sentinel(places, sentinel_kwargs={"socket_timeout": 1.0, "retry": NO_RETRY})  # type: ignore[no-untyped-call]
    client = sentinel.master_for("default", socket_timeout=2.0, retry=NO_RETRY)

    def once(key: str, number: int) -> None:
        client.execute_command("CLIENT", "ONCE", key, number, "INCR", key)

    return _threads(client, once, prefix, ended)


def _redis_cluster(cluster: Cluster, prefix: str, ended: threading.Event) -> list[ClientResult]:
    port, again = _cluster_port(cluster.endpoints[1]), Retry(ConstantBackoff(0.02), 200)
    client: Any = RedisCluster(host="127.0.0.1", port=port, retry=again, max_connections=2 * CLIENTS)

    def once(key: str, number: int) -> None:
        client.execute_command(
            "CLIENT", "ONCE", key, number, "INCR", key, target_nodes=client.get_node_from_key(key)
        )

    return _threads(client, once, prefix, ended)


def _gateway(cluster: Cluster, prefix: str, ended: threading.Event) -> list[ClientResult]:
    endpoint = cluster.network.endpoint(GATEWAY)
    client = redis.Redis(endpoint.host, endpoint.redis_port)
    return _threads(client, lambda key, _: client.incr(key), prefix, ended)


def _ioredis(cluster: Cluster, prefix: str, ended: threading.Event) -> list[ClientResult]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "clients.mjs").write_text(IOREDIS)
        subprocess.run(["npm", "install", "--silent", "ioredis"], cwd=folder, check=True, timeout=120)
        ports = [str(endpoint.redis_port) for endpoint in cluster.endpoints]
        command = ["node", "clients.mjs", prefix, str(CLIENTS), *ports]
        with subprocess.Popen(
            command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as clients:
            while not ended.wait(0.1) and clients.poll() is None:
                pass
            out, _ = clients.communicate(timeout=60)
    return [ClientResult(*each) for each in json.loads(out)]


CLIENT_RUNNERS: dict[str, ClientRunner] = {
    "comity.Client": _comity_client,
    "redis-py with Sentinel": _sentinel,
    "RedisCluster": _redis_cluster,
    "ioredis with Sentinel": _ioredis,
    "gateway and redis-py": _gateway,
}
