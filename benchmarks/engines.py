"""External backends: etcd through comity against its own Go client, and job queues in PostgreSQL."""

import random
from collections import Counter
from collections.abc import Callable
from statistics import median
from typing import Any

import redis

from benchmarks.load import KEYS, VALUE_BYTES, bullmq, etcdload, redis_benchmark_command
from benchmarks.programs import NotInstalled, bullmq_folder, etcdload_program
from comity.chaos.cluster import Cluster
from comity.chaos.targets.etcd import Etcd
from comity.chaos.targets.postgresql import PostgreSQL

ROWS = {"put": ["SET", "far:__rand_int__", "x" * VALUE_BYTES], "get": ["GET", "far:__rand_int__"]}
DATABASES = {"engine": 1, "raft": 2}
WARM_UP_JOBS = 100
LIST_LENGTHS, ELEMENT_BYTES = (1000, 100_000), (16, 1000)
"""The elements are about the size of a job's ID, and of a Celery message."""
PUSHES = 512
"""Enough to fill and empty several leaves of a list's B-tree."""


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


def run_queues(rounds: int, seconds: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Return BullMQ's jobs a second on `engine` and on `raft`, and what a long list costs PostgreSQL."""
    try:
        bullmq_folder()
        if missing := PostgreSQL.missing_dependency():
            raise NotInstalled(missing)
    except NotInstalled as error:
        log(f"  not measured: {error}")
        return {}
    found: dict[str, Any] = {"jobs": {}, "wal_bytes": {}}
    with PostgreSQL(1) as server, Cluster(3) as cluster:
        cluster.start()
        cluster.change("KEYSPACE", "ALTER", ":db1", "REPLICATION", "engine", "URL", server.url)
        for place, nodes in (("one node", 1), ("three nodes", 3)):
            rates = found["jobs"][place] = job_rates(cluster, nodes, rounds, seconds)
            log(
                f"  clients at {place}: {rates['engine']:,.0f} jobs/s on engine, {rates['raft']:,.0f} on "
                f"raft; per job {rates['calls']:.2f} backend calls and {rates['conflicts']:.2f} conflicts"
            )
        first = cluster.endpoints[0]
        with redis.Redis(first.host, first.redis_port, DATABASES["engine"], socket_timeout=60) as client:
            for size in ELEMENT_BYTES:
                short, long = (wal_bytes(server, client, length, size) for length in LIST_LENGTHS)
                found["wal_bytes"][str(size)] = {"short": short, "long": long, "ratio": long / short}
                log(
                    f"  WAL of a push and a pop of {size} bytes: {short:,.0f} bytes with {LIST_LENGTHS[0]:,} "
                    f"elements, {long:,.0f} with {LIST_LENGTHS[1]:,}: {long / short:.2f}"
                )
    found["wal_ratio"] = max(each["ratio"] for each in found["wal_bytes"].values())
    return found


def job_rates(cluster: Cluster, nodes: int, rounds: int, seconds: float) -> dict[str, float]:
    """Return the median jobs a second of each mode, measured alternately, and the backend's counters per job.

    The producer uses the first node, and the workers share the others of the first `nodes`, if there are any.
    """
    first, *others = cluster.endpoints[:nodes]

    def rate(mode: str, jobs: int) -> float:
        ports = [each.redis_port for each in others]
        return bullmq((first.host, first.redis_port), jobs, DATABASES[mode], ports).per_second

    jobs = {mode: max(WARM_UP_JOBS, int(seconds * rate(mode, WARM_UP_JOBS))) for mode in DATABASES}
    before = backend_counters(cluster)
    measured = [{mode: rate(mode, jobs[mode]) for mode in DATABASES} for _ in range(rounds)]
    counters = backend_counters(cluster)
    return {mode: median(each[mode] for each in measured) for mode in DATABASES} | {
        name: (count - before[name]) / (rounds * jobs["engine"]) for name, count in counters.items()
    }


def backend_counters(cluster: Cluster) -> Counter[str]:
    """Return the backend calls and the conflicts of all nodes so far."""
    counters = Counter[str]()
    for status in cluster.settle().values():
        for group in (status or {})["groups"].values():
            if group["protocol"] == "engine":
                counters.update({name: group[name] for name in ("calls", "conflicts")})
    return counters


def wal_bytes(server: PostgreSQL, client: redis.Redis, length: int, element_bytes: int) -> float:
    """Return by how much a push and a pop on a queue of random elements make the WAL grow, on average."""
    rng, key = random.Random(length), f"list:{length}:{element_bytes}"

    def position() -> int:
        return int(server.sql("SELECT pg_current_wal_insert_lsn() - '0/0'")[0][0])

    for _ in range(length // 1000):
        client.lpush(key, *[rng.randbytes(element_bytes) for _ in range(1000)])
    server.sql("VACUUM ANALYZE comity_rows")  # Otherwise autovacuum may log its work on the new rows later.
    start = position()
    for _ in range(PUSHES):
        client.lpush(key, rng.randbytes(element_bytes))
        client.rpop(key)
    return (position() - start) / PUSHES
