"""Throughput and latency. Systems alternate over several rounds, so that noise affects them equally."""

from __future__ import annotations

import os
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

from benchmarks.load import KEYS, Load, LoadFailed, NotInstalled
from benchmarks.machine import cpu_seconds
from benchmarks.systems import Comity, Etcd, PySyncObj, Redis, System


@dataclass(frozen=True, slots=True)
class Row:
    """One workload, which is a row of the results table."""

    name: str
    """The name that --only accepts."""
    title: str
    systems: tuple[str, ...]
    """The systems that support this workload."""


ROWS = (
    Row("set64", "SET, 64 clients", ("comity", "etcd", "redis", "pysyncobj")),
    Row("get64", "GET (linearizable), 64 clients", ("comity", "etcd", "redis")),
    Row("set64p16", "SET, 64 clients pipelining 16", ("comity", "redis", "pysyncobj")),
    Row("set1", "SET, 1 client", ("comity", "etcd", "redis", "pysyncobj")),
    Row("get1", "GET (linearizable), 1 client", ("comity", "etcd", "redis")),
    Row("incr64", "INCR, 64 clients", ("comity", "redis")),
    Row("mset64", "MSET of 10, 64 clients", ("comity", "redis")),
    Row("lpush64", "LPUSH to one list, 64 clients", ("comity", "redis")),
    Row("rpop64", "RPOP from it, 64 clients", ("comity", "redis")),
    Row("sadd64", "SADD to one set, 64 clients", ("comity", "redis")),
    Row("hset64", "HSET of one hash, 64 clients", ("comity", "redis")),
    Row("zadd64", "ZADD to one sorted set, 64 clients", ("comity", "redis")),
    Row("xadd64", "XADD to one stream, 64 clients", ("comity", "redis")),
    Row("limiter64", "A script on one key, 64 clients", ("comity", "redis")),
    Row("limiters64", "A script on many keys, 64 clients", ("comity", "redis")),
    Row("set64-follower", "SET, 64 clients, on a follower", ("comity",)),
    Row("get64-follower", "GET (linearizable), 64 clients, on a follower", ("comity",)),
)

SYSTEMS: dict[str, Callable[[], System]] = {
    "comity": Comity,
    "etcd": Etcd,
    "redis": Redis,
    "pysyncobj": PySyncObj,
}

GUESSED_PER_SECOND = {"etcd": 1000, "redis": 10_000, "pysyncobj": 100}
DEFAULT_RATE_GUESS = 2000
"""The assumed rate that sizes a row's one-second warm-up run. Later runs use the previous run's rate."""


@dataclass(slots=True)
class Cell:
    """The per-round results of one system on one workload."""

    loads: list[Load] = field(default_factory=list)
    cpu_s_per_100k: list[float] = field(default_factory=list)

    def summary(self) -> dict[str, Any]:
        """Return the medians over all rounds, and the individual rounds."""
        return {
            "per_second": statistics.median(load.per_second for load in self.loads),
            "p50_ms": statistics.median(load.p50_ms for load in self.loads),
            "p99_ms": statistics.median(load.p99_ms for load in self.loads),
            "cpu_s_per_100k": statistics.median(self.cpu_s_per_100k) if self.cpu_s_per_100k else None,
            "rounds": [
                {"operations": load.operations, "per_second": load.per_second, "p50_ms": load.p50_ms}
                for load in self.loads
            ],
        }


class Throughput:
    """Runs the workloads. `log` prints progress, and `skipped` maps each missing system to the reason."""

    def __init__(
        self,
        rounds: int,
        seconds: float,
        log: Callable[[str], None],
        systems: Mapping[str, Callable[[], System]] = SYSTEMS,
    ) -> None:
        self.cells: dict[tuple[str, str], Cell] = defaultdict(Cell)
        self.skipped: dict[str, str] = {}
        self.versions: dict[str, str] = {}
        self._rounds = rounds
        self._seconds = seconds
        self._log = log
        self._systems = systems
        self._rates: dict[tuple[str, str], float] = {}

    def run(self, rows: Sequence[Row], names: Sequence[str]) -> None:
        """Run a warm-up and all rounds of the given rows on the named systems."""
        with ExitStack() as running:
            systems = self._start(running, [n for n in names if any(n in row.systems for row in rows)])
            for number in range(self._rounds + 1):
                if number:
                    self._log(f"round {number} of {self._rounds}")
                else:
                    self._log("warming up and calibrating the number of operations")
                for row in rows:
                    turn = number % max(len(systems), 1)
                    for system in [*systems[turn:], *systems[:turn]]:
                        if system.name in row.systems:
                            self._one(system, row, measured=number > 0)

    def summaries(self, rows: Sequence[Row]) -> dict[str, dict[str, Any]]:
        """Return the summaries by row and system."""
        return {
            row.name: {
                name: self.cells[row.name, name].summary()
                for name in row.systems
                if (row.name, name) in self.cells
            }
            for row in rows
        }

    def _start(self, running: ExitStack, names: Sequence[str]) -> list[System]:
        systems = []
        for name in names:
            system = running.enter_context(self._systems[name]())
            try:
                system.start()
            except NotInstalled as missing:
                self.skipped[name] = str(missing)
                self._log(f"skipped: {name}: not installed: {missing}")
                continue
            self.versions[name] = system.version()
            system.run("set64", 3 * KEYS if name != "pysyncobj" else 100)
            systems.append(system)
        return systems

    def _one(self, system: System, row: Row, measured: bool) -> None:
        place = (row.name, system.name)
        rate = self._rates.get(place, GUESSED_PER_SECOND.get(system.name, DEFAULT_RATE_GUESS))
        operations = max(64, int(rate * (self._seconds if measured else 1.0)))
        # Flush the previous system's dirty pages, so that they do not slow down this one's fsyncs.
        os.sync()
        pids = system.pids()
        before = cpu_seconds(pids)
        try:
            load = system.run(row.name, operations)
        except LoadFailed as failure:
            self._log(f"{row.name} {system.name}: {failure}")
            raise
        if load is None:
            return
        self._rates[place] = load.per_second
        self._log(
            f"  {row.name:16} {system.name:10} {load.per_second:>10,.0f}/s  p50 {load.p50_ms:8.3f} ms  "
            f"p99 {load.p99_ms:8.3f} ms{'' if measured else '  (not counted)'}"
        )
        if measured:
            cell = self.cells[place]
            cell.loads.append(load)
            if pids:
                used = cpu_seconds(pids) - before
                cell.cpu_s_per_100k.append(used * 100_000 / load.operations)
