"""Transactions under key contention, and lock wait times after a coordinator crash."""

import random
import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis

from comity.chaos.cluster import Cluster, Node, connect

NAMES = ("current", "savings")
CLIENTS = 64
WINDOW_S = 5.0
WINDOWS = 4
TIMEOUT_S = 15.0
COORDINATORS = 16
"""The number of clients with transactions in flight on the node that is killed."""
ACCOUNTS = 8
KINDS = ("raft", "chain")


class TransferClient(threading.Thread):
    """A client thread that repeatedly transfers money between two keyspaces."""

    def __init__(self, node: Node, keys: int, seed: int) -> None:
        super().__init__(daemon=True)
        self.ended = threading.Event()
        self.done: list[tuple[float, float]] = []
        """The completion time and latency of each committed transaction, in seconds."""
        self.refused = 0
        self._keys = keys
        self._rng = random.Random(seed)
        self._client = connect(node.endpoint.host, node.endpoint.redis_port, TIMEOUT_S)

    def run(self) -> None:
        """Run transactions until `ended` is set or the connection fails."""
        while not self.ended.is_set():
            one, other = (f"{name}:{self._rng.randrange(self._keys)}" for name in NAMES)
            began = time.perf_counter()
            try:
                with self._client.pipeline() as pipe:
                    pipe.decrby(one, 1)
                    pipe.incrby(other, 1)
                    pipe.execute()
            except redis.ConnectionError:
                return
            except redis.RedisError:
                self.refused += 1
                continue
            now = time.perf_counter()
            self.done.append((now, now - began))


def run(times: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Run both benchmarks. `times` is the number of coordinator kills per replication mode."""
    return {"crowd": _contended(log), "orphans": {kind: _orphans(kind, times, log) for kind in KINDS}}


def _contended(log: Callable[[str], None]) -> dict[str, float]:
    """Compare the throughput of 64 clients on four keys with that of a single client."""
    with Cluster(3) as cluster:
        cluster.start()
        _create(cluster, "raft")
        alone = _run_transfers(cluster, 1, 1)
        many = _run_transfers(cluster, CLIENTS, WINDOWS)
    least = min(many["windows"])
    log(f"  four keys, {WINDOW_S:.0f} s: one client alone {alone['windows'][0]:,.0f} transactions")
    longest, refused = many["longest_ms"], many["refused"]
    log(f"  {CLIENTS} clients {least:,.0f} at least, longest wait {longest:,.0f} ms, {refused:.0f} failed")
    return {
        "alone": alone["windows"][0],
        "least": least,
        "times": least / alone["windows"][0],
        "longest_ms": many["longest_ms"],
        "refused": many["refused"],
    }


def _run_transfers(cluster: Cluster, clients: int, windows: int) -> dict[str, Any]:
    payers = [TransferClient(cluster.node(1 + number % 3), 2, number) for number in range(clients)]
    began = time.perf_counter()
    for payer in payers:
        payer.start()
    time.sleep(windows * WINDOW_S)
    for payer in payers:
        payer.ended.set()
    for payer in payers:
        payer.join()
    done = [each for payer in payers for each in payer.done]
    counts = [
        sum(began + number * WINDOW_S <= at < began + (number + 1) * WINDOW_S for at, _ in done)
        for number in range(windows)
    ]
    return {
        "windows": counts,
        "longest_ms": 1000 * max(waited for _, waited in done),
        "refused": sum(payer.refused for payer in payers),
    }


def _orphans(kind: str, times: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Measure how long other clients wait for keys locked by transactions whose coordinator was killed."""
    waits: list[float] = []
    with Cluster(3) as cluster:
        cluster.start()
        _create(cluster, kind)
        victim = cluster.node(3)  # This node leads no group, so the wait does not include an election.
        for turn in range(times):
            payers = [
                TransferClient(victim, ACCOUNTS, turn * COORDINATORS + number)
                for number in range(COORDINATORS)
            ]
            for payer in payers:
                payer.start()
            time.sleep(0.5 + random.Random(turn).random() / 10)
            victim.kill()
            with ThreadPoolExecutor(len(NAMES) * ACCOUNTS) as pool:
                keys = [f"{name}:{number}" for name in NAMES for number in range(ACCOUNTS)]
                waits.append(max(pool.map(lambda key: _touch(cluster.node(1), key), keys)))
            for payer in payers:
                payer.join()
            victim.start()
            cluster.settle()
    median, longest = statistics.median(waits), max(waits)
    log(f"  {kind}: locks released after {median:.2f} s (median of {times}), {longest:.2f} s at most")
    return {"median_s": median, "longest_s": longest, "waits_s": waits}


def _touch(node: Node, key: str) -> float:
    with connect(node.endpoint.host, node.endpoint.redis_port, TIMEOUT_S) as client:
        began = time.perf_counter()
        client.incr(key)
        return time.perf_counter() - began


def _create(cluster: Cluster, kind: str) -> None:
    for name in NAMES:
        cluster.change("KEYSPACE", "CREATE", name, "REPLICATION", kind, "NODES", "1,2,3")
    with cluster.node(1).client(TIMEOUT_S) as client:
        for name in NAMES:
            client.set(f"{name}:0", 0)
