"""Throughput and latency. Systems alternate over several rounds, so that noise affects them equally."""

import math
import os
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

from benchmarks.load import Load, LoadFailed
from benchmarks.machine import cpu_seconds
from benchmarks.programs import NotInstalled
from benchmarks.rows import Row
from benchmarks.systems import Comity, Etcd, Floor, Kvrocks, PySyncObj, Redis, Release, System, Valkey

SYSTEMS: dict[str, Callable[[], System]] = {
    system.name: system for system in (Comity, Etcd, Floor, Release, Valkey, Kvrocks, Redis, PySyncObj)
}

WARM_UP_S = 0.25
"""The warm-up repeats a workload with more operations until one run lasts this long."""
MAX_GROWTH = 16
"""The largest factor between the sizes of two warm-up runs, because a very short run has no accurate rate."""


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
        min_seconds: float = 0,
    ) -> None:
        self.cells: dict[tuple[str, str], Cell] = defaultdict(Cell)
        self.skipped: dict[str, str] = {}
        self.versions: dict[str, str] = {}
        self._rounds = rounds
        self._seconds = seconds
        self._min_seconds = min_seconds
        self._log = log
        self._systems = systems
        self._rates: dict[tuple[str, str], float] = {}

    def run(self, rows: Sequence[Row], names: Sequence[str]) -> None:
        """Run a warm-up and all rounds of the given rows on the named systems.

        The systems start once for all rows with default settings, and once more for those with small caches.
        """
        for small_caches in (False, True):
            chosen = [row for row in rows if row.small_caches == small_caches]
            needed = [name for name in names if any(name in row.systems for row in chosen)]
            with ExitStack() as running:
                systems = self._start(running, needed, small_caches)
                for stage in sorted({row.stage for row in chosen}):
                    self._run_stage([row for row in chosen if row.stage == stage], systems)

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

    def _start(self, running: ExitStack, names: Sequence[str], small_caches: bool) -> list[System]:
        systems = []
        for name in names:
            self._log(f"starting {name}{' for YCSB' if small_caches else ''}")
            try:
                system = running.enter_context(self._systems[name]())
                if small_caches:
                    system.limit_caches()
                system.start()
            except NotInstalled as missing:
                self._skip(name, missing)
                continue
            self.versions[name] = system.version()
            if small_caches:
                system.fill_records()
            else:
                system.fill()
            systems.append(system)
        return systems

    def _skip(self, name: str, missing: NotInstalled) -> None:
        self.skipped[name] = str(missing)
        self._log(f"skipped: {name}: not installed: {missing}")

    def _run_stage(self, rows: Sequence[Row], systems: Sequence[System]) -> None:
        self._log("warming up and calibrating the number of operations")
        turns = [(row, [system for system in systems if system.name in row.systems]) for row in rows]
        for row, participants in turns:
            try:
                for system in participants:
                    self._warm_up(system, row)
            except NotInstalled as missing:
                self._skip(row.name, missing)
                participants.clear()
        for number in range(self._rounds):
            self._log(f"round {number + 1} of {self._rounds}")
            for row, participants in turns:
                first = number % max(len(participants), 1)
                for system in [*participants[first:], *participants[:first]]:
                    self._measure(system, row)

    def _warm_up(self, system: System, row: Row) -> None:
        operations = row.min_operations
        while True:
            load, _ = self._load(system, row, operations, "  (not counted)")
            if operations / load.per_second >= min(WARM_UP_S, self._seconds):
                return
            operations = int(min(MAX_GROWTH * operations, 1.5 * WARM_UP_S * load.per_second))

    def _measure(self, system: System, row: Row) -> None:
        place = (row.name, system.name)
        operations = row.operations or max(row.min_operations, int(self._rates[place] * self._seconds))
        load, cpu_s = self._load(system, row, operations)
        while load.operations / load.per_second < self._min_seconds:
            self._log("  that run was too short, and is repeated")
            operations = math.ceil(1.25 * self._min_seconds * load.per_second)
            load, cpu_s = self._load(system, row, operations)
        cell = self.cells[place]
        cell.loads.append(load)
        if system.pids():
            cell.cpu_s_per_100k.append(cpu_s * 100_000 / load.operations)

    def _load(self, system: System, row: Row, operations: int, remark: str = "") -> tuple[Load, float]:
        """Run a workload once, and return its result and the CPU time of the servers."""
        system.prepare(row.name, operations)
        # Flush the previous system's dirty pages, so that they do not slow down this one's fsyncs.
        os.sync()
        pids = system.pids()
        before = cpu_seconds(pids, with_children=True)
        try:
            load = system.run(row.name, operations)
        except LoadFailed as failure:
            self._log(f"{row.name} {system.name}: {failure}")
            raise
        assert load is not None, f"{system.name} has no workload {row.name}"
        cpu_s = cpu_seconds(pids, with_children=True) - before
        self._rates[row.name, system.name] = load.per_second
        self._log(
            f"  {row.name:26} {system.name:10} {load.per_second:>10,.0f}/s  p50 {load.p50_ms:8.3f} ms  "
            f"p99 {load.p99_ms:8.3f} ms{remark}"
        )
        return load, cpu_s
