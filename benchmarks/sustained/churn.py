"""Checks that three nodes with TLS stay within their memory budget under churn, and that their memory levels
off. Needs Linux.

Pooled connections come and go, and write and read values of mixed sizes that expire. Each period has a burst
of large requests, and a keyspace that is created, filled and dropped. The load is light, to leave the
processors to other work.

Exits with 1 after a client error, if a node's peak exceeds the budget, or if its median in the last third of
the run exceeds that in the middle third by more than 5% of the budget. A run of a few minutes can miss that
last goal, because the caches are still filling.
"""

import argparse
import random
import socket
import ssl
import statistics
import sys
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import hiredis
import redis

from benchmarks.machine import cpu_seconds, peak_resident_bytes, resident_bytes
from comity.chaos.cluster import Cluster, Node
from comity.system.calls import raise_open_file_limit
from comity.units import MIB

TICK_S = 0.2
CONNECTIONS_PER_TICK, PAIRS_PER_TICK = 1, 4
"""The connections that are replaced, and the values that are written and read back."""
WEIGHT_BY_SIZE = {100: 60, 2000: 25, 30_000: 12, 250_000: 3}
BURST_CLIENTS, BURST_VALUE_BYTES = 16, 2 * MIB
KEYSPACE, KEYSPACE_VALUES, KEYSPACE_VALUE_BYTES = "passing", 2000, 2000
SAMPLES = 60
MAX_GROWTH = 0.05
"""The share of the budget by which memory may still grow."""


class Connection:
    """A TLS client. Unlike those of redis-py, all share one context, which is expensive to create."""

    def __init__(self, node: Node, context: ssl.SSLContext) -> None:
        host, port = node.endpoint.host, node.endpoint.redis_port
        self.socket = context.wrap_socket(socket.create_connection((host, port), 60), server_hostname=host)
        self._reader = hiredis.Reader()
        self.call("AUTH", node.login.user, node.login.password)

    def call(self, *words: str | bytes | int) -> object:
        """Send a command and return its reply. Raises `redis.RedisError` or `OSError`."""
        self.socket.sendall(hiredis.pack_command(words))
        while (reply := self._reader.gets()) is False:
            if not (data := self.socket.recv(1 << 16)):
                raise ConnectionError(f"the node closed the connection during {words[0]!r}")
            self._reader.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            raise redis.ResponseError(f"{words[0]!r}: {reply}")
        return reply

    def write_and_read(self, key: str, value: bytes, lifetime_s: float) -> None:
        """Write a key that expires, and read it."""
        self.call("SET", key, value, "PX", int(1000 * lifetime_s))
        self.call("GET", key)


class Churn:
    """The load. All pooled connections go to one node."""

    def __init__(self, cluster: Cluster, connections: int, period_s: float) -> None:
        self.cluster, self.period_s = cluster, period_s
        self._rng, self._context = random.Random(0), cluster.login.context
        self._pool = deque(self._connect() for _ in range(connections))

    def _connect(self) -> Connection:
        connection = Connection(self.cluster.node(1), self._context)
        connection.call("ECHO", bytes(250_000))  # This fills its buffers.
        return connection

    def _key(self) -> str:
        return f"key{self._rng.getrandbits(48)}"

    def tick(self) -> None:
        """Replace connections, some without TLS's closing alert, and use a few others."""
        rng = self._rng
        for _ in range(CONNECTIONS_PER_TICK):
            with self._pool.popleft().socket as leaving:
                if rng.random() < 0.5:
                    leaving.unwrap()
            self._pool.append(self._connect())
        for size in rng.choices(list(WEIGHT_BY_SIZE), list(WEIGHT_BY_SIZE.values()), k=PAIRS_PER_TICK):
            lifetime_s = rng.uniform(0.1, 2) * self.period_s
            rng.choice(self._pool).write_and_read(self._key(), rng.randbytes(size), lifetime_s)

    def create_keyspace(self) -> None:
        """Create the keyspace and fill it."""
        self.cluster.change("KEYSPACE", "CREATE", KEYSPACE, "SHARDS", 2)
        for number in range(KEYSPACE_VALUES // 100):
            fields = [word for at in range(100) for word in (at, self._rng.randbytes(KEYSPACE_VALUE_BYTES))]
            self._pool[-1].call("HSET", f"{KEYSPACE}:{number}", *fields)

    def burst(self) -> None:
        """Write and read large values on many connections at once."""
        value = self._rng.randbytes(BURST_VALUE_BYTES)
        with ThreadPoolExecutor(BURST_CLIENTS) as threads:
            calls = [
                threads.submit(each.write_and_read, self._key(), value, self.period_s / 2)
                for each in list(self._pool)[-BURST_CLIENTS:]
            ]
        for call in calls:
            call.result()

    def drop_keyspace(self) -> None:
        """Drop the keyspace with its keys."""
        self.cluster.change("KEYSPACE", "DROP", KEYSPACE, "DELETE")


def run(churn: Churn, pids: Sequence[int], seconds: float) -> list[list[int]]:
    """Apply the load, and print and return samples of each node's resident MiB."""
    events = (churn.create_keyspace, churn.burst, churn.drop_keyspace)
    samples: list[list[int]] = []
    began_s, event_count = time.monotonic(), 0
    while len(samples) < SAMPLES:
        elapsed_s = time.monotonic() - began_s
        churn.tick()
        if elapsed_s >= event_count * churn.period_s / len(events):
            events[event_count % len(events)]()
            event_count += 1
        if elapsed_s >= (len(samples) + 1) * seconds / SAMPLES:
            samples.append([resident_bytes(pid) // MIB for pid in pids])
            print(f"{elapsed_s:5.0f} s  MiB: {samples[-1]}", flush=True)
        time.sleep(max(0, began_s + elapsed_s + TICK_S - time.monotonic()))
    return samples


def judge(node: int, series: Sequence[int], peak_mib: int, budget_mib: int) -> bool:
    """Print a node's result, and return whether it met both goals."""
    third = len(series) // 3
    middle, last = statistics.median(series[third:-third]), statistics.median(series[-third:])
    fits, is_level = peak_mib <= budget_mib, last - middle <= MAX_GROWTH * budget_mib
    print(
        f"node {node}: peak {peak_mib} of {budget_mib} MiB ({'met' if fits else 'MISSED'}); "
        f"median {middle:.0f}, then {last:.0f} MiB ({'level' if is_level else 'MISSED: still growing'})"
    )
    return fits and is_level


def main() -> int:
    """Run the benchmark, and return the exit code. A failed run keeps the nodes' data and logs."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sustained.churn", description=__doc__)
    parser.add_argument("--seconds", type=float, default=1800, help="duration of the run")
    parser.add_argument("--period-seconds", type=float, default=60, help="time from one burst to the next")
    parser.add_argument("--connections", type=int, default=1200, help="size of the pool")
    parser.add_argument("--memory-mib", type=int, default=512, help="each node's budget")
    options = parser.parse_args()
    raise_open_file_limit(options.connections + 256)
    with Cluster(secure=True, options=["--memory-bytes", f"{options.memory_mib}mb"]) as cluster:
        cluster.keep = True
        print(f"data and logs: {cluster.directory}", flush=True)
        cluster.start(60)
        churn = Churn(cluster, options.connections, options.period_seconds)
        pids = [node.pid for node in cluster.nodes]
        began_s, used_s = time.monotonic(), cpu_seconds(pids) + time.process_time()
        samples = run(churn, pids, options.seconds)
        cores = (cpu_seconds(pids) + time.process_time() - used_s) / (time.monotonic() - began_s)
        print(f"the nodes and the load used {cores:.2f} cores")
        verdicts = [
            judge(node.number, series, peak_resident_bytes(node.pid) // MIB, options.memory_mib)
            for node, series in zip(cluster.nodes, zip(*samples, strict=True), strict=True)
        ]
        cluster.keep = not all(verdicts)
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
