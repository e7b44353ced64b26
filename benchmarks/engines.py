"""Throughput of an etcd-backed keyspace through one comity node, against etcd's own Go client."""

from __future__ import annotations

from collections.abc import Callable
from statistics import median
from typing import Any

from benchmarks.load import KEYS, VALUE_BYTES, etcdload, redis_benchmark_command
from benchmarks.programs import NotInstalled, etcdload_program
from comity.chaos.cluster import Cluster
from comity.chaos.targets.etcd import Etcd

ROWS = {"put": ["SET", "far:__rand_int__", "x" * VALUE_BYTES], "get": ["GET", "far:__rand_int__"]}


def run(rounds: int, seconds: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the throughput of 64 clients through comity and directly, measured alternately.

    The direct figure is the better of two setups: connecting to all etcd members, or only to the leader.
    """
    try:
        etcdload_program()
        if Etcd.missing_dependency():
            raise NotInstalled(Etcd.missing_dependency())
    except NotInstalled as error:
        log(f"  not measured: {error}")
        return {}
    found: dict[str, Any] = {}
    with Etcd(3) as etcd, Cluster(3) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "CREATE", "far", "REPLICATION", "engine", "URL", etcd.url)
        node = cluster.wait_leader()
        port = node.endpoint.host, node.endpoint.redis_port
        members = [f"http://{member.host}:{member.port}" for member in etcd.nodes]
        leader = [members[etcd.nodes.index(etcd.leader() or etcd.nodes[0])]]
        redis_benchmark_command(port, ROWS["put"], 2 * KEYS)
        count = int(seconds * etcdload(members, "put", 2 * KEYS).per_second)
        for mode, words in ROWS.items():
            pairs = [
                (
                    redis_benchmark_command(port, words, count).per_second,
                    max(etcdload(each, mode, count).per_second for each in (members, leader)),
                )
                for _ in range(rounds)
            ]
            through, direct = (median(rates) for rates in zip(*pairs, strict=True))
            ratio = median(ours / theirs for ours, theirs in pairs)
            found[mode] = {"through": through, "direct": direct, "ratio": ratio}
            log(f"  {words[0]}: {through:,.0f}/s through comity, {direct:,.0f} directly: {ratio:.2f}")
    return found
