"""The fault-free overhead of `comity.Client`, its near cache, and a gateway."""

import resource
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Any

import redis

from benchmarks.clients import GATEWAY, cluster_with_gateway
from comity.chaos.network import Endpoint
from comity.client import Client

CONNECTIONS = 15_000
MAX_IN_FLIGHT = 500
"""The number of connections that have a command in flight at once."""
CALLS_PER_TURN = 50
"""Consecutive calls per client before switching to the next, so that all clients see the same noise."""
HOT_KEYS = 100


def run(seconds: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Measure each figure for `seconds`, and return the results."""
    found: dict[str, Any] = {}
    with cluster_with_gateway() as cluster:
        leader, gateway = cluster.wait_leader().endpoint, cluster.network.endpoint(GATEWAY)
        with (
            redis.Redis(leader.host, leader.redis_port) as stock,
            Client(leader.host, leader.redis_port) as own,
            redis.Redis(gateway.host, gateway.redis_port) as relayed,
        ):
            for name, args in (("SET", ("key", "value")), ("GET", ("key",))):
                calls = [partial(getattr(client, name.lower()), *args) for client in (stock, own, relayed)]
                stock_ms, own_ms, relayed_ms = _medians_ms(calls, seconds)
                found[name] = {"client_times": own_ms / stock_ms, "gateway_ms": relayed_ms - stock_ms}
                log(
                    f"  {name}: redis.Redis at the leader {stock_ms:.3f} ms, comity.Client {own_ms:.3f} ms, "
                    f"through the gateway {relayed_ms:.3f} ms"
                )
        found["near_per_second"] = _near_reads(leader, seconds)
        found["connections"] = _connections_served(gateway)
    return found


def _medians_ms(calls: list[partial[Any]], seconds: float) -> list[float]:
    taken: list[list[float]] = [[] for _ in calls]
    ends_s = time.perf_counter() + seconds
    while time.perf_counter() < ends_s:
        for call, times in zip(calls, taken, strict=True):
            for _ in range(CALLS_PER_TURN):
                began_s = time.perf_counter()
                call()
                times.append(time.perf_counter() - began_s)
    return [1000 * median(times) for times in taken]


def _near_reads(node: Endpoint, seconds: float) -> float:
    """Return the reads per second that the near cache serves for unchanging keys."""
    keys = [f"hot:{number}" for number in range(HOT_KEYS)]
    with Client(node.host, node.redis_port, level="session", near_cache=HOT_KEYS) as client:
        client.mset(dict.fromkeys(keys, "value"))
        reads, began_s = 0, time.perf_counter()
        while (took_s := time.perf_counter() - began_s) < seconds:
            for key in keys:
                client.get(key)
            reads += len(keys)
    return reads / took_s


def _connections_served(gateway: Endpoint) -> int:
    """Open many connections at once, and return how many of them get a write acknowledged."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    served = 0
    with ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection((gateway.host, gateway.redis_port), 30))
            for _ in range(min(CONNECTIONS, most - MAX_IN_FLIGHT))
        ]
        for first in range(0, len(connections), MAX_IN_FLIGHT):
            some = connections[first : first + MAX_IN_FLIGHT]
            for connection in some:
                connection.sendall(b"INCR served\r\n")
            served += sum(connection.recv(100).startswith(b":") for connection in some)
    return served
