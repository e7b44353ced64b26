"""Client latency while a keyspace is split, migrated, merged and switched to other replication modes."""

import gc
import json
import os
import random
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any

import redis

from comity.chaos.cluster import Cluster, Node, connect
from comity.checkers import check_history
from comity.checkers.recorder import Recorder
from comity.ops.settled import cancellations

NAME = "orders"
FROM_CHAIN = "chain to paxos"
STEPS = {
    "into 8 shards": "SHARDS 8",
    "to other nodes": "NODES 1,2,4",
    "into one shard": "SHARDS 1",
    "raft to chain": "REPLICATION chain",
    FROM_CHAIN: "REPLICATION paxos",
    "paxos to raft": "REPLICATION raft",
}
NODES = 5
SPARED = 2
"""Clients connect to this many of the first nodes, which are never killed."""
CLIENTS = 64
PER_SECOND = 640
CHECKED = 400
"""The number of keys that clients read and overwrite. All other keys are written once."""
BASELINE_S = 20.0
DOWNTIME_S = 3.0
"""How long a killed node stays down."""
TIMEOUT_S = 300.0
CLIENT_TIMEOUT_S = 10.0


class Client(threading.Thread):
    """A redis-py client thread that reads and writes, and records its latencies."""

    def __init__(self, number: int, node: Node, recorder: Recorder, seed: int) -> None:
        super().__init__(daemon=True)
        self.number = number
        self.waits: list[tuple[float, float]] = []
        """The start time and latency of each successful request."""
        self.node = node.name
        self.errors: list[tuple[float, str]] = []
        """The start time and description of each failed request."""
        self.ended = threading.Event()
        self._client = connect(node.endpoint.host, node.endpoint.redis_port, CLIENT_TIMEOUT_S)
        self._recorder = recorder
        self._rng = random.Random(f"{number} {seed}")

    def run(self) -> None:
        """Read and write until `ended` is set."""
        written = 0
        while not self.ended.wait(self._rng.expovariate(PER_SECOND / CLIENTS)):
            key = f"{NAME}:{self._rng.randrange(CHECKED)}"
            written += 1
            value = f"{self.number}.{written}" if self._rng.random() < 0.5 else None
            process = self._recorder.process_of(self.number)
            word = "GET" if value is None else "SET"
            self._recorder.invoke(process, word, key, value, time_ns=time.monotonic_ns())
            began = time.perf_counter()
            try:
                answer: Any = self._client.get(key) if value is None else self._client.set(key, value)
            except redis.RedisError as error:
                waited = time.perf_counter() - began
                self.errors.append((began, f"{word} at {self.node} after {waited:.3f} s: {error}"))
                self._recorder.info(process, time_ns=time.monotonic_ns())
                continue
            self.waits.append((began, time.perf_counter() - began))
            result = "OK" if value is not None else answer and answer.decode()
            self._recorder.ok(process, result, time_ns=time.monotonic_ns())
        self._client.close()


def run(keys: int, kills: bool, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the worst client latency per step, the error count, lost keys and the linearizability
    verdict.
    """
    disk_ms = _longest_of_disk_ms()
    log(f"  the disk alone, nothing else running: longest wait {disk_ms:.0f} ms")
    with Cluster(NODES) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", NAME, "REPLICAS", "3", "NODES", "3,4,5")
        with cluster.node(1).client(CLIENT_TIMEOUT_S) as client:
            _fill(client, keys)
            recorder = Recorder()
            clients = [
                Client(number, cluster.node(1 + number % SPARED), recorder, seed=1)
                for number in range(CLIENTS)
            ]
            started = time.perf_counter()
            gc.disable()  # A collection would scan the whole history and pause all clients.
            for each in clients:
                each.start()
            time.sleep(2.0)
            calm = time.perf_counter()
            time.sleep(BASELINE_S)
            log(f"  before anything changes: longest wait {_longest_ms(clients, calm):.0f} ms")
            steps = {what: _step(cluster, client, clients, what, kills, log) for what in STEPS}
            for each in clients:
                each.ended.set()
            for each in clients:
                each.join()
            gc.enable()
            missing = _missing(client, keys)
        report = check_history(recorder.history())
    errors = sorted(error for each in clients for error in each.errors)
    operations = sum(len(each.waits) for each in clients)
    verdict = f"{report.status.value}, {missing} of {keys:,} keys lost"
    log(f"  {operations:,} operations, {len(errors)} errors, {verdict}")
    for at, error in errors[:5]:
        log(f"    {at - started:.1f} s: {error}")
    return {
        "keys": keys,
        "longest_of_disk_ms": disk_ms,
        "steps": steps,
        "longest_ms": max(step["longest_ms"] for what, step in steps.items() if what != FROM_CHAIN),
        "longest_of_chain_ms": steps.get(FROM_CHAIN, {}).get("longest_ms"),
        "errors": len(errors),
        "linearizable": report.status.value,
        "lost": missing,
    }


def _longest_of_disk_ms() -> float:
    """Return the worst fsync latency of the disk alone, which is a lower bound for the store's
    worst latency.
    """
    longest = 0.0
    with tempfile.TemporaryFile() as file:
        ended = time.perf_counter() + BASELINE_S
        while (began := time.perf_counter()) < ended:
            os.pwrite(file.fileno(), b"x" * 512, 0)
            os.fdatasync(file.fileno())
            longest = max(longest, time.perf_counter() - began)
            time.sleep(0.002)
    return 1000 * longest


def _longest_ms(clients: list[Client], since: float) -> float:
    return 1000 * max(waited for each in clients for at, waited in each.waits if at > since)


def _fill(client: redis.Redis, keys: int) -> None:
    for start in range(0, keys, 1000):
        with client.pipeline(transaction=False) as pipe:
            for number in range(start, min(start + 1000, keys)):
                pipe.set(f"{NAME}:kept:{number}", number)
            pipe.execute()


def _missing(client: redis.Redis, keys: int) -> int:
    missing = 0
    for start in range(0, keys, 1000):
        numbers = range(start, min(start + 1000, keys))
        with client.pipeline(transaction=False) as pipe:
            for number in numbers:
                pipe.get(f"{NAME}:kept:{number}")
            found = pipe.execute()
        missing += sum(each != b"%d" % number for each, number in zip(found, numbers, strict=True))
    return missing


def _step(
    cluster: Cluster,
    client: redis.Redis,
    clients: list[Client],
    what: str,
    kills: bool,
    log: Callable[[str], None],
) -> dict[str, float]:
    """Alter the keyspace, wait for the change to complete, and return its duration and the client
    latencies.
    """
    began = time.perf_counter()
    client.execute_command("KEYSPACE", "ALTER", NAME, *STEPS[what].split())  # type: ignore[no-untyped-call]
    answered = time.perf_counter()
    victim = None
    if kills:
        victim = _pick_victim(cluster, client)
        victim.kill()
        time.sleep(DOWNTIME_S)
        victim.start()
    if cancellation := cancellations(cluster.settle(TIMEOUT_S)).get(NAME):
        raise RuntimeError(cancellation)
    ended = time.perf_counter()
    time.sleep(1.0)
    waits = sorted(waited for each in clients for at, waited in each.waits if at + waited > began)
    longest, p99 = 1000 * waits[-1], 1000 * waits[99 * len(waits) // 100]
    killed = f", {victim.name} killed" if victim else ""
    log(
        f"  {what}: OK in {answered - began:.2f} s, done in {ended - began:.1f} s{killed}; "
        f"longest wait {longest:.0f} ms, p99 {p99:.0f} ms"
    )
    return {
        "answered_s": answered - began,
        "done_s": ended - began,
        "longest_ms": longest,
        "p99_ms": p99,
    }


def _info(client: redis.Redis) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(client.execute_command("KEYSPACE", "INFO", NAME))  # type: ignore[no-untyped-call]
    return found


def _pick_victim(cluster: Cluster, client: redis.Redis) -> Node:
    """Return a node to kill: one without clients, and with a replica of the keyspace if possible."""
    holding = _info(client)["nodes"]
    return cluster.node(max(node for node in (*holding, SPARED + 1) if node > SPARED))
