"""The rows of the throughput table, the groups of them that --only accepts, and the systems that run each."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks.workloads import MODE_ROWS


@dataclass(frozen=True, slots=True)
class Row:
    """One workload, which is a row of the results table."""

    name: str
    """The name that --only accepts."""
    title: str
    systems: tuple[str, ...]
    """The systems that support this workload."""
    min_operations: int = 512
    """The size of the first warm-up run, which is enough to keep every client busy."""
    operations: int = 0
    """The fixed size of a measured run, or 0 to size it by --seconds."""
    stage: int = 0
    """All rounds of a stage end before the next begins, because a later stage leaves data or keyspaces behind
    that would affect the earlier ones."""
    small_caches: bool = False


@dataclass(frozen=True, slots=True)
class Group:
    """Related rows, and the systems that run them unless --systems is given."""

    rows: tuple[str, ...]
    systems: tuple[str, ...]


COMPARED = ("comity", "etcd", "floor", "release", "valkey", "kvrocks")
WITH_GET = (*COMPARED, "redis")
WITH_SET = (*WITH_GET, "pysyncobj")
WITH_TYPES = ("comity", "release", "valkey", "kvrocks", "redis")
RELEASES = ("comity", "release")

ROWS = (
    Row("set64", "SET, 64 clients", WITH_SET),
    Row("get64", "GET (linearizable), 64 clients", WITH_GET),
    Row("set1", "SET, 1 client", WITH_SET, min_operations=64),
    Row("get1", "GET (linearizable), 1 client", WITH_GET, min_operations=64),
    Row("set64p16", "SET, 64 clients pipelining 16", WITH_SET, min_operations=3072),
    Row("get64p16", "GET (linearizable), 64 clients pipelining 16", WITH_GET, min_operations=3072),
    Row("set64-follower", "SET, 64 clients, on a follower", ("comity",)),
    Row("get64-follower", "GET (linearizable), 64 clients, on a follower", ("comity",)),
    Row("incr64", "INCR, 64 clients", WITH_TYPES, stage=1),
    Row("mset64", "MSET of 10, 64 clients", WITH_TYPES, stage=1),
    Row("lpush64", "LPUSH to one list, 64 clients", WITH_TYPES, stage=1),
    Row("rpop64", "RPOP from one list, 64 clients", WITH_TYPES, stage=1),
    Row("sadd64", "SADD to one set, 64 clients", WITH_TYPES, stage=1),
    Row("hset64", "HSET of one hash, 64 clients", WITH_TYPES, stage=1),
    Row("zadd64", "ZADD to one sorted set, 64 clients", WITH_TYPES, stage=1),
    Row("xadd64", "XADD to one stream, 64 clients", WITH_TYPES, stage=1),
    Row("limiter64", "A script on one key, 64 clients", WITH_TYPES, stage=1),
    Row("limiters64", "A script on many keys, 64 clients", WITH_TYPES, stage=1),
    Row(
        "bullmq", "BullMQ jobs, 4 workers of concurrency 16", ("comity", "valkey"), operations=10_000, stage=2
    ),
    *(
        Row(name, f"{name[:3].upper()} in a {mode} keyspace, 64 clients", RELEASES, stage=3)
        for name, mode in MODE_ROWS.items()
    ),
    Row("ycsb_a", "YCSB A (50 % updates), 64 clients", COMPARED, small_caches=True),
    Row("ycsb_b", "YCSB B (5 % updates), 64 clients", COMPARED, small_caches=True),
)
BY_NAME = {row.name: row for row in ROWS}
MAIN_ROWS = ("set64", "get64", "set1", "get1", "set64p16", "get64p16")

GROUPS = {
    "compare": Group(MAIN_ROWS, COMPARED),
    "etcd": Group(("set64", "get64", "set1", "get1"), ("comity", "etcd")),
    "follower": Group(("set64", "get64", "set64-follower", "get64-follower"), ("comity",)),
    "pipelined": Group(("set64p16", "get64p16"), RELEASES),
    "types": Group(("lpush64", "rpop64", "hset64", "sadd64", "xadd64", "zadd64"), RELEASES),
    "modes": Group(tuple(MODE_ROWS), RELEASES),
    "ycsb": Group(("ycsb_a", "ycsb_b"), COMPARED),
}


def select(names: Sequence[str] | None, systems: Sequence[str] | None, *, before: bool = False) -> list[Row]:
    """Return the rows that --only names (default: all), each with the systems that are to run it."""
    selected = []
    for row in ROWS:
        wanted = set(row.systems if names is None or row.name in names else ())
        for name, group in GROUPS.items():
            if name in (names or ()) and row.name in group.rows:
                wanted.update(group.systems)
        if wanted:
            chosen = [system for system in row.systems if system in (systems or wanted)]
            selected.append(replace(row, systems=(*chosen, "before") if before else tuple(chosen)))
    return selected
