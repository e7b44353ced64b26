"""The performance targets, and their evaluation against benchmark results."""

import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.clients import CLIENT_RUNNERS
from benchmarks.rows import BY_NAME, GROUPS

Figures = Mapping[str, Any]
"""The JSON document of a run: "throughput" row -> system -> summary, "failover", "idle", "startup", ..."""


@dataclass(frozen=True, slots=True)
class Target:
    """A performance target for one measurement."""

    what: str
    wanted: str
    value: Callable[[Figures], float | None]
    """Extracts the measurement from the results, or returns None if it was not run."""
    good: Callable[[float], bool]
    """Returns whether a measurement meets the target."""
    unit: str = ""


@dataclass(frozen=True, slots=True)
class TargetResult:
    """A target with its measured value."""

    what: str
    wanted: str
    measured: float | None
    unit: str
    reached: bool | None
    """Whether the target was met, or None if it was not measured."""

    def sentence(self) -> str:
        """Format the measured value with its unit."""
        if self.measured is None:
            return "not measured"
        return (
            f"{self.measured:,.0f}{self.unit}" if self.measured >= 1000 else f"{self.measured:.3g}{self.unit}"
        )


def cell(figures: Figures, row: str, system: str, name: str) -> float | None:
    """Return one value of the throughput table, or None."""
    value = figures.get("throughput", {}).get(row, {}).get(system, {}).get(name)
    return float(value) if value is not None else None


def ratio(
    row: str, name: str, other: str = "etcd", other_row: str = "", system: str = "comity"
) -> Callable[[Figures], float | None]:
    """Return a function that computes the ratio of a measurement between two systems or rows."""

    def value(figures: Figures) -> float | None:
        ours, theirs = cell(figures, row, system, name), cell(figures, other_row or row, other, name)
        return ours / theirs if ours is not None and theirs else None

    return value


def figure(*path: str) -> Callable[[Figures], float | None]:
    """Return a function that looks up a measurement by its path in the results."""

    def value(figures: Figures) -> float | None:
        found: Any = figures
        for step in path:
            found = found.get(step) if isinstance(found, Mapping) else None
        return float(found) if found is not None else None

    return value


def with_a_million_keys(name: str) -> Callable[[Figures], float | None]:
    """Return a function that looks up a startup time, but only if the run used 1,000,000 keys."""

    def value(figures: Figures) -> float | None:
        startup = figures.get("startup", {})
        return float(startup[name]) if startup.get("keys") == 1_000_000 else None

    return value


def _longest_calm(figures: Figures) -> float | None:
    found = [figure("moves", "calm", name)(figures) for name in ("longest_ms", "longest_of_chain_ms")]
    return max((each for each in found if each is not None), default=None)


def _errors_of_moves(figures: Figures) -> float | None:
    found = [figure("moves", run, "errors")(figures) for run in ("calm", "killed")]
    return None if None in found else sum(filter(None, found))


def speedup(what: str, least: float, row: str, other: str, other_row: str = "") -> Target:
    """Return the target that comity's throughput is at least a multiple of another system's or row's."""
    value = ratio(row, "per_second", other, other_row)
    return Target(what, f"at least {least:g}x", value, partial(operator.le, least), "x")


TARGETS = (
    speedup("SET, 64 clients / etcd's puts", 3.5, "set64", "etcd"),
    speedup("GET, 64 clients / etcd's gets", 4, "get64", "etcd"),
    speedup("SET, 1 client / etcd's puts", 1.8, "set1", "etcd"),
    speedup("GET, 1 client / etcd's gets", 2.5, "get1", "etcd"),
    speedup("SET, 64 clients, on a follower / on the leader", 0.7, "set64-follower", "comity", "set64"),
    speedup("GET, 64 clients, on a follower / on the leader", 0.7, "get64-follower", "comity", "get64"),
    *(
        speedup(f"{BY_NAME[row].title} / previous release", 1, row, "release")
        for group in ("types", "pipelined", "modes")
        for row in GROUPS[group].rows
    ),
    Target(
        "BullMQ, time for 10,000 jobs / Valkey's",
        "at most 5x",
        ratio("bullmq", "per_second", other="comity", system="valkey"),
        lambda x: x <= 5,
        "x",
    ),
    Target(
        "SET, 64 clients pipelining 16",
        "at least 100,000/s",
        figure("throughput", "set64p16", "comity", "per_second"),
        lambda x: x >= 100_000,
        "/s",
    ),
    Target(
        "SET, 1 client: latency / etcd's put", "at most 1x", ratio("set1", "p50_ms"), lambda x: x <= 1, "x"
    ),
    Target(
        "CPU of all servers for 100,000 SETs / etcd's puts",
        "below 1x",
        ratio("set64", "cpu_s_per_100k"),
        lambda x: x < 1,
        "x",
    ),
    Target(
        "CPU of all servers for 100,000 GETs / etcd's gets",
        "below 1x",
        ratio("get64", "cpu_s_per_100k"),
        lambda x: x < 1,
        "x",
    ),
    *(
        Target(
            f"{command} to one key / SET",
            "at least 0.8x",
            ratio(f"{command.lower()}64", "per_second", "comity", "set64"),
            lambda x: x >= 0.8,
            "x",
        )
        for command in ("LPUSH", "RPOP", "SADD", "HSET", "ZADD", "XADD")
    ),
    Target(
        "next write acknowledged after kill -9 of the leader (median)",
        "within 1.0 s",
        figure("failover", "median_s"),
        lambda x: x <= 1.0,
        " s",
    ),
    Target(
        "the same when the leader hangs (SIGSTOP; median)",
        "within 1.0 s",
        figure("failover", "silent", "median_s"),
        lambda x: x <= 1.0,
        " s",
    ),
    Target(
        "CPU of an idle node, 1,000 connections and 1,000 keyspaces",
        "under 3 % of a core",
        figure("idle", "cpu_percent"),
        lambda x: x < 3,
        " %",
    ),
    Target(
        "the thousandth keyspace created",
        "within 100 ms",
        figure("idle", "creation_ms"),
        lambda x: x < 100,
        " ms",
    ),
    Target("memory of that node", "under 200 MiB", figure("idle", "rss_mib"), lambda x: x < 200, " MiB"),
    Target(
        "a client's longest wait while its keyspace is split, migrated or altered",
        "under 100 ms",
        _longest_calm,
        lambda x: x < 100,
        " ms",
    ),
    Target(
        "the same while a node is killed in each step",
        "under 500 ms",
        figure("moves", "killed", "longest_ms"),
        lambda x: x < 500,
        " ms",
    ),
    Target(
        "the same, migrating from chain replication",
        "under 1,500 ms",
        figure("moves", "killed", "longest_of_chain_ms"),
        lambda x: x < 1500,
        " ms",
    ),
    Target(
        "p99 while rebalancing to a new node / baseline p99",
        "below 3",
        figure("joining", "times"),
        lambda x: x < 3,
    ),
    Target(
        "SET on four Byzantine replicas / on four Raft replicas",
        "at least 0.33",
        figure("byzantine", "byzantine", "ratio"),
        lambda x: x >= 1 / 3,
    ),
    Target(
        "transactions over two groups / over two PostgreSQL servers",
        "at least 2",
        figure("transactions", "times"),
        lambda x: x >= 2,
        "x",
    ),
    Target(
        "server CPU for those transactions / PostgreSQL's",
        "below 1",
        figure("transactions", "cpu"),
        lambda x: x < 1,
    ),
    Target(
        "transaction latency / SET latency, 1 client",
        "at most 2.2",
        figure("transactions", "latency"),
        lambda x: x <= 2.2,
    ),
    Target(
        "transactions on four contended keys, 64 clients / 1 client",
        "at least 1x",
        figure("contention", "crowd", "times"),
        lambda x: x >= 1,
        "x",
    ),
    *(
        Target(
            f"locks released after a coordinator is killed ({kind}; median)",
            f"within {most_s} s",
            figure("contention", "orphans", kind, "median_s"),
            partial(operator.ge, most_s),
            " s",
        )
        for kind, most_s in (("raft", 1), ("chain", 2))
    ),
    *(
        Target(
            f"fraction of {test.upper()} throughput lost: {way}",
            f"under {most}",
            figure("seeing", way, test),
            partial(operator.gt, most),
        )
        for way, most in (("defaults", 0.03), ("one in 100 traced", 0.02), ("three dashboards", 0.02))
        for test in ("set", "get")
    ),
    Target(
        "fraction of SET throughput lost to a backup",
        "under 0.05",
        figure("backup", "set"),
        partial(operator.gt, 0.05),
    ),
    Target(
        "age of the latest recovery point", "under 5 s", figure("backup", "age_s"), partial(operator.gt, 5)
    ),
    *(
        Target(
            f"etcd {mode}, 64 clients, through comity / direct",
            "0.7 or more",
            figure("engines", mode, "ratio"),
            partial(operator.le, 0.7),
        )
        for mode in ("put", "get")
    ),
    Target(
        "PostgreSQL's WAL for a push and a pop, 100,000 / 1,000 elements",
        "2 or less",
        figure("engine-queues", "wal_ratio"),
        partial(operator.ge, 2),
    ),
    *(
        Target(
            f"longest outage among 64 clients when the leader is killed: {name}",
            "under 500 ms",
            figure("clients", name, "longest_s"),
            partial(operator.gt, 0.5),
            " s",
        )
        for name in CLIENT_RUNNERS
    ),
    *(
        Target(
            f"writes lost or duplicated in that failover: {name}",
            "none",
            figure("clients", name, "wrong"),
            operator.not_,
        )
        for name in CLIENT_RUNNERS
    ),
    *(
        Target(
            f"{name} with comity.Client: latency / redis.Redis",
            "at most 1.1x",
            figure("client-costs", name, "client_times"),
            lambda x: x <= 1.1,
            "x",
        )
        for name in ("GET", "SET")
    ),
    *(
        Target(
            f"{name}: latency added by a gateway (median)",
            "at most 0.3 ms",
            figure("client-costs", name, "gateway_ms"),
            lambda x: x <= 0.3,
            " ms",
        )
        for name in ("GET", "SET")
    ),
    Target(
        "connections that a gateway serves at once",
        "at least 15,000",
        figure("client-costs", "connections"),
        lambda x: x >= 15_000,
    ),
    Target(
        "reads from the near cache, one thread",
        "at least 500,000/s",
        figure("client-costs", "near_per_second"),
        lambda x: x >= 500_000,
        "/s",
    ),
    Target("client errors on surviving nodes during migrations", "none", _errors_of_moves, lambda x: x == 0),
    Target("ready on an empty directory", "under 1 s", figure("startup", "empty_s"), lambda x: x < 1, " s"),
    Target("ready with 1,000,000 keys", "under 3 s", with_a_million_keys("full_s"), lambda x: x < 3, " s"),
    Target(
        "ready with 1,000,000 keys after kill -9",
        "under 3 s",
        with_a_million_keys("full_after_kill_s"),
        lambda x: x < 3,
        " s",
    ),
    Target("import comity", "under 0.1 s", figure("import", "median_s"), lambda x: x < 0.1, " s"),
)


def evaluate(figures: Figures) -> list[TargetResult]:
    """Evaluate every target against the results."""
    judged = []
    for target in TARGETS:
        measured = target.value(figures)
        reached = None if measured is None else target.good(measured)
        judged.append(TargetResult(target.what, target.wanted, measured, target.unit, reached))
    return judged
