"""The CPU and memory use of an idle node with 1,000 connections and 1,000 keyspaces."""

from __future__ import annotations

import contextlib
import socket
import statistics
import time
from collections.abc import Callable
from typing import Any

from benchmarks.machine import cpu_seconds, resident_bytes
from benchmarks.systems import Comity
from comity.chaos.cluster import connect

SETTLE_S = 5.0
LAST = 10
"""The creation time reported is the median over this many final keyspaces."""


def run(connections: int, groups: int, seconds: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the CPU (percent of one core) and memory use of three nodes, each with `connections`
    connections.
    """
    with Comity() as comity, contextlib.ExitStack() as held:
        comity.start()
        created_ms = []
        leader = comity.cluster.wait_leader().endpoint
        with connect(leader.host, leader.redis_port, 10.0) as client:
            for number in range(groups):
                began = time.perf_counter()
                client.execute_command("KEYSPACE", "CREATE", f"idle{number}", "REPLICATION", "raft")
                created_ms.append(1000 * (time.perf_counter() - began))
        creation_ms = statistics.median(created_ms[-LAST:])
        log(f"  keyspace {groups:,} is created in {creation_ms:.0f} ms, the first in {created_ms[0]:.0f} ms")
        for node in comity.cluster.nodes:
            for _ in range(connections):
                address = (node.endpoint.host, node.endpoint.redis_port)
                client = held.enter_context(socket.create_connection(address, timeout=10))
                client.sendall(b"*1\r\n$4\r\nPING\r\n")
                assert client.recv(64) == b"+PONG\r\n"
        time.sleep(SETTLE_S)
        nodes = {}
        before = {node.number: cpu_seconds([node.pid]) for node in comity.cluster.nodes if node.pid}
        time.sleep(seconds)
        for node in comity.cluster.nodes:
            assert node.pid is not None
            percent = 100 * (cpu_seconds([node.pid]) - before[node.number]) / seconds
            mebibytes = resident_bytes(node.pid) / 2**20
            nodes[node.name] = {"cpu_percent": percent, "rss_mib": mebibytes}
            log(f"  {node.name}: {percent:.1f} % of a core, {mebibytes:.0f} MiB")
    return {
        "connections_per_node": connections,
        "groups": groups,
        "creation_ms": creation_ms,
        "nodes": nodes,
        "cpu_percent": max(node["cpu_percent"] for node in nodes.values()),
        "rss_mib": max(node["rss_mib"] for node in nodes.values()),
    }
