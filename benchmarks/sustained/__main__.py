"""Measures the capacity of a cluster with slow links and disks, and then runs it at half of that, with bursts
at twice that. Meanwhile a follower is replaced and a backup runs. Needs Linux and a C compiler.

Exits with 1 after an election, a client error, a backup without a recovery point, or too much memory.
"""

import argparse
import asyncio
import json
import math
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.machine import facts, first_line_of, peak_resident_bytes, resident_bytes
from benchmarks.sustained.cluster import MEMORY_LIMIT_MIB, LimitedCluster
from benchmarks.sustained.load import Command, Load, mix, records

PHASES = (("steady", 0.5, 0.4), ("burst", 2.0, 0.1), ("recovery", 0.5, 0.5))
"""The name of each phase, its load as a multiple of the capacity, and its share of a period."""
SAMPLES_PER_PERIOD = 20


def percentile(histogram: Counter[int], share: float) -> int:
    """Return the least value that at least `share` of the counts do not exceed."""
    left = share * histogram.total()
    return next(value for value in sorted(histogram) if (left := left - histogram[value]) <= 0)


class Run:
    """The steps of the benchmark. Each adds to `results`."""

    def __init__(self, cluster: LimitedCluster, keys: int, periods: int, period_s: float) -> None:
        self.cluster, self.keys, self.periods, self.period_s = cluster, keys, periods, period_s
        self.load = Load()
        self.results: dict[str, Any] = {
            "commit": first_line_of("git", "rev-parse", "HEAD"),
            **facts(),
            "samples": [],
        }
        self._began_s = time.monotonic()
        self._peak_bytes = 0

    def report(self, name: str, value: object) -> None:
        """Print and keep a result."""
        self.results[name] = value
        print(f"{time.monotonic() - self._began_s:5.0f} s  {name}: {value}", flush=True)

    async def execute(self) -> bool:
        """Run all steps, and return whether the cluster stayed healthy."""
        cluster, load, commands = self.cluster, self.load, mix(self.keys)
        first_term = cluster.term()
        await load.connect(cluster.staying)
        self.report("loaded_per_s", round(await load.saturate(records(self.keys), math.inf)))
        await self._replace_follower("idle_catch_up_s")
        await load.saturate(commands, self.period_s / 12)  # The caches fill, and keys start to expire.
        self.report("capacity_per_s", round(await load.saturate(commands, self.period_s / 10)))
        await load.drain()
        backup = (str(cluster.directory / "backup"), "--encryption-key=env:BACKUP_KEY")
        cluster.run("backup", "start", *backup, f"--spool={cluster.directory}")
        try:
            await asyncio.gather(
                self._offer(commands), self._sample(), self._replace_follower("loaded_catch_up_s")
            )
        finally:
            self.report("client_errors", dict(load.errors))
            self.report("backup", cluster.run("backup", "stop").strip())
        self.report("elections", cluster.term() - first_term)
        self.report("peak_mib", self._peak_bytes >> 20)
        failed = load.errors or self.results["elections"] or self.results["peak_mib"] > MEMORY_LIMIT_MIB
        return not failed and self.results["sample"]["backup_age_ms"] is not None

    async def _replace_follower(self, name: str) -> None:
        self._memory_mib()
        self.report(name, round(await asyncio.to_thread(self.cluster.replace_follower), 1))

    async def _offer(self, commands: Iterator[Command]) -> None:
        histograms: dict[str, Counter[int]] = {name: Counter() for name, _, _ in PHASES}
        for name, factor, share in PHASES * self.periods:
            self.load.latencies_ms = histograms[name]
            await self.load.offer(commands, factor * self.results["capacity_per_s"], share * self.period_s)
        await self.load.drain()
        histograms["all"] = sum(histograms.values(), Counter())
        for name, each in histograms.items():
            self.report(
                name,
                {"commands": each.total(), "p50_ms": percentile(each, 0.5), "p99_ms": percentile(each, 0.99)},
            )

    def _memory_mib(self) -> list[int]:
        pids = [pid for node in (*self.cluster.staying, self.cluster.spare) if (pid := node.pid)]
        self._peak_bytes = max(self._peak_bytes, *map(peak_resident_bytes, pids))
        return [resident_bytes(pid) >> 20 for pid in pids]

    async def _sample(self) -> None:
        began_s = time.monotonic()
        client: Any = self.cluster.staying[0].client(120)
        for number in range(1, self.periods * SAMPLES_PER_PERIOD + 1):
            await asyncio.sleep(began_s + number * self.period_s / SAMPLES_PER_PERIOD - time.monotonic())
            stored = await asyncio.to_thread(client.dbsize)  # As in Redis, this includes expired keys.
            backup = json.loads(await asyncio.to_thread(client.execute_command, "COMITY.BACKUP"))
            sample = {
                "expired_keys": max(0, stored - self.keys - self.load.live_sessions()),
                "memory_mib": self._memory_mib(),
                "unanswered": self.load.unanswered(),
                "errors": dict(self.load.errors),
                "backup_age_ms": backup["age_ms"] if backup and backup["newest_ms"] else None,
            }
            self.results["samples"].append(sample)
            self.report("sample", sample)


def main() -> int:
    """Run the benchmark, and return the exit code. A failed run keeps the nodes' data and logs."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sustained", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help="records of 1 kB")
    parser.add_argument("--periods", type=int, default=6, help="number of bursts")
    parser.add_argument("--period-seconds", type=float, default=300, help="time from one burst to the next")
    parser.add_argument("--output", type=Path, default=Path("results/sustained.json"))
    options = parser.parse_args()
    with LimitedCluster(Path(tempfile.mkdtemp(prefix="comity-sustained-"))) as cluster:
        print(f"data and logs: {cluster.directory}", flush=True)
        cluster.start()
        run = Run(cluster, options.keys, options.periods, options.period_seconds)
        healthy = uvloop.run(run.execute())
    options.output.parent.mkdir(parents=True, exist_ok=True)
    options.output.write_text(json.dumps(run.results, indent=2))
    if healthy:
        shutil.rmtree(cluster.directory)
    return 0 if healthy else 1


if __name__ == "__main__":
    sys.exit(main())
