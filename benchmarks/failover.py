"""Failover time: how long a client of another node gets no write acknowledged after the leader fails."""

import statistics
import time
from collections.abc import Callable
from typing import Any

import redis

from benchmarks.systems import Comity
from comity.chaos.cluster import Node, connect

TIMEOUT_S = 30.0
CLIENT_TIMEOUT_S = 10.0
REFUSED_PAUSE_S = 0.005


def run(times: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Fail the leader repeatedly, and return the seconds until a surviving node acknowledges a write.

    After SIGKILL, the kernel closes the leader's connections, so its peers notice at once. After SIGSTOP
    (reported as "silent"), only a timeout reveals the failure, as when a machine dies.
    """
    killed: list[float] = []
    silent: list[float] = []
    with Comity() as comity:
        comity.start()
        for number in range(times):
            leader, survivor = _pair(comity)
            killed.append(_one(leader.kill, survivor, f"killed {number}"))
            log(f"  kill -9 {number + 1:2}: {killed[-1]:.3f} s")
            leader.start()
            comity.cluster.settle()
        for number in range(max(1, times // 2)):
            leader, survivor = _pair(comity)
            silent.append(_one(leader.pause, survivor, f"silent {number}"))
            log(f"  SIGSTOP {number + 1:2}: {silent[-1]:.3f} s")
            leader.resume()
            comity.cluster.settle()
    return _summary(killed) | {"silent": _summary(silent)}


def _summary(seconds: list[float]) -> dict[str, Any]:
    return {
        "median_s": statistics.median(seconds),
        "worst_s": max(seconds),
        "best_s": min(seconds),
        "times": seconds,
    }


def _pair(comity: Comity) -> tuple[Node, Node]:
    """Return the leader and a follower."""
    leader = comity.cluster.wait_leader()
    return leader, next(node for node in comity.cluster.nodes if node is not leader)


def _one(strike: Callable[[], None], survivor: Node, name: str) -> float:
    host, port = survivor.endpoint.host, survivor.endpoint.redis_port
    client = connect(host, port, CLIENT_TIMEOUT_S)
    try:
        client.set("failover", f"before {name}")
        strike()
        struck = time.perf_counter()
        while True:
            try:
                client.set("failover", f"after {name}")
            except redis.RedisError:
                if time.perf_counter() - struck > TIMEOUT_S:
                    raise
                time.sleep(REFUSED_PAUSE_S)
            else:
                return time.perf_counter() - struck
    finally:
        client.close()
